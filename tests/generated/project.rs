//! The description of a generated Compose project. `files` turns it into a folder.

/// The path that [`Image::WithVolume`] declares as a volume. Projects also mount its parent.
pub const IMAGE_VOLUME: &str = "/data/state";

/// A project, with all its environments.
#[derive(Debug, Clone)]
pub struct Project {
    /// The project's name, which no other sequence has.
    pub name: String,
    pub services: Vec<Service>,
    /// Production comes first.
    pub environments: Vec<Environment>,
    /// The secret value in the file of the Compose secret, which all environments share.
    pub key: String,
    /// The secret value in a file that Git ignores, and that the Compose files do not name.
    pub private_note: String,
    /// The files that `.dockerignore` lists.
    pub unbuilt_files: Vec<&'static str>,
    /// The content of the source code.
    pub version: u64,
}

/// One of the stacks of a project.
#[derive(Debug, Clone)]
pub struct Environment {
    pub kind: EnvironmentKind,
    pub stack: String,
    pub sharing: Sharing,
    /// The secret value in its file of variables.
    pub password: String,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum EnvironmentKind {
    Production,
    Staging,
    Preview,
}

impl EnvironmentKind {
    /// Returns the argument of `peer deploy -e`.
    pub fn name(self) -> Option<&'static str> {
        match self {
            Self::Production => None,
            Self::Staging => Some("staging"),
            Self::Preview => Some("preview"),
        }
    }
}

/// What an environment's file says about the data whose name does not depend on the stack.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Sharing {
    /// Nothing.
    Unstated,
    /// It has other names.
    Separate,
    /// It belongs to production, and this environment may write to it.
    Declared,
}

#[derive(Debug, Clone)]
pub struct Service {
    pub name: String,
    pub image: Image,
    pub mode: Mode,
    pub mounts: Vec<Mount>,
    pub options: Vec<ServiceOption>,
    /// A number in the command, which an edit changes to replace the tasks.
    pub revision: u64,
}

impl Service {
    pub fn has(&self, option: ServiceOption) -> bool {
        self.options.contains(&option)
    }
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Mode {
    Replicated(u64),
    Job,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Image {
    First,
    Second,
    /// It declares [`IMAGE_VOLUME`].
    WithVolume,
    /// Its process exits with an error.
    Crashing,
    /// Its process exits with 0.
    Script,
    /// The deploy builds it from the project's folder, on top of [`Image::First`].
    Built,
}

/// Something that a service has or lacks.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum ServiceOption {
    Stateless,
    SharedVolumes,
    StartFirst,
    NoRestart,
    Route,
    /// The route, if there is one, admits only some clients.
    RouteGuard,
    Hook,
    /// A command dumps the last data path for backups.
    Dump,
    /// A label names that path, if there is a dump.
    DumpVolume,
    Secret,
    EnvFile,
    PasswordInEnvironment,
    TokenInEnvironment,
    TokenInCommand,
    TokenInHealthCheck,
    TokenInHook,
    TokenInLabel,
}

#[derive(Debug, Clone)]
pub struct Mount {
    pub source: Source,
    pub target: &'static str,
    pub is_read_only: bool,
}

/// What a mount refers to. The number distinguishes the sources of one kind.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Source {
    pub kind: SourceKind,
    pub number: u64,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub enum SourceKind {
    /// A volume whose name starts with that of the stack.
    Volume,
    /// A volume with the key `name`.
    NamedVolume,
    ExternalVolume,
    AnonymousVolume,
    HostDirectory,
    /// A path in the project that does not exist.
    MissingFolder,
    /// A folder of the project with a file that Git tracks.
    TrackedFolder,
    /// A folder of the project with a file that Git ignores.
    IgnoredFolder,
    /// The project's own folder.
    WholeProject,
}

impl SourceKind {
    /// Returns true if the project has files there.
    pub fn has_local_files(self) -> bool {
        matches!(
            self,
            Self::TrackedFolder | Self::IgnoredFolder | Self::WholeProject
        )
    }
}

//! The files of a generated project.
//!
//! Like a real program, each task knows where it keeps its data: the variable `DATA` lists its
//! [`DataPath`]s. The oracles therefore need not know which release a task belongs to.

use super::project::{
    Environment, Image, Mode, Mount, Project, Service, ServiceOption, Sharing, SourceKind,
};
use super::{Backend, IMAGE_VOLUME, MARKER_PREFIX};
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The variable whose values only the cluster holds.
pub const TOKEN: &str = "TOKEN";
/// The value of a variable that is not set.
pub const DEFAULT_VALUE: &str = "not-set";
/// The rule that guards a route.
pub const GUARD: &str = "allow=192.0.2.0/24";
/// The directory below each mount in which a task also writes. Git ignores it.
pub const SUBDIRECTORY: &str = "state";
/// The text of a marker in the project. A blank file would only keep its folder, like `.gitkeep`.
const LOCAL_TEXT: &str = "local\n";

/// The content of each file, by its path in the project.
pub type Files = BTreeMap<String, String>;

/// A directory in which a task keeps data.
#[derive(Debug, Clone)]
pub struct DataPath {
    pub target: String,
    /// The name of the [`SourceKind`], or `ImageVolume`.
    pub kind: String,
    /// A name that all mounts of the same data in one stack have.
    pub source: String,
    pub is_read_only: bool,
    /// Whether the project has a marker in the source.
    pub has_local_marker: bool,
}

impl DataPath {
    /// Parses the value of `DATA`.
    pub fn parse_all(text: &str) -> Vec<Self> {
        text.split_whitespace().map(Self::parse).collect()
    }

    fn parse(text: &str) -> Self {
        let fields = Vec::from_iter(text.split(':'));
        Self {
            target: fields[0].to_owned(),
            kind: fields[1].to_owned(),
            source: fields[2].to_owned(),
            is_read_only: fields[3..].contains(&"ro"),
            has_local_marker: fields[3..].contains(&"local"),
        }
    }
}

/// Returns the name of the marker that each folder of the project has.
pub fn local_marker() -> String {
    format!("{MARKER_PREFIX}local")
}

/// Returns all files of a project.
pub fn render<B: Backend>(project: &Project) -> Files {
    let mut files = Files::new();
    files.insert("key.txt".to_owned(), project.key.clone());

    for environment in &project.environments {
        let writer = ComposeWriter {
            project,
            environment,
        };
        let (suffix, compose) = match environment.kind.name() {
            Some(name) => (format!(".{name}"), writer.overrides()),
            None => (String::new(), writer.base::<B>()),
        };

        files.insert(format!("compose{suffix}.yaml"), to_yaml(&compose, 0));
        let variables = format!("PASSWORD={}\n", environment.password);
        files.insert(format!(".env{suffix}"), variables);
    }

    if B::HAS_REAL_ENGINES {
        add_sources::<B>(project, &mut files);
    }
    files
}

/// Returns the names of the volumes that must exist before an environment is deployed.
pub fn external_volumes(project: &Project, environment: &Environment) -> BTreeSet<String> {
    let writer = ComposeWriter {
        project,
        environment,
    };

    let mounts = project.services.iter().flat_map(|service| &service.mounts);
    mounts
        .filter(|mount| mount.source.kind == SourceKind::ExternalVolume)
        .map(|mount| writer.volume_name(mount))
        .collect()
}

/// Adds the files that builds and mounts of folders use.
fn add_sources<B: Backend>(project: &Project, files: &mut Files) {
    let dockerfile = format!("FROM {}\nCOPY . /app\n", B::image(Image::First));
    let ignored = format!(".env*\nkey.txt\nnotes\nignored*\nmissing*\n{SUBDIRECTORY}\n");
    let unbuilt = format!(".git\ncompose*\n{}\n", project.unbuilt_files.join("\n"));

    files.insert("Dockerfile".to_owned(), dockerfile);
    files.insert(".gitignore".to_owned(), ignored);
    files.insert(".dockerignore".to_owned(), unbuilt);
    files.insert("notes".to_owned(), project.private_note.clone());
    files.insert("version".to_owned(), project.version.to_string());
    files.insert(local_marker(), LOCAL_TEXT.to_owned());

    for mount in project.services.iter().flat_map(|service| &service.mounts) {
        let folder = match mount.source.kind {
            SourceKind::TrackedFolder => "tracked",
            SourceKind::IgnoredFolder => "ignored",
            _ => continue,
        };
        let path = format!("{folder}{}/{}", mount.source.number, local_marker());
        files.insert(path, LOCAL_TEXT.to_owned());
    }
}

/// The writer of one environment's Compose file.
struct ComposeWriter<'a> {
    project: &'a Project,
    environment: &'a Environment,
}

impl ComposeWriter<'_> {
    /// Returns the file that all environments read.
    fn base<B: Backend>(&self) -> Value {
        let mut compose = self.overrides();
        compose["name"] = json!(self.project.name);

        for service in &self.project.services {
            let keys = &mut compose["services"][&service.name];
            add_process::<B>(service, keys);
            add_variables::<B>(service, keys);
            add_policies(service, keys);

            if B::HAS_REAL_ENGINES && service.has(ServiceOption::Dump) {
                add_dump(service, &self.data_paths(service), keys);
            }
        }

        let mut services = self.project.services.iter();
        if services.any(|service| service.has(ServiceOption::Secret)) {
            compose["secrets"]["key"]["file"] = json!("./key.txt");
        }
        compose
    }

    /// Returns the keys that can differ between environments.
    fn overrides(&self) -> Value {
        let mut compose = json!({});

        for service in &self.project.services {
            compose["services"][&service.name] = self.service_overrides(service);

            for mount in &service.mounts {
                if let Some(volume) = self.volume(mount) {
                    compose["volumes"][self.source(mount)] = volume;
                }
            }
        }
        compose
    }

    fn service_overrides(&self, service: &Service) -> Value {
        let stack = &self.environment.stack;
        let mut keys = json!({ "environment": { "DATA": self.data_paths(service) } });

        // The images ignore their arguments.
        let mut command = vec![format!("{stack}-{}", service.revision)];
        if service.has(ServiceOption::TokenInCommand) {
            command.push(token());
        }
        keys["command"] = json!(command);

        if !service.mounts.is_empty() {
            keys["volumes"] = service.mounts.iter().map(|it| self.mount(it)).collect();
        }

        if service.has(ServiceOption::Route) {
            let host = format!("{}.{stack}.localhost", service.name);
            let mut route = format!("host={host},target=5000,tls=off");
            if service.has(ServiceOption::RouteGuard) {
                route = format!("{route},{GUARD}");
            }
            keys["deploy"]["labels"]["peer.route.web"] = json!(route);
        }

        if self.environment.sharing == Sharing::Declared {
            keys["deploy"]["labels"]["peer.volume.owner"] = json!(self.project.name);
        }
        keys
    }

    /// Returns the start of the names that peer does not derive from the stack's name.
    fn prefix(&self) -> &str {
        match self.environment.sharing {
            Sharing::Separate => &self.environment.stack,
            Sharing::Unstated | Sharing::Declared => &self.project.name,
        }
    }

    fn volume_name(&self, mount: &Mount) -> String {
        format!("{}-{}", self.prefix(), self.source(mount))
    }

    /// Returns the entry of the top-level key `volumes`, if the mount needs one.
    fn volume(&self, mount: &Mount) -> Option<Value> {
        let name = self.volume_name(mount);
        match mount.source.kind {
            SourceKind::Volume => Some(json!({})),
            SourceKind::NamedVolume => Some(json!({ "name": name })),
            SourceKind::ExternalVolume => Some(json!({ "name": name, "external": true })),
            _ => None,
        }
    }

    fn source(&self, mount: &Mount) -> String {
        let number = mount.source.number;
        match mount.source.kind {
            SourceKind::Volume => format!("volume{number}"),
            SourceKind::NamedVolume => format!("named{number}"),
            SourceKind::ExternalVolume => format!("external{number}"),
            SourceKind::AnonymousVolume => String::new(),
            SourceKind::HostDirectory => format!("/srv/{}/host{number}", self.prefix()),
            SourceKind::MissingFolder => format!("./missing{number}"),
            SourceKind::TrackedFolder => format!("./tracked{number}"),
            SourceKind::IgnoredFolder => format!("./ignored{number}"),
            SourceKind::WholeProject => ".".to_owned(),
        }
    }

    fn mount(&self, mount: &Mount) -> String {
        if mount.source.kind == SourceKind::AnonymousVolume {
            return mount.target.to_owned();
        }

        let flag = if mount.is_read_only { ":ro" } else { "" };
        format!("{}:{}{flag}", self.source(mount), mount.target)
    }

    /// Returns the value of `DATA`.
    fn data_paths(&self, service: &Service) -> String {
        let mut paths = Vec::new();

        for mount in &service.mounts {
            let kind = mount.source.kind;
            let target = mount.target;
            let mut path = format!("{target}:{kind:?}:{}", self.source(mount));

            if kind == SourceKind::AnonymousVolume {
                path += &format!("{}{target}", service.name);
            } else if mount.is_read_only {
                path += ":ro";
            }
            if kind.has_local_files() {
                path += ":local";
            }
            paths.push(path);
        }

        // The files do not mount the image's volume, so it is kept only for a single replica.
        let mut mounts = service.mounts.iter();
        let is_covered = mounts.any(|mount| IMAGE_VOLUME.starts_with(mount.target));
        let is_kept = service.image == Image::WithVolume && service.mode == Mode::Replicated(1);
        if is_kept && !is_covered {
            paths.push(format!("{IMAGE_VOLUME}:ImageVolume:{}", service.name));
        }
        paths.join(" ")
    }
}

fn token() -> String {
    format!("${{{TOKEN}:-{DEFAULT_VALUE}}}")
}

fn add_process<B: Backend>(service: &Service, keys: &mut Value) {
    match service.image {
        Image::Built => keys["build"] = json!("."),
        image => keys["image"] = json!(B::image(image)),
    }

    // The check keeps a crashing task from counting as started, however slow the machine is.
    if service.image == Image::Crashing {
        keys["healthcheck"] = json!({ "test": ["CMD", "false"], "interval": "10s" });
    } else if service.has(ServiceOption::TokenInHealthCheck) {
        let interval = if B::HAS_REAL_ENGINES { "2s" } else { "50ms" };
        keys["healthcheck"] = json!({ "test": ["CMD", "true", token()], "interval": interval });
    }
}

fn add_variables<B: Backend>(service: &Service, keys: &mut Value) {
    if service.has(ServiceOption::PasswordInEnvironment) {
        keys["environment"]["DB_PASSWORD"] = json!("${PASSWORD}");
    }
    if service.has(ServiceOption::TokenInEnvironment) {
        keys["environment"][TOKEN] = json!(token());
    }
    if service.has(ServiceOption::TokenInLabel) {
        keys["labels"]["token"] = json!(token());
    }
    if service.has(ServiceOption::EnvFile) {
        keys["env_file"] = json!(".env");
    }
    if service.has(ServiceOption::Secret) {
        keys["secrets"] = json!(["key"]);
    }

    if service.has(ServiceOption::Hook) {
        let mut hook = json!({ "image": B::image(Image::Script), "command": ["migrate"] });
        if service.has(ServiceOption::TokenInHook) {
            hook["environment"]["HOOK_TOKEN"] = json!(token());
        }
        keys["pre_start"] = json!([hook]);
    }
}

fn add_policies(service: &Service, keys: &mut Value) {
    if service.has(ServiceOption::NoRestart) {
        keys["restart"] = json!("no");
    }
    if service.has(ServiceOption::Stateless) {
        keys["environment"]["STATELESS"] = json!("true");
        keys["deploy"]["labels"]["peer.stateless"] = json!("true");
    }

    let deploy = &mut keys["deploy"];
    let Mode::Replicated(replicas) = service.mode else {
        deploy["mode"] = json!("replicated-job");
        return;
    };

    deploy["replicas"] = json!(replicas);
    deploy["update_config"]["monitor"] = json!("50ms");
    deploy["rollback_config"]["monitor"] = json!("50ms");
    if service.has(ServiceOption::StartFirst) {
        deploy["update_config"]["order"] = json!("start-first");
    }
    if service.has(ServiceOption::SharedVolumes) {
        deploy["labels"]["peer.volume.shared"] = json!("true");
    }
}

/// Adds the labels for a dump of the last of the `data_paths`.
fn add_dump(service: &Service, data_paths: &str, keys: &mut Value) {
    let Some(DataPath { target, .. }) = DataPath::parse_all(data_paths).pop() else {
        return;
    };

    let labels = &mut keys["deploy"]["labels"];
    labels["peer.backup.repo"] = json!("offsite");
    labels["peer.backup.dump-command"] = json!(format!("tar -C {target} -c ."));
    labels["peer.backup.restore-command"] = json!(format!("tar -C {target} -x && cat >/dev/null"));
    if service.has(ServiceOption::DumpVolume) {
        labels["peer.backup.dump-volume"] = json!(target);
    }
}

/// Formats a Compose file with one line for each key of a service.
fn to_yaml(value: &Value, depth: usize) -> String {
    let indent = "  ".repeat(depth);
    let mut text = String::new();

    for (key, value) in value.as_object().unwrap_or(&Map::new()) {
        let is_block = depth < 2 && value.as_object().is_some_and(|keys| !keys.is_empty());
        if is_block {
            text += &format!("{indent}{key}:\n{}", to_yaml(value, depth + 1));
        } else {
            text += &format!("{indent}{key}: {value}\n");
        }
    }
    text
}

//! The differences between `peer deploy` and `peer stack deploy`.
//!
//! Both commands use one loader. A step that differs asks for a [`Rule`], and never for the command,
//! so this file lists every difference.

/// The program whose reading of the files applies.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Reading {
    /// `peer stack deploy`, which follows `docker stack deploy`.
    Stack,
    /// `peer deploy`, which follows Docker Compose.
    Project,
}

/// A difference between the dialects. Each comment ends with what the other dialect does.
#[derive(Clone, Copy)]
pub enum Rule {
    /// `name`, `COMPOSE_PROJECT_NAME`, `COMPOSE_PROFILES`, `COMPOSE_ENV_FILES` and `PWD` have their
    /// meaning in Docker Compose. For a stack, only the command line has these settings.
    ReadsProjectSettings,
    /// A stray `$` is text. A stack refuses it, and each value that Docker expands differently.
    InterpolatesLikeCompose,
    /// Files and their YAML documents are merged by `overrides`, with `include`, `!reset` and
    /// `!override`. A stack merges the first document of each file by `merge`.
    MergesLikeCompose,
    /// An `env_file` has quotes, comments and variables, and an empty value stays empty. In a stack,
    /// a value is the rest of its line, and an empty one comes from the process.
    ReadsEnvironmentLikeCompose,
    /// `syntax::CommandLine` splits a command into words. In a stack, `syntax::ShellWords` does.
    SplitsCommandsLikeCompose,
    /// `{{` is text, unless the value uses a field of a task. In a stack, it starts a template.
    KeepsBraces,
    /// `depends_on` is required in the short syntax, and `links` and similar keys add to it. In a
    /// stack, such a dependency never fails a deploy.
    RequiresDependencies,
    /// `build` makes an image. A stack needs an `image`.
    BuildsImages,
    /// Warnings name what `docker stack deploy` would do differently with the same files. A project
    /// cannot move to that command.
    WarnsAboutDockerStack,
}

impl Reading {
    /// Returns true if this dialect follows `rule`.
    pub fn has(self, rule: Rule) -> bool {
        match rule {
            Rule::WarnsAboutDockerStack => self == Self::Stack,
            _ => self == Self::Project,
        }
    }
}

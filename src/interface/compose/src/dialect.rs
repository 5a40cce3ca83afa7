//! The differences between `peer deploy` and `peer stack deploy`.
//!
//! Both commands use one loader. A step that differs asks for a [`Rule`], and never for the command,
//! so this file lists every difference.

use serde::{Deserialize, Serialize};

/// The program whose reading of the files applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Dialect {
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
    /// `syntax::CommandLine` splits a command into words, and an empty entrypoint removes that of
    /// the image. In a stack, `syntax::ShellWords` does, and the image keeps its entrypoint.
    SplitsCommandsLikeCompose,
    /// `{{` is text, unless the value uses a field of a task. In a stack, it starts a template.
    KeepsBraces,
    /// `depends_on` is required in the short syntax, `links` and similar keys add to it, and it skips
    /// a service that is turned off. In a stack, such a dependency warns, but never fails a deploy.
    RequiresDependencies,
    /// A service without `restart` may end, unless it is a server. In a stack, it always restarts.
    LetsServicesComplete,
    /// A `bridge` spans all nodes, the names of containers and links resolve, and `network_mode`
    /// overrides `ports`. In a stack, a bridge is node-local, and only services and aliases resolve.
    ConnectsLikeCompose,
    /// A database's port without an address opens on loopback. In a stack, it opens to everyone.
    KeepsDatabasesPrivate,
    /// A mount has the defaults and options of Docker Compose, and a relative source stays relative.
    /// A stack resolves that source, and drops the options that `docker stack deploy` drops.
    MountsLikeCompose,
    /// Ports, hosts, secrets and configs give the same spec as the output of `docker compose config`.
    /// A stack keeps their repetitions, their order and their spelling.
    HasOneSpecForBothSyntaxes,
    /// `platform`, `volumes_from` and others are applied. For a stack, `keys` has other rows.
    AppliesKeysOfCompose,
    /// Only the networks, volumes, secrets and configs of enabled services are read. A stack reads
    /// all, and creates unused secrets and configs too.
    ReadsOnlyUsedResources,
    /// A service with a route or a port starts its new task first where it can. In a stack, the
    /// default order is stop-first.
    PrefersStartFirst,
    /// `build` makes an image. A stack needs an `image`.
    BuildsImages,
    /// The nodes get the credentials of a private image. A stack needs `--with-registry-auth`.
    SendsNeededCredentials,
    /// Warnings name what `docker stack deploy` would do differently with the same files. A project
    /// cannot move to that command.
    WarnsAboutDockerStack,
}

impl Dialect {
    /// Returns true if this dialect follows `rule`.
    pub fn has(self, rule: Rule) -> bool {
        match rule {
            Rule::WarnsAboutDockerStack => self == Self::Stack,
            _ => self == Self::Project,
        }
    }
}

//! The `docker` command that runs a build, and its flags for the keys of `build`.
//!
//! A build with a key that only buildx has runs as `docker buildx build`, on the builder that the
//! user has selected. Any other build runs as `docker build`, which also works without buildx.
//!
//! Invariant: the value of a secret is in no argument and in no error.

use crate::error::CliError;
use crate::local_engine;
use peer_compose::{AdditionalContext, Build, BuildSecret};
use std::collections::BTreeMap;
use std::process::Stdio;
use tokio::process::Command;

/// A key under `build` that the classic builder cannot apply.
struct BuildxKey {
    name: &'static str,
    flag: &'static str,
    is_set: fn(&Build) -> bool,
}

const BUILDX_KEYS: [BuildxKey; 5] = [
    BuildxKey {
        name: "secrets",
        flag: "--secret",
        is_set: |build| !build.secrets.is_empty(),
    },
    BuildxKey {
        name: "ssh",
        flag: "--ssh",
        is_set: |build| !build.ssh.is_empty(),
    },
    BuildxKey {
        name: "additional_contexts",
        flag: "--build-context",
        is_set: |build| !build.additional_contexts.is_empty(),
    },
    BuildxKey {
        name: "no_cache_filter",
        flag: "--no-cache-filter",
        is_set: |build| !build.no_cache_filter.is_empty(),
    },
    BuildxKey {
        name: "privileged or entitlements",
        flag: "--allow",
        is_set: |build| !build.entitlements.is_empty(),
    },
];

/// The command for one build.
pub struct Builder {
    subcommand: &'static [&'static str],
    /// Its help text. The flags depend on the versions of docker and buildx, and on their settings.
    help: String,
}

impl Builder {
    /// Selects `docker buildx build` if `build` needs it and it is installed. Otherwise selects
    /// `docker build`.
    pub async fn select(build: &Build) -> Self {
        let has_cache = !build.cache_from.is_empty() || !build.cache_to.is_empty();

        if has_cache || BUILDX_KEYS.iter().any(|key| (key.is_set)(build)) {
            let buildx = Self::probe(&["buildx", "build"]).await;
            if buildx.is_buildx() {
                return buildx;
            }
        }
        Self::probe(&["build"]).await
    }

    /// Reads the help text of `subcommand`. It is empty if docker cannot run.
    async fn probe(subcommand: &'static [&'static str]) -> Self {
        // docker contacts its engine even for a help text, and that could be a cluster over SSH.
        let mut command = local_engine::docker_in_default_context();
        command.args(subcommand).arg("--help").stdin(Stdio::null());

        let help = command.output().await.map(|output| output.stdout);
        Self {
            subcommand,
            help: String::from_utf8_lossy(&help.unwrap_or_default()).into_owned(),
        }
    }

    fn has_flag(&self, flag: &str) -> bool {
        self.help.split_whitespace().any(|word| word == flag)
    }

    pub fn is_buildx(&self) -> bool {
        self.has_flag("--load") && self.has_flag("--builder")
    }

    /// Returns true for buildx, and for the BuildKit client of older versions of docker.
    pub fn is_buildkit(&self) -> bool {
        self.has_flag("--secret")
    }

    /// Fails if this machine lacks something that the build of `image` needs.
    pub fn check(&self, image: &str, build: &Build) -> Result<(), CliError> {
        for key in &BUILDX_KEYS {
            if (key.is_set)(build) && !self.has_flag(key.flag) {
                let key = key.name;
                let message = format!("cannot build {image}: the key {key} needs Docker Buildx");
                return Err(CliError::new(message).hint(
                    "install or update the package docker-buildx-plugin from Docker, or \
                     docker-buildx from your distribution",
                ));
            }
        }

        for secret in build.secrets.values() {
            let (reason, hint) = match secret {
                BuildSecret::Unset(variable) => (
                    format!("the variable {variable} for its secret is not set"),
                    "set it in the environment or in .env; it may be empty",
                ),
                BuildSecret::NotLocal(name) => (
                    format!("the secret {name} is not on this machine"),
                    "define it with file or environment in the top-level secrets section",
                ),
                BuildSecret::File(path) if !path.exists() => (
                    format!("the file {} of its secret does not exist", path.display()),
                    "create the file; it may be empty",
                ),
                BuildSecret::File(_) | BuildSecret::Value(_) => continue,
            };
            return Err(CliError::new(format!("cannot build {image}: {reason}")).hint(hint));
        }

        Ok(())
    }

    /// Returns the command with the flags for `build`. The caller adds the Dockerfile, the tags, the
    /// platform, `--pull`, `--cache-to` and the context, which depend on the rest of the deploy.
    pub fn command(&self, build: &Build) -> Command {
        let mut command = local_engine::docker();
        command.args(self.subcommand);

        // An attestation has a timestamp, so it would give an unchanged image a new ID.
        command.env("BUILDX_NO_DEFAULT_ATTESTATIONS", "1");
        command.env_remove("DOCKER_DEFAULT_PLATFORM");

        // Without `--load`, a builder outside the engine keeps the result in its cache. With
        // `--cache-from`, the classic builder would stop using its own cache.
        if self.is_buildx() {
            command.arg("--load");
            add_each(&mut command, "--cache-from", &build.cache_from);
        }
        if build.no_cache {
            command.arg("--no-cache");
        }

        add_each(&mut command, "--no-cache-filter", &build.no_cache_filter);
        add_each(&mut command, "--target", &build.target);
        add_each(&mut command, "--network", &build.network);
        add_each(&mut command, "--add-host", &build.extra_hosts);
        add_each(&mut command, "--shm-size", build.shm_size);
        add_each(&mut command, "--ulimit", &build.ulimits);
        add_each(&mut command, "--allow", &build.entitlements);
        add_each(&mut command, "--label", assignments(&build.labels));
        add_each(&mut command, "--build-arg", assignments(&build.args));

        add_contexts(&mut command, build);
        add_secrets(&mut command, build);
        command
    }
}

/// Adds `flag` once for each value. The `=` keeps a value from being read as a flag.
pub fn add_each<T: std::fmt::Display>(
    command: &mut Command,
    flag: &str,
    values: impl IntoIterator<Item = T>,
) {
    for value in values {
        command.arg(format!("{flag}={value}"));
    }
}

fn assignments(map: &BTreeMap<String, String>) -> impl Iterator<Item = String> {
    map.iter().map(|(name, value)| format!("{name}={value}"))
}

fn add_contexts(command: &mut Command, build: &Build) {
    for (name, context) in &build.additional_contexts {
        let source = match context {
            AdditionalContext::Folder(path) => path.display().to_string(),
            AdditionalContext::Url(url) => url.clone(),
            AdditionalContext::Service { image, .. } => format!("docker-image://{image}"),
        };
        command.arg(format!("--build-context={name}={source}"));
    }
}

/// Adds the secrets and the SSH keys.
fn add_secrets(command: &mut Command, build: &Build) {
    for (index, (id, secret)) in build.secrets.iter().enumerate() {
        let source = match secret {
            BuildSecret::File(path) => format!("src={}", path.display()),
            BuildSecret::Value(value) => {
                // The user's own name for the variable could be one that docker reads.
                let variable = format!("PEER_BUILD_SECRET_{index}");
                command.env(&variable, value);
                format!("env={variable}")
            }
            BuildSecret::Unset(_) | BuildSecret::NotLocal(_) => continue,
        };

        let fields = [format!("id={id}"), source].map(|field| csv_field(&field));
        command.arg(format!("--secret={}", fields.join(",")));
    }

    for (id, path) in &build.ssh {
        match path {
            Some(path) => command.arg(format!("--ssh={id}={}", path.display())),
            None => command.arg(format!("--ssh={id}")),
        };
    }
}

fn csv_field(text: &str) -> String {
    format!("\"{}\"", text.replace('"', "\"\""))
}

/// Returns true if the builder `name`, or else the selected one, can export a cache. An engine with
/// the classic image store cannot: it can only put a cache into the image itself.
pub async fn can_export_cache(name: Option<&str>) -> bool {
    let mut inspect = local_engine::docker();
    inspect.args(["buildx", "inspect"]).args(name);
    let output = inspect.stdin(Stdio::null()).output().await;
    let output = output.map(|output| output.stdout).unwrap_or_default();

    let is_engine = String::from_utf8_lossy(&output)
        .lines()
        .any(|line| line.split_whitespace().eq(["Driver:", "docker"]));
    if !is_engine {
        return true;
    }

    let status: Result<Vec<Vec<String>>, _> =
        local_engine::query(&["info", "--format", "{{json .DriverStatus}}"]).await;
    let mut values = status.into_iter().flatten().flatten();
    values.any(|value| value.starts_with("io.containerd.snapshotter"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stack::build::tests::load;

    fn builder(help: &str) -> Builder {
        Builder {
            subcommand: &["build"],
            help: help.to_owned(),
        }
    }

    fn build_with(keys: &str) -> Build {
        let secrets = "{a: {environment: TOKEN}, b: {file: /dev/null}}";
        let text = format!("{{services: {{web: {{build: {{{keys}}}}}}}, secrets: {secrets}}}");
        let mut stack = load(&text);
        stack.builds.remove("shop_web:latest").unwrap()
    }

    fn flags(builder: &Builder, keys: &str) -> String {
        let command = builder.command(&build_with(keys));
        let args = command.as_std().get_args().skip(1);
        Vec::from_iter(args.map(|arg| arg.to_str().unwrap())).join(" ")
    }

    #[test]
    fn each_key_becomes_its_flag() {
        let buildx = builder("--load --builder");

        for (keys, expected) in [
            (
                "secrets: [a]",
                r#"--secret="id=a","env=PEER_BUILD_SECRET_0""#,
            ),
            (
                "secrets: [{source: b, target: t}]",
                r#"--secret="id=t","src=/dev/null""#,
            ),
            ("ssh: [default, git=/key]", "--ssh=default --ssh=git=/key"),
            ("additional_contexts: {a: /a}", "--build-context=a=/a"),
            ("cache_from: ['type=gha']", "--cache-from=type=gha"),
            ("no_cache: 'true'", "--no-cache"),
            ("no_cache_filter: a", "--no-cache-filter=a"),
            ("network: none", "--network=none"),
            ("extra_hosts: ['a=[::1]']", "--add-host=a:::1"),
            ("extra_hosts: {a: [b, c]}", "--add-host=a:b --add-host=a:c"),
            ("shm_size: 1k", "--shm-size=1024"),
            (
                "ulimits: {a: 1, b: {soft: 2, hard: 3}}",
                "--ulimit=a=1:1 --ulimit=b=2:3",
            ),
            ("privileged: true", "--allow=security.insecure"),
            ("labels: [a=b]", "--label=a=b"),
        ] {
            assert_eq!(flags(&buildx, keys), format!("--load {expected}"));
        }
    }

    #[test]
    fn classic_builder_skips_caches_and_refuses_keys_of_buildx() {
        let classic = builder("--cache-from");
        assert_eq!(flags(&classic, "cache_from: [a], target: b"), "--target=b");

        let error = classic.check("web", &build_with("ssh: [default]"));
        let error = error.unwrap_err();
        assert!(error.message().contains("the key ssh needs"));
        assert!(error.hint_text().unwrap().contains("docker-buildx-plugin"));
    }

    #[test]
    fn secret_without_a_value_is_refused() {
        for (secret, expected) in [
            (BuildSecret::File("/missing".into()), "/missing of its"),
            (BuildSecret::Unset("TOKEN".to_owned()), "TOKEN for its"),
            (BuildSecret::NotLocal("npmrc".to_owned()), "npmrc is not"),
        ] {
            let build = Build {
                secrets: [("id".to_owned(), secret)].into(),
                ..Build::default()
            };

            let error = builder("--secret").check("web", &build).unwrap_err();
            assert!(error.message().contains(expected), "{error:?}");
        }
    }
}

//! Selection of the agent, from `--host`, `PEER_HOST` or a context of the docker CLI.
//!
//! The current context was chosen for `docker`, so it is the last resort. It applies only if it is
//! remote and this machine is not a node. Otherwise a command on a node whose agent has stopped
//! could change another cluster.

use super::client::{HostSpec, has_local_agent};
use super::error::CliError;
use super::remote::TlsFiles;
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use std::path::{Path, PathBuf};

/// The docker CLI's name for the absence of a context.
const DEFAULT_CONTEXT: &str = "default";

/// The connection flags of a command.
#[derive(Debug, Default)]
pub struct AgentChoice {
    /// The value of `--host` or `PEER_HOST`, with the TLS flags.
    pub host: Option<HostSpec>,
    /// The value of `--context`.
    pub context: Option<String>,
}

/// The settings of the docker CLI that select a context.
struct DockerSettings {
    /// `DOCKER_CONFIG` or `~/.docker`.
    dir: PathBuf,
    /// `DOCKER_CONTEXT`.
    context: Option<String>,
    /// Whether the context that `docker context use` selected may apply.
    use_current: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ConfigFile {
    current_context: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ContextFile {
    endpoints: Endpoints,
}

#[derive(Deserialize)]
struct Endpoints {
    docker: Endpoint,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Endpoint {
    host: String,
}

impl AgentChoice {
    /// Returns the selected agent, or `None` for the default socket.
    pub fn resolve(self) -> Result<Option<HostSpec>, CliError> {
        let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
        let in_home =
            || Path::new(&variable("HOME").unwrap_or_else(|| "/".to_owned())).join(".docker");
        self.resolve_with(&DockerSettings {
            dir: variable("DOCKER_CONFIG").map_or_else(in_home, PathBuf::from),
            context: variable("DOCKER_CONTEXT"),
            use_current: variable("DOCKER_HOST").is_none() && !has_local_agent(),
        })
    }

    fn resolve_with(self, docker: &DockerSettings) -> Result<Option<HostSpec>, CliError> {
        match (self.host, self.context, &docker.context) {
            (
                Some(HostSpec {
                    source: "--host", ..
                }),
                Some(_),
                _,
            ) => Err(CliError::usage(
                "--host and --context cannot be used together",
            )),
            (_, Some(name), _) => docker.load("--context", &name),
            (Some(host), None, _) => Ok(Some(host)),
            (None, None, Some(name)) => docker.load("DOCKER_CONTEXT", name),
            (None, None, None) => Ok(docker.current()),
        }
    }
}

impl DockerSettings {
    fn current(&self) -> Option<HostSpec> {
        let config = std::fs::read(self.dir.join("config.json"))
            .ok()
            .filter(|_| self.use_current)?;
        let ConfigFile { current_context } = serde_json::from_slice(&config).ok()?;
        let spec = self
            .load("the current Docker context", &current_context)
            .ok()??;
        (spec.host.starts_with("ssh://") || spec.tls.cert.is_some()).then_some(spec)
    }

    /// Reads a context. The docker CLI stores it under the SHA-256 digest of its name.
    fn load(&self, source: &'static str, name: &str) -> Result<Option<HostSpec>, CliError> {
        if name == DEFAULT_CONTEXT {
            return Ok(None);
        }
        let id = hex::encode(digest(&SHA256, name.as_bytes()));
        let path = self.dir.join("contexts/meta").join(&id).join("meta.json");
        let invalid = |reason: &dyn std::fmt::Display| {
            CliError::new(format!("{source} {name}: {reason}"))
                .hint("list the contexts with: docker context ls")
        };
        let bytes = std::fs::read(&path).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => invalid(&"no such Docker context"),
            _ => invalid(&format!("{}: {error}", path.display())),
        })?;
        let file: ContextFile = serde_json::from_slice(&bytes)
            .map_err(|error| invalid(&format!("{}: {error}", path.display())))?;
        let (host, tls_dir) = (
            file.endpoints.docker.host,
            self.dir.join("contexts/tls").join(&id).join("docker"),
        );
        let tls_file = |name| {
            Some(tls_dir.join(name)).filter(|path| host.starts_with("tcp://") && path.exists())
        };
        let tls = TlsFiles {
            ca: tls_file("ca.pem"),
            cert: tls_file("cert.pem"),
            key: tls_file("key.pem"),
        };
        Ok(Some(HostSpec { host, source, tls }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Stores a context that is named after its URL, and makes it the current one.
    fn use_context(dir: &Path, host: &str) {
        let meta = dir
            .join("contexts/meta")
            .join(hex::encode(digest(&SHA256, host.as_bytes())));
        std::fs::create_dir_all(&meta).unwrap();
        std::fs::write(
            meta.join("meta.json"),
            format!(r#"{{"Endpoints":{{"docker":{{"Host":"{host}"}}}}}}"#),
        )
        .unwrap();
        std::fs::write(
            dir.join("config.json"),
            format!(r#"{{"currentContext":"{host}"}}"#),
        )
        .unwrap();
    }

    #[test]
    fn flags_override_variables_and_current_context() {
        let dir = tempfile::tempdir().unwrap();
        ["ssh://flag", "ssh://variable", "ssh://current"]
            .iter()
            .for_each(|host| use_context(dir.path(), host));
        let resolve = |source: Option<&'static str>, flag: Option<&str>, variable: Option<&str>| {
            let host = source.map(|source| HostSpec {
                host: "ssh://host".into(),
                source,
                tls: TlsFiles::default(),
            });
            let docker = DockerSettings {
                dir: dir.path().into(),
                context: variable.map(Into::into),
                use_current: true,
            };
            let choice = AgentChoice {
                host,
                context: flag.map(Into::into),
            };
            choice.resolve_with(&docker).map_or_else(
                |error| error.to_string(),
                |spec| spec.map(|spec| spec.host).unwrap_or_default(),
            )
        };
        let (flag, variable) = (Some("ssh://flag"), Some("ssh://variable"));
        assert_eq!(
            resolve(Some("--host"), flag, None),
            "--host and --context cannot be used together"
        );
        assert_eq!(resolve(Some("PEER_HOST"), flag, variable), "ssh://flag");
        assert_eq!(resolve(Some("PEER_HOST"), None, variable), "ssh://host");
        assert_eq!(resolve(None, None, variable), "ssh://variable");
        assert_eq!(resolve(None, None, None), "ssh://current");
        assert_eq!(resolve(None, Some("default"), variable), "");
        assert_eq!(
            resolve(None, Some("other"), None),
            "--context other: no such Docker context"
        );
    }

    #[test]
    fn current_context_is_ignored_on_nodes_and_for_local_engines() {
        let dir = tempfile::tempdir().unwrap();
        for (host, use_current) in [
            ("ssh://a", false),
            ("unix:///run/docker.sock", true),
            ("tcp://a:2375", true),
        ] {
            use_context(dir.path(), host);
            assert_eq!(
                DockerSettings {
                    dir: dir.path().into(),
                    context: None,
                    use_current
                }
                .current(),
                None,
                "{host}"
            );
        }
    }
}

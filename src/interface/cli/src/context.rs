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
        let dir = match variable("DOCKER_CONFIG") {
            Some(dir) => PathBuf::from(dir),
            None => {
                let home = variable("HOME").unwrap_or_else(|| "/".to_owned());
                Path::new(&home).join(".docker")
            }
        };

        self.resolve_with(&DockerSettings {
            dir,
            context: variable("DOCKER_CONTEXT"),
            // As in the docker CLI, `DOCKER_HOST` disables the current context.
            use_current: variable("DOCKER_HOST").is_none() && !has_local_agent(),
        })
    }

    fn resolve_with(self, docker: &DockerSettings) -> Result<Option<HostSpec>, CliError> {
        if let Some(name) = &self.context {
            // `--context` overrides `PEER_HOST`, but it contradicts the flag.
            if self.host.is_some_and(|host| host.source == "--host") {
                return Err(CliError::usage(
                    "--host and --context cannot be used together",
                ));
            }
            return docker.load("--context", name);
        }

        if let Some(host) = self.host {
            return Ok(Some(host));
        }

        match &docker.context {
            Some(name) => docker.load("DOCKER_CONTEXT", name),
            None => Ok(docker.current()),
        }
    }
}

/// Returns an environment variable. An empty one counts as unset.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

impl DockerSettings {
    /// Returns the context that `docker context use` selected, if it may apply and is remote.
    fn current(&self) -> Option<HostSpec> {
        if !self.use_current {
            return None;
        }

        let config = crate::user_file::read_user_file(self.dir.join("config.json")).ok()?;
        let ConfigFile { current_context } = serde_json::from_str(&config).ok()?;
        let spec = self
            .load("the current Docker context", &current_context)
            .ok()
            .flatten()?;

        // A `tcp://` context counts only with a client certificate, which the agent requires.
        let is_remote = spec.host.starts_with("ssh://") || spec.tls.cert.is_some();
        is_remote.then_some(spec)
    }

    /// Reads a context. The docker CLI stores it under the SHA-256 digest of its name.
    fn load(&self, source: &'static str, name: &str) -> Result<Option<HostSpec>, CliError> {
        if name == DEFAULT_CONTEXT {
            return Ok(None);
        }

        let id = hex::encode(digest(&SHA256, name.as_bytes()));
        let path = self.dir.join("contexts/meta").join(&id).join("meta.json");
        let text = crate::user_file::read_user_file(&path).map_err(|error| match error.kind() {
            std::io::ErrorKind::NotFound => context_error(source, name, "no such Docker context"),
            _ => context_error(source, name, &format!("{}: {error}", path.display())),
        })?;
        let file: ContextFile = serde_json::from_str(&text).map_err(|error| {
            context_error(source, name, &format!("{}: {error}", path.display()))
        })?;

        let host = file.endpoints.docker.host;
        let tls = if host.starts_with("tcp://") {
            existing_tls_files(&self.dir.join("contexts/tls").join(&id).join("docker"))
        } else {
            TlsFiles::default()
        };
        Ok(Some(HostSpec { host, source, tls }))
    }
}

fn context_error(source: &str, name: &str, reason: &str) -> CliError {
    CliError::new(format!("{source} {name}: {reason}"))
        .hint("list the contexts with: docker context ls")
}

fn existing_tls_files(dir: &Path) -> TlsFiles {
    let if_exists = |name| Some(dir.join(name)).filter(|path| path.exists());
    TlsFiles {
        ca: if_exists("ca.pem"),
        cert: if_exists("cert.pem"),
        key: if_exists("key.pem"),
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
        for host in ["ssh://flag", "ssh://variable", "ssh://current"] {
            use_context(dir.path(), host);
        }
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
        let flag = Some("ssh://flag");
        let variable = Some("ssh://variable");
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

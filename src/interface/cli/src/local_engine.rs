//! The `docker` program, and the engine on which it builds and reads images.

use crate::console::Console;
use crate::error::CliError;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::process::Command;

/// How long docker may take to respond to a query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The variables, other than `DOCKER_CONTEXT`, that direct docker to another engine.
const CONNECTION_VARIABLES: [&str; 4] = [
    "DOCKER_HOST",
    "DOCKER_TLS",
    "DOCKER_TLS_VERIFY",
    "DOCKER_CERT_PATH",
];

/// Set by [`select`]. Like the variables that it overrides, it applies to the whole process.
static USES_DEFAULT_CONTEXT: AtomicBool = AtomicBool::new(false);

/// The `Server` in the output of `docker version`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Server {
    os: String,
    arch: String,
    components: Option<Vec<Component>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Component {
    name: String,
}

impl Server {
    fn is_agent(&self) -> bool {
        let mut components = self.components.iter().flatten();
        components.any(|component| component.name == "peer")
    }

    fn platform(&self) -> String {
        format!("{}/{}", self.os, self.arch)
    }
}

/// Returns a command that runs docker.
pub fn docker() -> Command {
    if USES_DEFAULT_CONTEXT.load(Ordering::Relaxed) {
        return docker_in_default_context();
    }

    Command::new("docker")
}

/// Returns a command that runs docker with this machine's engine.
pub fn docker_in_default_context() -> Command {
    let mut command = Command::new("docker");

    command.env("DOCKER_CONTEXT", "default");
    for name in CONNECTION_VARIABLES {
        command.env_remove(name);
    }
    command
}

/// Makes [`docker`] use this machine's engine, if the user has directed it to a cluster. Returns
/// the engine's platform, such as `linux/amd64`.
pub async fn select(console: &mut Console) -> Result<String, CliError> {
    // Podman has no such contexts, so a failure counts as a local endpoint.
    let format = "{{json .Endpoints.docker.Host}}";
    let endpoint: String = query(&["context", "inspect", "--format", format])
        .await
        .unwrap_or_default();

    if !endpoint.starts_with("ssh://") {
        let server = server().await?;
        if !server.is_agent() {
            return Ok(server.platform());
        }
    }

    console.note(&format!(
        "Using Docker's default context for the images, instead of {endpoint}"
    ));
    USES_DEFAULT_CONTEXT.store(true, Ordering::Relaxed);
    Ok(server().await?.platform())
}

async fn server() -> Result<Server, CliError> {
    query(&["version", "--format", "{{json .Server}}"])
        .await
        .map_err(|error| error.hint("the images are built on this machine: start Docker here"))
}

/// Runs docker with `args`, and parses its output as JSON.
pub async fn query<T: DeserializeOwned>(args: &[&str]) -> Result<T, CliError> {
    let name = args.first().copied().unwrap_or_default();
    let failure = |reason: String| CliError::new(format!("docker {name} failed: {reason}"));

    let mut command = docker();
    command.args(args).stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(QUERY_TIMEOUT, command.output())
        .await
        .map_err(|_| failure(format!("no response within {} s", QUERY_TIMEOUT.as_secs())))?
        .map_err(|error| failure(error.to_string()))?;

    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(failure(reason.trim().to_owned()));
    }
    serde_json::from_slice(&output.stdout).map_err(|error| failure(error.to_string()))
}

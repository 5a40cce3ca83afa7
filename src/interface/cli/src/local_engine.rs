//! The `docker` program, and the engine on which it builds and reads images.

use crate::console::Console;
use crate::error::CliError;
use crate::ssh::Destination;
use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

/// How long docker may take to respond to a query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

const DEFAULT_CONTEXT: &str = "default";

/// The variables, other than `DOCKER_CONTEXT`, that direct docker to another engine.
const CONNECTION_VARIABLES: [&str; 4] = [
    "DOCKER_HOST",
    "DOCKER_TLS",
    "DOCKER_TLS_VERIFY",
    "DOCKER_CERT_PATH",
];

/// Set by [`select`]. Like the variables that it overrides, it applies to the whole process.
static ENGINE: Mutex<Engine> = Mutex::new(Engine::Configured);

/// The engine that docker uses.
#[derive(Clone)]
enum Engine {
    /// That of the user's variables and current context.
    Configured,
    /// That of the context with this name.
    Context(String),
    /// That of another machine.
    Remote(RemoteBuilder),
}

/// The value of `--builder`.
#[derive(Debug, Clone)]
pub struct RemoteBuilder {
    url: String,
    pub destination: Destination,
}

impl std::str::FromStr for RemoteBuilder {
    type Err = CliError;

    fn from_str(url: &str) -> Result<Self, CliError> {
        if !url.starts_with("ssh://") {
            return Err(CliError::usage("expected ssh://HOST or ssh://USER@HOST"));
        }

        let destination = url.parse::<Destination>();
        Ok(Self {
            url: url.to_owned(),
            destination: destination.map_err(|error| CliError::usage(error.to_string()))?,
        })
    }
}

/// One line of `docker context ls`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Context {
    name: String,
    docker_endpoint: String,
}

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

impl Engine {
    fn command(&self) -> Command {
        let mut command = Command::new("docker");
        if matches!(self, Self::Configured) {
            return command;
        }

        for name in CONNECTION_VARIABLES {
            command.env_remove(name);
        }
        if let Self::Context(name) = self {
            command.env("DOCKER_CONTEXT", name);
        }
        if let Self::Remote(builder) = self {
            command.env_remove("DOCKER_CONTEXT");
            command.env("DOCKER_HOST", &builder.url);
        }
        command
    }
}

/// Returns a command that runs docker.
pub fn docker() -> Command {
    ENGINE.lock().command()
}

/// Returns a command that runs docker with this machine's engine.
pub fn docker_in_default_context() -> Command {
    Engine::Context(DEFAULT_CONTEXT.to_owned()).command()
}

/// Returns the machine whose engine [`docker`] uses, if [`select`] was given one.
pub fn remote_builder() -> Option<RemoteBuilder> {
    match &*ENGINE.lock() {
        Engine::Remote(builder) => Some(builder.clone()),
        Engine::Configured | Engine::Context(_) => None,
    }
}

/// Makes [`docker`] use the engine of `builder`. Without one, it uses an engine of this machine if
/// the user has directed docker to a cluster. Returns the engine's platform, such as `linux/amd64`.
pub async fn select(
    builder: Option<&RemoteBuilder>,
    console: &mut Console,
) -> Result<String, CliError> {
    if let Some(builder) = builder {
        return select_remote(builder).await;
    }

    // Podman has no such contexts, so a failure counts as a local endpoint.
    let format = "{{json .Endpoints.docker.Host}}";
    let endpoint: String = query(&["context", "inspect", "--format", format])
        .await
        .unwrap_or_default();

    if !endpoint.starts_with("ssh://") {
        match server().await {
            Ok(server) if server.is_agent() => {}
            Ok(server) => return Ok(server.platform()),
            Err(error) => return Err(explain(error).await),
        }
    }

    let mut first_error = None;
    for name in local_contexts().await {
        *ENGINE.lock() = Engine::Context(name.clone());

        match server().await {
            Ok(server) if server.is_agent() => {}
            Ok(server) => {
                console.note(&format!(
                    "Using Docker's {name} context for the images, instead of {endpoint}"
                ));
                return Ok(server.platform());
            }
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }

    let only_agents = || CliError::new("each of Docker's local contexts leads to a cluster");
    Err(explain(first_error.unwrap_or_else(only_agents)).await)
}

async fn select_remote(builder: &RemoteBuilder) -> Result<String, CliError> {
    *ENGINE.lock() = Engine::Remote(builder.clone());
    let url = &builder.url;

    let reason = match server().await {
        Ok(server) if !server.is_agent() => return Ok(server.platform()),
        Ok(_) => "docker there is directed to a cluster".to_owned(),
        Err(error) => error.message().to_owned(),
    };
    check_not_podman().await?;
    Err(
        CliError::new(format!("cannot build on {url}: {reason}")).hint(format!(
            "this must work without a password, and show an engine: docker -H {url} version"
        )),
    )
}

/// Returns the contexts with a socket on this machine, the default one first. Colima and other
/// virtual machines have a context of their own.
async fn local_contexts() -> Vec<String> {
    let mut command = docker_in_default_context();
    command.args(["context", "ls", "--format", "{{json .}}"]);
    let listed = output_of(command, "context").await.unwrap_or_default();

    let mut names = vec![DEFAULT_CONTEXT.to_owned()];
    for context in serde_json::Deserializer::from_slice(&listed).into_iter::<Context>() {
        let Ok(context) = context else { break };
        if context.name != DEFAULT_CONTEXT && context.docker_endpoint.starts_with("unix://") {
            names.push(context.name);
        }
    }
    names
}

async fn server() -> Result<Server, CliError> {
    query(&["version", "--format", "{{json .Server}}"]).await
}

/// Adds the advice for a local engine that has not responded as expected.
async fn explain(error: CliError) -> CliError {
    match check_not_podman().await {
        Ok(()) => error.hint(
            "the images are built on this machine: start Docker here, or build on another one with \
             --builder ssh://HOST",
        ),
        Err(podman) => podman,
    }
}

/// Fails if the program `docker` is Podman's stand-in.
async fn check_not_podman() -> Result<(), CliError> {
    let mut command = Command::new("docker");
    command.arg("--version");

    let version = output_of(command, "--version").await.unwrap_or_default();
    if !version.to_ascii_lowercase().starts_with(b"podman") {
        return Ok(());
    }

    Err(
        CliError::new("the program docker is Podman, with which peer cannot build").hint(
            "install Docker's own client, and use it with a Docker Engine on this machine or with \
             --builder ssh://HOST",
        ),
    )
}

/// Runs docker with `args`, and parses its output as JSON.
pub async fn query<T: DeserializeOwned>(args: &[&str]) -> Result<T, CliError> {
    let name = args.first().copied().unwrap_or_default();

    let mut command = docker();
    command.args(args);
    let output = output_of(command, name).await?;
    serde_json::from_slice(&output).map_err(|error| failure(name, error))
}

/// Runs a short command of docker, which has this `name`, and returns its output.
pub async fn output_of(mut command: Command, name: &str) -> Result<Vec<u8>, CliError> {
    let too_slow = format!("no response within {} s", QUERY_TIMEOUT.as_secs());

    command.stdin(Stdio::null()).kill_on_drop(true);
    let output = tokio::time::timeout(QUERY_TIMEOUT, command.output())
        .await
        .map_err(|_| failure(name, too_slow))?
        .map_err(|error| failure(name, error))?;

    if !output.status.success() {
        return Err(failure(
            name,
            String::from_utf8_lossy(&output.stderr).trim(),
        ));
    }
    Ok(output.stdout)
}

fn failure(name: &str, reason: impl std::fmt::Display) -> CliError {
    CliError::new(format!("docker {name} failed: {reason}"))
}

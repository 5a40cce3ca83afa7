//! Reads Swarm's secrets through a temporary task on this manager. Swarm's API does not return them.
//!
//! The task needs no registry. Its image is empty, and it runs the machine's own `sleep` and `cat`
//! from read-only mounts. A value travels only in the stream of an exec, which the engine does not
//! log. The archive endpoint cannot replace the exec, because it does not see a task's secrets.

use super::orchestrator::{Deadline, Orchestrator, is_running, last_error};
use crate::error::CliError;
use crate::service::FrameDecoder;
use peer_api_types::Object;
use peer_model::limits::MAX_SECRET_BYTES;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;

/// The name of the temporary service and of its image.
pub const READER: &str = "peer-migrate-secrets";
/// The directories that hold the machine's programs and libraries.
const PROGRAM_DIRS: [&str; 4] = ["/usr", "/bin", "/lib", "/lib64"];
const TIMEOUT: Duration = Duration::from_secs(60);
/// The task ends after this many seconds, even if the command was killed.
const LIFETIME_S: &str = "600";
const NOBODY: &str = "65534";

#[derive(Deserialize)]
struct EngineObject {
    #[serde(rename = "Id")]
    id: String,
}

#[derive(Deserialize)]
struct ExecStatus {
    #[serde(rename = "ExitCode")]
    exit_code: Option<i64>,
}

/// Returns false if a task would get a value that was computed for it.
pub fn is_readable(secret: &Object) -> bool {
    let drivers = [&secret.spec.driver, &secret.spec.templating];
    drivers
        .into_iter()
        .flatten()
        .all(|driver| driver.name.as_ref().is_none_or(String::is_empty))
}

/// Returns the values of `secrets`. `node` is the id of the manager that `swarm` connects to.
pub async fn read(
    swarm: &Orchestrator,
    node: &str,
    secrets: &[&Object],
) -> Result<Vec<Vec<u8>>, CliError> {
    swarm.remove_service(READER).await?;
    let values = async {
        let container = start(swarm, node, secrets).await?;
        let mut values = Vec::new();
        for secret in secrets {
            let value = tokio::time::timeout(TIMEOUT, read_one(swarm, &container, secret)).await;
            values.push(value.map_err(|_| {
                CliError::new(format!("timed out while reading {}", secret.name()))
            })??);
        }
        Ok(values)
    };
    let values: Result<_, CliError> = values.await;
    remove(swarm).await?;
    values.map_err(|error| {
        CliError::new(format!(
            "cannot read Swarm's secrets: {error}; no stack was moved"
        ))
    })
}

/// Removes the temporary service and its image, if they exist.
pub async fn remove(swarm: &Orchestrator) -> Result<(), CliError> {
    swarm.remove_service(READER).await?;
    // The engine refuses to delete the empty image until the container has stopped.
    let deadline = Deadline::after(Duration::from_secs(5));
    while swarm.delete(&format!("/images/{READER}")).await.is_err()
        && deadline.tick(String::new).await.is_ok()
    {}
    Ok(())
}

/// Starts the task, and returns the id of its container.
async fn start(swarm: &Orchestrator, node: &str, secrets: &[&Object]) -> Result<String, CliError> {
    let image_path = format!("/images/{READER}/json");
    if swarm.get::<EngineObject>(&image_path).await.is_err() {
        let import = format!("/images/create?fromSrc=-&repo={READER}");
        swarm
            .client
            .post_empty::<IgnoredAny>(&import)
            .await
            .map_err(|error| swarm.error(error))?;
    }
    // Swarm does not pull an image that is named by its id.
    let image: EngineObject = swarm.get(&image_path).await?;
    let mount = |dir: &str| json!({"Type": "bind", "Source": dir, "Target": dir, "ReadOnly": true});
    let mounts: Vec<Value> = PROGRAM_DIRS
        .into_iter()
        .filter(|dir| Path::new(dir).exists())
        .map(mount)
        .collect();
    let reference = |secret: &&Object| {
        let file = json!({"Name": secret.id, "UID": NOBODY, "GID": NOBODY, "Mode": 0o400});
        json!({"SecretID": secret.id, "SecretName": secret.name(), "File": file})
    };
    let spec = json!({
        "Name": READER,
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": image.id,
                "Command": ["sleep", LIFETIME_S],
                "User": NOBODY,
                "StopSignal": "SIGKILL",
                "CapabilityDrop": ["ALL"],
                "Mounts": mounts,
                "Secrets": secrets.iter().map(reference).collect::<Vec<_>>(),
            },
            "RestartPolicy": {"Condition": "none"},
            "Placement": {"Constraints": [format!("node.id=={node}")]},
            "LogDriver": {"Name": "none"},
        },
    });
    swarm.write("/services/create", &spec, None).await?;
    let deadline = Deadline::after(TIMEOUT);
    loop {
        let tasks = swarm.tasks(READER).await?;
        if let Some(status) = tasks
            .iter()
            .filter(|t| is_running(t))
            .find_map(|t| t.status.container_status.as_ref())
        {
            return Ok(status.container_id.clone());
        }
        let message = || format!("the temporary task did not start{}", last_error(&tasks));
        if tasks.iter().any(|task| task.status.state.is_terminal()) {
            return Err(CliError::new(message()));
        }
        deadline.tick(message).await?;
    }
}

async fn read_one(
    swarm: &Orchestrator,
    container: &str,
    secret: &Object,
) -> Result<Vec<u8>, CliError> {
    let (client, convert) = (&swarm.client, |error| swarm.error(error));
    let request =
        json!({"AttachStdout": true, "Cmd": ["cat", format!("/run/secrets/{}", secret.id)]});
    let exec: EngineObject = client
        .post(&format!("/containers/{container}/exec"), &request)
        .await
        .map_err(convert)?;
    let mut stream = client
        .post_json_stream(&format!("/exec/{}/start", exec.id), &json!({}))
        .await
        .map_err(convert)?;
    let (mut frames, mut value, mut received) = (FrameDecoder::default(), Vec::new(), 0);
    while let Some(part) = stream.next().await.map_err(convert)? {
        received += part.len();
        if received > 4 * MAX_SECRET_BYTES {
            return Err(CliError::new(format!("{} is too large", secret.name())));
        }
        frames.push(&part);
        while let Some((_, payload)) = frames.next_frame() {
            value.extend(payload);
        }
    }
    let deadline = Deadline::after(TIMEOUT);
    loop {
        match swarm
            .get::<ExecStatus>(&format!("/exec/{}/json", exec.id))
            .await?
            .exit_code
        {
            Some(0) => return Ok(value),
            Some(code) => {
                return Err(CliError::new(format!(
                    "cat exited with {code} for {}",
                    secret.name()
                )));
            }
            None => {
                deadline
                    .tick(|| format!("cat did not exit for {}", secret.name()))
                    .await?
            }
        }
    }
}

//! Reads Swarm's secrets through a temporary task on this manager. Swarm's API does not return
//! them.
//!
//! The task needs no registry. Its image is empty, and it runs the machine's own `sleep` and `cat`
//! from read-only mounts. A value travels only in the stream of an exec, which the engine does not
//! log. The archive endpoint cannot replace the exec, because it does not see a task's secrets.

use super::cluster_client::{ClusterClient, Deadline, POLL_INTERVAL, is_running, last_error};
use crate::error::CliError;
use crate::logs::FrameDecoder;
use peer_api_types::{
    ContainerSpec, Driver, FileTarget, Mount, MountType, Object, Placement, RestartCondition,
    RestartPolicy, SecretReference, ServiceSpec, TaskSpec,
};
use peer_model::limits::MAX_SECRET_BYTES;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::time::Duration;

/// The name of the temporary service and of its image.
pub const READER: &str = "peer-migrate-secrets";
/// The directories that hold the machine's programs and libraries.
const PROGRAM_DIRS: [&str; 4] = ["/usr", "/bin", "/lib", "/lib64"];
const TIMEOUT: Duration = Duration::from_secs(60);
/// The task ends after this many seconds, even if the command was killed.
const LIFETIME_S: &str = "600";
/// The user and group id of the task, which has no privileges.
const NOBODY: &str = "65534";

/// The body of `POST /containers/{id}/exec`.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ExecCreateRequest {
    attach_stdout: bool,
    cmd: Vec<String>,
}

/// The body of `POST /exec/{id}/start`. All options keep their defaults.
#[derive(Serialize)]
struct ExecStartRequest {}

/// An image or an exec of the engine.
#[derive(Deserialize)]
struct EngineObject {
    #[serde(rename = "Id")]
    id: String,
}

/// The response of `GET /exec/{id}/json`. The exit code is absent while the command runs.
#[derive(Deserialize)]
struct ExecStatus {
    #[serde(rename = "ExitCode")]
    exit_code: Option<i64>,
}

/// Returns false for a secret with a driver or a template. A task would get a value that was
/// computed for it, and not the stored one.
pub fn is_readable(secret: &Object) -> bool {
    let drivers = [&secret.spec.driver, &secret.spec.templating];
    drivers
        .into_iter()
        .flatten()
        .all(|driver| driver.name.as_ref().is_none_or(String::is_empty))
}

/// Returns the values of `secrets`. `node` is the id of the manager that `swarm` connects to.
pub async fn read(
    swarm: &ClusterClient,
    node: &str,
    secrets: &[&Object],
) -> Result<Vec<Vec<u8>>, CliError> {
    // A killed command may have left its service behind.
    swarm.remove_service(READER).await?;

    // The task is removed even if a read has failed.
    let values = read_all(swarm, node, secrets).await;
    remove(swarm).await?;

    values.map_err(|error| {
        CliError::new(format!(
            "cannot read Swarm's secrets: {error}; no stack was moved"
        ))
    })
}

/// Starts the task, and reads each secret from its container.
async fn read_all(
    swarm: &ClusterClient,
    node: &str,
    secrets: &[&Object],
) -> Result<Vec<Vec<u8>>, CliError> {
    let image = empty_image(swarm).await?;
    let spec = reader_spec(image, node, secrets);
    swarm.write("/services/create", &spec, None).await?;
    let container = wait_for_container(swarm).await?;

    let mut values = Vec::new();
    for secret in secrets {
        let reading = read_one(swarm, &container, secret);
        let Ok(value) = tokio::time::timeout(TIMEOUT, reading).await else {
            return Err(CliError::new(format!(
                "timed out while reading {}",
                secret.name()
            )));
        };
        values.push(value?);
    }

    Ok(values)
}

/// Removes the temporary service and its image, if they exist.
pub async fn remove(swarm: &ClusterClient) -> Result<(), CliError> {
    swarm.remove_service(READER).await?;

    // The engine refuses to delete the empty image until the container has stopped.
    let deadline = Deadline::after(Duration::from_secs(5));
    loop {
        let deleted = swarm.delete(&format!("/images/{READER}")).await;
        if deleted.is_ok() || deadline.has_passed() {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the id of the task's image, and first imports it from an empty archive if necessary.
async fn empty_image(swarm: &ClusterClient) -> Result<String, CliError> {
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
    Ok(image.id)
}

/// Returns the spec of the temporary service, whose task runs on `node` and mounts `secrets`.
fn reader_spec(image: String, node: &str, secrets: &[&Object]) -> ServiceSpec {
    let mounts = PROGRAM_DIRS
        .into_iter()
        .filter(|dir| Path::new(dir).exists())
        .map(read_only_mount);
    let references = secrets.iter().map(|secret| secret_reference(secret));
    let container = ContainerSpec {
        image: Some(image),
        command: Some(vec!["sleep".to_owned(), LIFETIME_S.to_owned()]),
        user: Some(NOBODY.to_owned()),
        stop_signal: Some("SIGKILL".to_owned()),
        capability_drop: Some(vec!["ALL".to_owned()]),
        mounts: Some(mounts.collect()),
        secrets: Some(references.collect()),
        ..ContainerSpec::default()
    };

    let task = TaskSpec {
        container_spec: Some(container),
        restart_policy: Some(RestartPolicy {
            condition: Some(RestartCondition::None),
            ..RestartPolicy::default()
        }),
        placement: Some(Placement {
            constraints: Some(vec![format!("node.id=={node}")]),
            ..Placement::default()
        }),
        log_driver: Some(Driver {
            name: Some("none".to_owned()),
            ..Driver::default()
        }),
        ..TaskSpec::default()
    };

    ServiceSpec {
        name: Some(READER.to_owned()),
        task_template: Some(task),
        ..ServiceSpec::default()
    }
}

fn read_only_mount(dir: &str) -> Mount {
    Mount {
        kind: Some(MountType::Bind),
        source: Some(dir.to_owned()),
        target: Some(dir.to_owned()),
        read_only: Some(true),
        ..Mount::default()
    }
}

/// Returns a reference that mounts the secret as `/run/secrets/ID`.
fn secret_reference(secret: &Object) -> SecretReference {
    let file = FileTarget {
        name: Some(secret.id.clone()),
        uid: Some(NOBODY.to_owned()),
        gid: Some(NOBODY.to_owned()),
        mode: Some(0o400),
        ..FileTarget::default()
    };

    SecretReference {
        file: Some(file),
        id: Some(secret.id.clone()),
        name: Some(secret.name().to_owned()),
        ..SecretReference::default()
    }
}

/// Waits until the task runs, and returns the id of its container.
async fn wait_for_container(swarm: &ClusterClient) -> Result<String, CliError> {
    let deadline = Deadline::after(TIMEOUT);
    loop {
        let tasks = swarm.tasks(READER).await?;
        let container = tasks
            .iter()
            .filter(|task| is_running(task))
            .find_map(|task| task.status.container_status.as_ref());
        if let Some(container) = container {
            return Ok(container.container_id.clone());
        }

        // The task is not restarted, so there is no reason to wait once it has ended.
        let message = format!("the temporary task did not start{}", last_error(&tasks));
        if tasks.iter().any(|task| task.status.state.is_terminal()) {
            return Err(CliError::new(message));
        }
        deadline.sleep_or_fail(message).await?;
    }
}

/// Returns the value of one secret, by running `cat` in the container.
async fn read_one(
    swarm: &ClusterClient,
    container: &str,
    secret: &Object,
) -> Result<Vec<u8>, CliError> {
    let client = &swarm.client;
    let swarm_error = |error| swarm.error(error);

    let request = ExecCreateRequest {
        attach_stdout: true,
        cmd: vec!["cat".to_owned(), format!("/run/secrets/{}", secret.id)],
    };
    let exec: EngineObject = client
        .post(&format!("/containers/{container}/exec"), &request)
        .await
        .map_err(swarm_error)?;
    let mut stream = client
        .post_json_stream(&format!("/exec/{}/start", exec.id), &ExecStartRequest {})
        .await
        .map_err(swarm_error)?;

    let mut frames = FrameDecoder::default();
    let mut value = Vec::new();
    let mut received_bytes = 0;
    while let Some(part) = stream.next().await.map_err(swarm_error)? {
        received_bytes += part.len();
        if received_bytes > 4 * MAX_SECRET_BYTES {
            return Err(CliError::new(format!("{} is too large", secret.name())));
        }

        frames.push(&part);
        while let Some(frame) = frames.next_frame() {
            value.extend(frame.payload);
        }
    }

    check_exit_code(swarm, &exec.id, secret).await?;
    Ok(value)
}

/// Waits until the `cat` of `secret` has exited. Fails unless it has succeeded, because its output
/// is otherwise not the whole value.
async fn check_exit_code(
    swarm: &ClusterClient,
    exec_id: &str,
    secret: &Object,
) -> Result<(), CliError> {
    let deadline = Deadline::after(TIMEOUT);
    loop {
        let status: ExecStatus = swarm.get(&format!("/exec/{exec_id}/json")).await?;
        match status.exit_code {
            Some(0) => return Ok(()),
            Some(code) => {
                return Err(CliError::new(format!(
                    "cat exited with {code} for {}",
                    secret.name()
                )));
            }
            None => {
                let message = format!("cat did not exit for {}", secret.name());
                deadline.sleep_or_fail(message).await?;
            }
        }
    }
}

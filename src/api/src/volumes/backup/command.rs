//! A command of a backup, which runs in a task's container on any node.
//!
//! Docker cannot stop an exec, and it drops the unread output two seconds after the process has
//! ended. `command.sh` makes up for both. It ends the output with a *trailer*, which has a random
//! marker and the exit status, and it runs until the agent has read that trailer.

use crate::containers::ConnectError;
use crate::passthrough::{self, EngineResponse};
use crate::volumes::Endpoint;
use crate::{Api, Selection, SnapshotScope};
use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{CONNECTION, CONTENT_TYPE, HeaderValue, UPGRADE};
use axum::http::{Method, StatusCode};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use peer_api_types::ErrorBody;
use peer_model::repository::{BackupJob, Target};
use peer_model::task::TaskPhase;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

const WRAPPER: &str = include_str!("command.sh");
const STATUS_DIGITS: usize = 3;
/// The type of a frame with standard output, in Docker's multiplexed stream.
const STDOUT_FRAME: u8 = 1;
/// Docker's frames have at most 32 KiB. The task's node may be a hostile worker.
const MAX_FRAME_BYTES: u32 = 1024 * 1024;
const MAX_RESPONSE_BYTES: usize = 64 * 1024;
/// How much of the end of standard error a failure quotes.
const QUOTED_BYTES: usize = 250;
/// How long the wrapper may take to exit after the trailer.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// How the engine's message starts if it cannot start a process. It arrives as standard output.
const START_FAILURE: &[u8] = b"OCI runtime exec failed";

/// The reason why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error("the service has no running task on the volume")]
    NoTask,
    #[error("its task is unreachable: {0}")]
    Unreachable(String),
    #[error("it needs a running container with `sh`: {0}")]
    NotStarted(String),
    #[error("it exited with status {status}{}{errors}", if errors.is_empty() { "" } else { ": " })]
    Failed { status: u16, errors: String },
    #[error("it did not end within {} s", .0.as_secs())]
    TimedOut(Duration),
}

fn unreachable(error: impl ToString) -> CommandError {
    CommandError::Unreachable(error.to_string())
}

/// Converts the engine's reason for not starting a command. If the container exits during the
/// request, only the text says so.
fn start_error(message: &str) -> CommandError {
    const EXITED: [&str; 3] = ["is not running", "in a stopped", "that has stopped"];

    if EXITED.iter().any(|text| message.contains(text)) {
        return CommandError::NoTask;
    }
    CommandError::NotStarted(message.to_owned())
}

/// The container in which the commands of a backup run.
pub struct TaskContainer<'a> {
    api: &'a Api,
    node: Endpoint,
    id: String,
}

#[derive(Deserialize)]
struct CreatedExec {
    #[serde(rename = "Id")]
    id: String,
}

impl<'a> TaskContainer<'a> {
    /// Finds the running task of the job's service that uses the job's volumes.
    pub async fn of(job: &BackupJob, api: &'a Api) -> Result<Self, CommandError> {
        let volumes = api
            .backend
            .snapshot(SnapshotScope::VOLUMES)
            .await
            .map_err(unreachable)?;
        let name = job
            .targets
            .iter()
            .find_map(Target::volume)
            .unwrap_or_default();
        let volume = volumes.volume(name).ok_or(CommandError::NoTask)?;
        let node = Endpoint::of_volume(&volumes, name).map_err(unreachable)?;

        let users = Selection::Tasks(volume.tasks.iter().copied().collect());
        let users = api
            .backend
            .select(SnapshotScope::CLUSTER, users)
            .await
            .map_err(unreachable)?;
        let id = users
            .tasks
            .into_iter()
            .filter(|view| Some(view.task.service) == job.service)
            .filter_map(|view| view.status)
            .filter(|status| status.phase == TaskPhase::Running)
            .find_map(|status| status.container_id)
            .ok_or(CommandError::NoTask)?;

        Ok(Self { api, node, id })
    }

    async fn send(&self, request: Request) -> Result<EngineResponse, CommandError> {
        let Endpoint { node, addr, host } = &self.node;
        let connection = self
            .api
            .deps
            .containers
            .connect(*node, *addr)
            .await
            .map_err(|error| match error {
                ConnectError::NoEngine => CommandError::NotStarted(format!("{host} {error}")),
                _ => unreachable(format!("{host} {error}")),
            })?;
        let response = passthrough::send_on(connection, request)
            .await
            .map_err(unreachable)?;

        let status = response.status();
        if status.is_success() || status.is_informational() {
            return Ok(response);
        }

        // The container is gone, or has stopped.
        if matches!(status, StatusCode::NOT_FOUND | StatusCode::CONFLICT) {
            return Err(CommandError::NoTask);
        }

        let error: ErrorBody = read_json(response).await?;
        Err(start_error(&error.message))
    }
}

fn json_request(path: &str, body: &Value) -> Request {
    let mut request = passthrough::empty_request(Method::POST, path);
    request
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    *request.body_mut() = Body::from(body.to_string());
    request
}

async fn read_json<T: DeserializeOwned>(response: EngineResponse) -> Result<T, CommandError> {
    let reading = axum::body::to_bytes(Body::new(response.into_body()), MAX_RESPONSE_BYTES);
    serde_json::from_slice(&reading.await.map_err(unreachable)?).map_err(unreachable)
}

/// A running command. Dropping it stops the command.
pub struct TaskCommand {
    stream: BufReader<TokioIo<Upgraded>>,
    marker: String,
    /// The end of standard output, which may be the trailer or a part of it.
    held_back: Vec<u8>,
    /// The end of standard error.
    errors: Vec<u8>,
}

impl TaskCommand {
    /// Runs a script whose output is not data.
    pub async fn run(job: &BackupJob, script: &str, api: &Api) -> Result<(), CommandError> {
        let container = TaskContainer::of(job, api).await?;
        let mut command = Self::start(&container, &format!("exec >&2; {script}")).await?;

        while command.next_output().await?.is_some() {}
        Ok(())
    }

    /// Starts a script, with the user and the environment of the container.
    pub async fn start(container: &TaskContainer<'_>, script: &str) -> Result<Self, CommandError> {
        let marker = peer_identity::random::command_id()
            .map_err(unreachable)?
            .to_string();
        let exec = json!({
            "AttachStdin": true,
            "AttachStdout": true,
            "AttachStderr": true,
            "Cmd": ["sh", "-c", WRAPPER, "peer-backup", script, marker],
        });
        let create = json_request(&format!("/containers/{}/exec", container.id), &exec);
        let created: CreatedExec = read_json(container.send(create).await?).await?;

        let mut start = json_request(&format!("/exec/{}/start", created.id), &json!({}));
        start
            .headers_mut()
            .insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        start
            .headers_mut()
            .insert(UPGRADE, HeaderValue::from_static("tcp"));
        let upgraded = hyper::upgrade::on(container.send(start).await?).await;

        Ok(Self {
            stream: BufReader::new(TokioIo::new(upgraded.map_err(unreachable)?)),
            marker,
            held_back: Vec::new(),
            errors: Vec::new(),
        })
    }

    /// Returns the next part of standard output, which may be empty. Returns `None` only after the
    /// whole output of a command that has succeeded.
    pub async fn next_output(&mut self) -> Result<Option<Vec<u8>>, CommandError> {
        if let Some(status) = self.exit_status() {
            self.finish(status).await?;
            return Ok(None);
        }

        let is_at_start = self.held_back.is_empty();
        if self.read_frame().await.is_err() {
            return Err(unreachable(
                "the container or the connection ended before the command",
            ));
        }
        if is_at_start && self.held_back.starts_with(START_FAILURE) {
            let message = String::from_utf8_lossy(&self.held_back);
            return Err(start_error(message.trim()));
        }

        let data_bytes = self
            .held_back
            .len()
            .saturating_sub(self.marker.len() + STATUS_DIGITS);
        let end = self.held_back.split_off(data_bytes);
        Ok(Some(std::mem::replace(&mut self.held_back, end)))
    }

    /// Returns the status in the trailer, once that has arrived.
    fn exit_status(&self) -> Option<u16> {
        let digits = self.held_back.strip_prefix(self.marker.as_bytes())?;
        let digits = str::from_utf8(digits)
            .ok()
            .filter(|digits| digits.len() == STATUS_DIGITS)?;
        digits.parse().ok()
    }

    /// Lets the wrapper exit, and converts the status.
    async fn finish(&mut self, status: u16) -> Result<(), CommandError> {
        // Standard error has its own pipe, so its end can arrive after the trailer.
        let exiting = async {
            if self.stream.write_all(b"done\n").await.is_ok() {
                while self.read_frame().await.is_ok() {
                    self.held_back.clear();
                }
            }
        };
        let _ = timeout(EXIT_TIMEOUT, exiting).await;

        if status == 0 {
            return Ok(());
        }
        let errors = String::from_utf8_lossy(&self.errors).trim().to_owned();
        Err(CommandError::Failed { status, errors })
    }

    /// Appends one frame to `held_back` or to `errors`.
    async fn read_frame(&mut self) -> std::io::Result<()> {
        let [kind, ..] = self.stream.read_u32().await?.to_be_bytes();
        let length = self.stream.read_u32().await?;
        if length > MAX_FRAME_BYTES {
            return Err(std::io::ErrorKind::InvalidData.into());
        }

        let mut data = vec![0; length as usize];
        self.stream.read_exact(&mut data).await?;

        if kind == STDOUT_FRAME {
            self.held_back.append(&mut data);
        } else {
            self.errors.append(&mut data);
            self.errors
                .drain(..self.errors.len().saturating_sub(QUOTED_BYTES));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_that_exits_during_the_start_counts_as_missing_task() {
        let exited = "Container 4612 is not running: Exited (137) Less than a second ago";
        assert!(matches!(start_error(exited), CommandError::NoTask));

        let no_shell = "OCI runtime exec failed: exec: \"sh\": executable file not found";
        assert!(matches!(start_error(no_shell), CommandError::NotStarted(_)));
    }
}

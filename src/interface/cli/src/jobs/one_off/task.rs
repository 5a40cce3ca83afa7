//! The task of a one-off command, and the requests to its container.
//!
//! The task is *prepared* once the container exists and waits for its start. The client attaches
//! then, so that no output is lost.

use crate::client::{ApiError, ApiResult, Client, POLL_INTERVAL};
use crate::console::Console;
use crate::error::CliError;
use crate::jobs::{self, RunRef};
use crate::session::{Session, follow_window_size};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use peer_api_types::{RunStatus, Task, TaskState, percent_encode};
use serde::Deserialize;
use std::time::{Duration, Instant};
use tokio::time::sleep;

/// A task that is prepared sooner causes no progress output.
const PROGRESS_DELAY: Duration = Duration::from_secs(1);
/// How long the engine may take to record the exit after it has closed the output.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection to the standard streams of a container.
pub type Connection = TokioIo<Upgraded>;

/// How the wait for a command's task ends.
pub enum Preparation {
    Ready(PreparedTask),
    /// The run has ended without starting, for example because its image is missing.
    Ended(Box<RunStatus>),
}

/// Waits until the container of the run's task exists.
pub async fn wait_until_prepared(
    reference: &RunRef,
    client: &Client,
    console: &mut Console,
) -> Result<Preparation, CliError> {
    let start = Instant::now();
    loop {
        let run = reference.read(client).await?;
        if jobs::has_ended(&run) {
            return Ok(Preparation::Ended(Box::new(run)));
        }

        for id in &run.tasks {
            if let Some(task) = read_task(id, client).await.and_then(prepared) {
                return Ok(Preparation::Ready(task));
            }
        }

        if start.elapsed() >= PROGRESS_DELAY {
            console.note_once(&format!("{}: {}", run.job, jobs::describe(&run)));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// A task whose container exists.
pub struct PreparedTask {
    id: String,
    container_id: String,
}

impl PreparedTask {
    /// Connects to the container's standard streams.
    pub async fn attach(&self, session: Session, client: &Client) -> ApiResult<Connection> {
        let container = self.container_path();
        let stdin = u8::from(session.is_interactive);

        let path = format!("{container}/attach?stream=1&stdout=1&stderr=1&stdin={stdin}");
        client.upgrade_empty(&path).await
    }

    /// Follows the size of the local terminal. The engine refuses a size before the start.
    pub async fn resize_once_started(&self, session: Session, client: &Client) {
        if !session.is_tty {
            return;
        }

        let has_started = |task: Task| task.status.state.rank() > TaskState::Ready.rank();
        while !read_task(&self.id, client).await.is_some_and(has_started) {
            sleep(POLL_INTERVAL).await;
        }

        follow_window_size(true, &client.without_retries(), &self.container_path()).await;
    }

    /// Returns true if the command's exit has ended its output. An agent that stops ends the output
    /// in the same way, and then fails the next request.
    pub async fn exits_soon(&self, client: &Client) -> bool {
        let start = Instant::now();
        loop {
            match self.has_exited(client).await {
                Ok(true) => return true,
                Ok(false) if start.elapsed() < EXIT_TIMEOUT => sleep(POLL_INTERVAL).await,
                Ok(false) | Err(_) => return false,
            }
        }
    }

    /// Returns true if the container has exited or was removed.
    pub async fn has_exited(&self, client: &Client) -> ApiResult<bool> {
        // Unlike the other routes, this one does not accept a task's id.
        let path = format!("/containers/{}/json", percent_encode(&self.container_id));

        match client.get::<Container>(&path).await {
            Ok(container) => Ok(container.state.has_exited()),
            Err(ApiError::Rejected { status: 404, .. }) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Returns the API path of the container. It has the task's id, because the container's id is
    /// reported by the task's node, which is not trusted.
    fn container_path(&self) -> String {
        format!("/containers/{}", percent_encode(&self.id))
    }
}

/// Returns a task, or `None` after an error. If the error persists, the next read of the run
/// reports it.
async fn read_task(id: &str, client: &Client) -> Option<Task> {
    let path = format!("/tasks/{}", percent_encode(id));
    client.get(&path).await.ok()
}

/// Returns `None` unless the task's container waits for its start.
fn prepared(task: Task) -> Option<PreparedTask> {
    // As in Swarm, a job's task has the desired state `complete` unless it must stop.
    let must_stop = task.desired_state.rank() > TaskState::Complete.rank();
    if task.status.state != TaskState::Ready || must_stop {
        return None;
    }

    let container_id = task.status.container_status?.container_id;
    if container_id.is_empty() {
        return None;
    }

    Some(PreparedTask {
        id: task.id,
        container_id,
    })
}

/// The response of `GET /containers/{id}/json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Container {
    state: ContainerState,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct ContainerState {
    status: String,
    exit_code: i64,
}

impl ContainerState {
    fn has_exited(&self) -> bool {
        match self.status.as_str() {
            "exited" | "dead" | "removing" => true,
            // A failed start leaves the container in this state, with an exit code.
            "created" => self.exit_code != 0,
            _ => false,
        }
    }
}

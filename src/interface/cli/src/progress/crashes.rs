//! Detection of a new service whose tasks keep crashing, and the log of such a task.
//!
//! The cluster restarts these tasks indefinitely, so it never reports a failure.

use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::logs::FrameDecoder;
use peer_api_types::{Task, TaskState, percent_encode};
use peer_model::masking::Masker;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A replica keeps crashing once it has crashed this many times.
const REPEATED_CRASHES: usize = 3;
/// The number of lines that are printed for each service.
const LINES: usize = 20;
/// The amount of a task's log after which reading stops.
const MAX_BYTES: usize = 64 * 1024;
/// How long the log of one task may delay the command.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);

/// What a wait does about tasks that keep crashing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum CrashPolicy {
    /// Only the verdict or the timeout ends the wait.
    #[default]
    Ignore,
    /// Prints the log of one crashed task.
    ShowLog,
}

/// The crashes of one service.
#[derive(Default)]
pub struct CrashHistory {
    /// The timestamps of the crashes, by replica.
    replicas: BTreeMap<String, BTreeSet<String>>,
    /// The latest crashed task of a replica that keeps crashing.
    pub crashed_task: Option<Task>,
}

impl CrashHistory {
    /// Records the crashes among `tasks`.
    pub fn observe(&mut self, tasks: &[Task]) {
        for task in tasks {
            // A node retries a rejected task just as indefinitely.
            if !matches!(task.status.state, TaskState::Failed | TaskState::Rejected) {
                continue;
            }

            let (replica, time) = failure_key(task);
            let times = self.replicas.entry(replica).or_default();
            let is_new = times.insert(time);

            if is_new && times.len() >= REPEATED_CRASHES {
                self.crashed_task = Some(task.clone());
            }
        }
    }
}

/// Identifies a failure by its replica and its time. The task's id changes when it is restarted.
fn failure_key(task: &Task) -> (String, String) {
    let replica = match task.slot {
        Some(slot) => slot.to_string(),
        None => task.node_id.clone(),
    };
    (replica, task.status.timestamp.clone())
}

/// Prints the last log lines of a task of `service`. Prints nothing if they are not available.
pub async fn print_task_log(service: &str, task: &Task, client: &Client, console: &mut Console) {
    let Ok(Ok(log)) = tokio::time::timeout(LOG_TIMEOUT, read_log(task, client)).await else {
        return;
    };
    if log.trim().is_empty() {
        return;
    }

    console.note(&format!("Last log lines of {service}, task {}:", task.id));
    for line in mask_environment(&log, task).lines() {
        console.note(&format!("  {line}"));
    }
}

/// Removes the values of the task's variables from its output, which a pipeline may log.
pub fn mask_environment(output: &str, task: &Task) -> String {
    let container = task.spec.container_spec.as_ref();
    let entries = container.and_then(|container| container.env.as_ref());
    Masker::of_environment(entries.into_iter().flatten()).mask(output)
}

async fn read_log(task: &Task, client: &Client) -> Result<String, CliError> {
    let id = percent_encode(&task.id);
    let path = format!("/tasks/{id}/logs?stdout=1&stderr=1&tail={LINES}");
    let mut stream = client.stream(&path).await?;

    let mut received = Vec::new();
    while received.len() < MAX_BYTES
        && let Some(bytes) = stream.next().await?
    {
        received.extend_from_slice(&bytes);
    }

    // The output of a container with a TTY is not framed.
    if !stream.is_multiplexed() {
        return Ok(String::from_utf8_lossy(&received).into_owned());
    }

    let mut frames = FrameDecoder::default();
    frames.push(&received);

    let mut log = String::new();
    while let Some(frame) = frames.next_frame() {
        log.push_str(&String::from_utf8_lossy(&frame.payload));
    }
    Ok(log)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::from_json;
    use serde_json::json;

    fn crash(second: u8) -> [Task; 1] {
        let time = format!("2026-01-01T00:00:0{second}Z");
        [from_json(
            json!({"Slot": 1, "Status": {"State": "failed", "Timestamp": time}}),
        )]
    }

    #[test]
    fn output_of_a_task_omits_its_variables() {
        let task = from_json(json!({"Spec": {"ContainerSpec": {"Env": ["KEY=hunter22"]}}}));

        assert_eq!(mask_environment("bad key hunter22", &task), "bad key ***");
    }

    #[test]
    fn replica_keeps_crashing_after_three_distinct_crashes() {
        let mut history = CrashHistory::default();

        for second in [1, 2, 2] {
            history.observe(&crash(second));
        }
        assert!(history.crashed_task.is_none());

        history.observe(&crash(3));
        assert!(history.crashed_task.is_some());
    }
}

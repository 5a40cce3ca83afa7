//! Detection of a new service whose tasks keep crashing, and the log of such a task.
//!
//! The cluster restarts these tasks indefinitely, so it never reports a failure.

use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::logs::FrameDecoder;
use crate::tasks::error;
use peer_api_types::{Task, TaskState, percent_encode};
use peer_model::masking::Masker;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// A replica keeps crashing once it has crashed this many times.
const REPEATED_CRASHES: usize = 3;
/// How long a replica may keep crashing. It may need another service that is still starting.
const CRASH_TIMEOUT: Duration = Duration::from_secs(120);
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
    /// Like `ShowLog`, and fails at the first crash after [`CRASH_TIMEOUT`].
    ShowLogAndFail,
}

/// The crashes of one service.
#[derive(Default)]
pub struct CrashHistory {
    replicas: BTreeMap<String, ReplicaCrashes>,
    /// The latest crashed task of a replica that keeps crashing.
    pub crashed_task: Option<Task>,
    /// True once a replica has kept crashing for [`CRASH_TIMEOUT`].
    is_overdue: bool,
}

struct ReplicaCrashes {
    first_seen: Instant,
    /// The timestamps of the crashes.
    times: BTreeSet<String>,
}

impl CrashHistory {
    /// Records the crashes among `tasks`. Only a new crash can exceed the time limit, so a replica
    /// that has recovered never does.
    pub fn observe(&mut self, tasks: &[Task], now: Instant) {
        for task in tasks {
            // A node retries a rejected task just as indefinitely.
            if !matches!(task.status.state, TaskState::Failed | TaskState::Rejected) {
                continue;
            }

            let (replica, time) = failure_key(task);
            let crashes = self.replicas.entry(replica).or_insert(ReplicaCrashes {
                first_seen: now,
                times: BTreeSet::new(),
            });
            let is_new = crashes.times.insert(time);

            if is_new && crashes.times.len() >= REPEATED_CRASHES {
                self.crashed_task = Some(task.clone());
                self.is_overdue |= now.duration_since(crashes.first_seen) >= CRASH_TIMEOUT;
            }
        }
    }

    /// Returns the error for the service `name`, if a replica has kept crashing for too long.
    pub fn error(&self, name: &str) -> Option<CliError> {
        let task = self.crashed_task.as_ref().filter(|_| self.is_overdue)?;

        let mut message = format!(
            "the tasks of service {name} have kept failing for {} minutes: {}",
            CRASH_TIMEOUT.as_secs() / 60,
            task.status.plain_error()
        );
        if let Some(fix) = error::advice(&task.status.err) {
            message.push_str(&format!("; {fix}"));
        }

        // A rejected task never had a container, so it has no log.
        let advice = match task.status.state {
            TaskState::Rejected => "see the tasks with: peer service ps --no-trunc",
            _ => "see the logs with: peer service logs",
        };
        Some(CliError::new(message).hint(format!("{advice} {name}; to wait longer, set --timeout")))
    }
}

/// Identifies a failure by its replica and its time. The task's id changes when it is restarted.
pub fn failure_key(task: &Task) -> (String, String) {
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
    fn replica_is_overdue_only_at_new_crash_after_timeout() {
        let start = Instant::now();
        let mut history = CrashHistory::default();

        history.observe(&crash(1), start);
        history.observe(&crash(2), start);
        history.observe(&crash(2), start);
        assert!(history.crashed_task.is_none());

        history.observe(&crash(3), start);
        history.observe(&crash(3), start + CRASH_TIMEOUT);
        assert!(history.crashed_task.is_some());
        assert!(history.error("web").is_none());

        history.observe(&crash(4), start + CRASH_TIMEOUT);
        assert!(history.error("web").is_some());
    }
}

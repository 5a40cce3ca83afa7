//! Prints the last log lines of the tasks that have made a deploy fail.

use super::dependency::has_failed;
use super::{deployed_services, with_filter};
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::service::FrameDecoder;
use peer_api_types::{Task, TaskState, percent_encode};
use std::collections::BTreeSet;
use std::time::Duration;

/// The number of lines that are printed for each service.
const LINES: usize = 20;
/// The amount of a task's log after which reading stops.
const MAX_BYTES: usize = 64 * 1024;
/// How long the log of one task may delay the rollback.
const LOG_TIMEOUT: Duration = Duration::from_secs(5);

/// A task that has failed or has not become healthy.
struct Suspect {
    service: String,
    task: Task,
}

/// Returns the IDs of the stack's tasks that [`print`] must skip, because they precede the deploy.
pub async fn earlier_failures(stack: &str, client: &Client) -> BTreeSet<String> {
    let suspects = suspects(stack, client).await.unwrap_or_default();
    suspects
        .into_iter()
        .filter(|suspect| has_failed(&suspect.task))
        .map(|suspect| suspect.task.id)
        .collect()
}

/// Prints the log of one failing task of each service. Errors are ignored, because the command
/// already has one to report.
pub async fn print(
    stack: &str,
    earlier: &BTreeSet<String>,
    client: &Client,
    console: &mut Console,
) {
    let mut suspects = suspects(stack, client).await.unwrap_or_default();
    suspects.retain(|suspect| !earlier.contains(&suspect.task.id));

    // A task that has failed has logged more than its replacement, which is still starting.
    suspects.sort_by_key(|suspect| (has_failed(&suspect.task), suspect.task.updated_at.clone()));

    let mut printed = BTreeSet::new();
    for Suspect { service, task } in suspects.iter().rev() {
        if !printed.insert(service) {
            continue;
        }

        let Ok(Ok(log)) = tokio::time::timeout(LOG_TIMEOUT, read_log(task, client)).await else {
            continue;
        };
        if log.trim().is_empty() {
            continue;
        }

        console.note(&format!("Last log lines of {service}, task {}:", task.id));
        for line in log.lines() {
            console.note(&format!("  {line}"));
        }
    }
}

async fn suspects(stack: &str, client: &Client) -> Result<Vec<Suspect>, CliError> {
    let mut suspects = Vec::new();

    for (name, service) in deployed_services(stack, client).await? {
        let path = with_filter("/tasks", "service", &service.id);
        for task in client.get::<Vec<Task>>(&path).await? {
            if matches!(task.status.state, TaskState::Failed | TaskState::Starting) {
                suspects.push(Suspect {
                    service: name.clone(),
                    task,
                });
            }
        }
    }

    Ok(suspects)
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

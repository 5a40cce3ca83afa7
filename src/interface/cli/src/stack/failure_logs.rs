//! Prints the last log lines of the tasks that have made a deploy fail.

use super::dependency::has_failed;
use super::{deployed_services, with_filter};
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::progress::print_task_log;
use peer_api_types::{Task, TaskState};
use std::collections::BTreeSet;

/// A task that has failed or has not become healthy.
struct Suspect {
    service: String,
    task: Task,
    /// True if the task has failed, or has stopped an update although it runs.
    has_failed: bool,
}

/// Returns the IDs of the stack's tasks that [`print`] must skip, because they precede the deploy.
pub async fn earlier_failures(stack: &str, client: &Client) -> BTreeSet<String> {
    let suspects = suspects(stack, client).await.unwrap_or_default();
    suspects
        .into_iter()
        .filter(|suspect| suspect.has_failed)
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
    suspects.sort_by_key(|suspect| (suspect.has_failed, suspect.task.updated_at.clone()));

    let mut printed = BTreeSet::new();
    for Suspect { service, task, .. } in suspects.iter().rev() {
        if printed.insert(service) {
            print_task_log(service, task, client, console).await;
        }
    }
}

async fn suspects(stack: &str, client: &Client) -> Result<Vec<Suspect>, CliError> {
    let mut suspects = Vec::new();

    for (name, service) in deployed_services(stack, client).await? {
        let path = with_filter("/tasks", "service", &service.id);
        let status = service.update_status.as_ref();
        let culprit = status.and_then(|status| status.peer_failed_task_id.as_ref());

        for task in client.get::<Vec<Task>>(&path).await? {
            let is_culprit = culprit == Some(&task.id)
                && matches!(task.status.state, TaskState::Running | TaskState::Shutdown);
            if is_culprit || matches!(task.status.state, TaskState::Failed | TaskState::Starting) {
                suspects.push(Suspect {
                    has_failed: is_culprit || has_failed(&task),
                    service: name.clone(),
                    task,
                });
            }
        }
    }

    Ok(suspects)
}

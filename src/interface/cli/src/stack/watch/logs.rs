//! Prints the last log lines of the task that has made a release fail.

use crate::client::Client;
use crate::console::Console;
use crate::progress::print_task_log;
use crate::stack::with_filter;
use jiff::Timestamp;
use peer_api_types::{ReleaseFailure, Task, TaskState};

/// How much a task's log is likely to explain, from least to most.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Suspicion {
    /// It has not become healthy.
    Starting,
    /// It has failed, or has stopped an update although it runs.
    Failed,
}

/// Prints the log of one task of the failure's service. `since` is the time of the release. Errors
/// are ignored, because the command already has one to report.
pub async fn print_failure_log(
    failure: &ReleaseFailure,
    since: &str,
    client: &Client,
    console: &mut Console,
) {
    if failure.service.is_empty() {
        return;
    }

    let path = with_filter("/tasks", "service", &failure.service);
    let tasks: Vec<Task> = client.get(&path).await.unwrap_or_default();
    let since = since.parse::<Timestamp>().ok();

    let suspects = tasks.iter().filter_map(|task| {
        let updated = task.updated_at.parse::<Timestamp>().ok();
        // True if the release has recorded this task as the probable cause.
        let is_named = failure.task.as_ref() == Some(&task.id);

        let suspicion = match task.status.state {
            TaskState::Starting => Suspicion::Starting,
            TaskState::Failed if is_named || updated >= since => Suspicion::Failed,
            TaskState::Running | TaskState::Shutdown if is_named => Suspicion::Failed,
            _ => return None,
        };
        Some(((suspicion, updated), task))
    });

    if let Some((_, task)) = suspects.max_by(|(a, _), (b, _)| a.cmp(b)) {
        print_task_log(&failure.service, task, client, console).await;
    }
}

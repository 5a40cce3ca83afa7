//! Detects a rollback that would repeat the work of a job, or of a *one-shot* service: one whose
//! tasks run to completion and are not restarted.

use crate::client::{ApiError, Client, with_query};
use crate::list::encode_filters;
use peer_api_types::{RestartCondition, Service, Task, TaskState};

/// Returns true if a rollback to the previous revision can repeat its work, such as a migration.
pub async fn is_repeated_by_rollback(service: &Service, client: &Client) -> Result<bool, ApiError> {
    let Some(previous) = service.rollback_spec() else {
        return Ok(false);
    };

    // Only its schedule or an operator starts a scheduled job.
    if crate::jobs::is_scheduled(previous) {
        return Ok(false);
    }

    // As in Swarm, every change of a job starts a new run.
    if service.job_status.is_some() {
        return Ok(true);
    }

    let Some(template) = &previous.task_template else {
        return Ok(false);
    };
    let policy = template.restart_policy.as_ref();
    let is_one_shot = matches!(
        policy.and_then(|policy| policy.condition.as_ref()),
        Some(RestartCondition::None | RestartCondition::OnFailure)
    );
    if !is_one_shot || previous.task_template == service.spec.task_template {
        return Ok(false);
    }

    // A server has completed nothing, even if it has such a restart policy.
    if !previous.ports().is_empty() {
        return Ok(false);
    }

    let filters = encode_filters(&[("service", service.id.as_str())]).unwrap_or_default();
    let tasks: Vec<Task> = client
        .get(&with_query("/tasks", &[("filters", &filters)]))
        .await?;
    Ok(tasks.iter().any(|task| {
        task.status.state == TaskState::Complete
            && task.spec.container_spec == template.container_spec
    }))
}

/// Returns the warning for a rollback that an operator has requested nevertheless.
pub fn repeat_warning(service: &str) -> String {
    format!(
        "service {service} runs to completion, and this rollback runs its earlier revision again"
    )
}

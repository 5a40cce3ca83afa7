//! The wait of a deploy for a service's pre-start hook.

use crate::client::{ApiError, Client, service_path};
use crate::console::Console;
use crate::error::CliError;
use crate::jobs;
use crate::progress::{self, Milestone, Operation, WaitTarget};
use peer_api_types::{RunState, Service, UpdateState};

/// Returns the state of the step that the service waits for, or that has failed.
pub async fn hook_state(service: &str, client: &Client) -> Result<Option<RunState>, ApiError> {
    let list = jobs::fetch(service, client).await?;
    Ok(list.pre_start.map(|step| step.state))
}

/// Returns the command that prints the output of the service's hook, if that has failed.
pub async fn failed_step_logs_command(service: &str, client: &Client) -> Option<String> {
    let step = jobs::fetch(service, client).await.ok()?.pre_start?;
    if !jobs::has_ended(&step) || step.tasks.is_empty() {
        return None;
    }

    Some(format!(
        "peer service logs --run {} {}",
        step.number, step.job
    ))
}

/// Returns whether the hook of `target` has succeeded. Fails after its failure or the timeout.
pub async fn has_passed(
    target: &WaitTarget<'_>,
    client: &Client,
    console: &mut Console,
) -> Result<bool, CliError> {
    match poll(target, client).await {
        Some(true) => return Ok(true),
        Some(false) if !target.options.has_timed_out() => {
            if !target.options.quiet {
                console.note_once(&describe_wait(target, client).await);
            }
            return Ok(false);
        }
        _ => {}
    }

    // The ordinary wait explains a failure or a timeout, and outlasts a restart of the agent.
    progress::wait_all(std::slice::from_ref(target), client, console).await?;
    Ok(true)
}

/// Returns the progress line of a hook, with the reason if its step cannot start yet.
async fn describe_wait(target: &WaitTarget<'_>, client: &Client) -> String {
    let line = format!("{}: waiting for the pre-start hook", target.display_name);
    let list = jobs::fetch(target.id, client).await.unwrap_or_default();

    match list.pre_start {
        Some(step) if step.state == RunState::Pending && !step.message.is_empty() => {
            format!("{line} ({})", step.message)
        }
        _ => line,
    }
}

/// Returns whether the hook has succeeded, or `None` after any kind of failure.
async fn poll(target: &WaitTarget<'_>, client: &Client) -> Option<bool> {
    match hook_state(target.id, client).await.ok()? {
        Some(RunState::Pending | RunState::Running) => Some(false),
        Some(_) => None,
        None if target.operation == Operation::Unchanged => Some(true),
        None => has_started_new_task(target, client).await,
    }
}

/// Returns whether a task of the new revision has started, which proves that its hook has
/// succeeded. Returns `None` after any kind of failure.
async fn has_started_new_task(target: &WaitTarget<'_>, client: &Client) -> Option<bool> {
    let has_started = progress::has_reached(target, Milestone::Started, client)
        .await
        .ok()?;

    // In a rollback, the old tasks count as started. This check is last, so that it misses none.
    let service: Service = client.get(&service_path(target.id)).await.ok()?;
    if service.update_state().is_some_and(UpdateState::is_rollback) {
        return None;
    }

    Some(has_started)
}

//! Reads the cluster's verdict on the change that a command waits for.

use super::canary::CanaryProgress;
use super::{Operation, WaitTarget};
use crate::client::{ApiError, Client, service_path, with_query};
use crate::error::CliError;
use peer_api_types::{
    Revision, Service, ServiceProgress, UpdateState, VerdictState, VerdictStatus, percent_encode,
};

/// Returns the error for a `verdict` that is a failure, and that the cluster has reported earlier.
pub async fn explain_verdict(
    target: &WaitTarget<'_>,
    verdict: &VerdictStatus,
    client: &Client,
) -> Result<CliError, ApiError> {
    let mut poll = ServicePoll::read(target, None, client).await?;
    poll.verdict = verdict.clone();
    Ok(poll.error(target, client).await)
}

/// A service at one poll.
pub struct ServicePoll {
    pub service: Service,
    pub progress: ServiceProgress,
    /// The verdict on the awaited change.
    pub verdict: VerdictStatus,
}

impl ServicePoll {
    /// Reads the service and the verdict on `revision`. `None` stands for the latest revision.
    pub async fn read(
        target: &WaitTarget<'_>,
        revision: Option<u16>,
        client: &Client,
    ) -> Result<Self, ApiError> {
        let path = with_query(&service_path(target.id), &[("status", "true")]);
        let mut service: Service = client.get(&path).await?;
        let progress = service.peer_progress.take().unwrap_or_default();

        // `progress` describes only the latest revision. It is *observed* once the leader has
        // reacted to that revision.
        let mut verdict = match revision {
            Some(revision) if progress.is_observed && revision != progress.revision => {
                earlier_verdict(target, revision, client).await?
            }
            _ => progress.rollout.clone(),
        };

        // The failure of an earlier update does not concern a command that did not retry it.
        let is_earlier_failure = matches!(
            (target.operation, &verdict.state),
            (Operation::Unchanged, VerdictState::RolledBack)
                | (Operation::ScaleWhilePaused, VerdictState::Paused)
        );
        if is_earlier_failure {
            // This verdict covers only the tasks, and not the update.
            verdict = progress.tasks.clone();
        }

        Ok(Self {
            service,
            progress,
            verdict,
        })
    }

    /// Returns true if the service has a canary release at a step that only an operator can end.
    pub fn waits_for_promotion(&self) -> bool {
        self.progress.is_observed
            && crate::canary::active(&self.service).is_some_and(crate::canary::is_waiting)
    }

    /// Returns the error for a verdict that is a failure, with the command that recovers from it.
    pub async fn error(&self, target: &WaitTarget<'_>, client: &Client) -> CliError {
        let name = target.display_name;
        let mut cause = self.verdict.cause.as_str();

        let mut canary = CanaryProgress::default();
        canary.observe(&self.service);
        if self.verdict.state == VerdictState::RolledBack
            && let Some(error) = canary.failure(name, cause)
        {
            return error;
        }

        // With `has_swarm_wording`, the text is the docker CLI's: it has the word "paused", and the
        // cause repeats the update's state.
        let mut paused = "paused";

        // Otherwise the text omits that state, because it may be printed after a rollback, when the
        // update is no longer paused.
        if !target.options.has_swarm_wording {
            cause = without_state(cause);
            paused = "failed";
        }

        let see_tasks = format!("see task errors with: peer service ps --no-trunc {name}");

        let (message, hint) = match &self.verdict.state {
            VerdictState::Paused => {
                let command = recovery_command(target, &UpdateState::Paused, client).await;
                let command = command.unwrap_or_else(|| format!("peer service rollback {name}"));
                (
                    format!("service update {paused}: {cause}"),
                    format!("{see_tasks}; roll back with: {command}"),
                )
            }
            VerdictState::RollbackPaused => {
                let command = recovery_command(target, &UpdateState::RollbackPaused, client).await;
                let command = command.unwrap_or_default();
                (
                    format!("service rollback paused: {cause}"),
                    format!("{see_tasks}; try another revision with: {command}"),
                )
            }
            VerdictState::RolledBack => (format!("service update rolled back: {cause}"), see_tasks),
            VerdictState::Superseded => (
                format!("the change of service {name} was superseded by another update"),
                format!("see the revisions with: peer service history {name}"),
            ),
            VerdictState::Failed if self.service.job_status.is_some() => (
                format!("job failed: {cause}"),
                format!("{see_tasks}; run the job again with: peer service update --force {name}"),
            ),
            VerdictState::Failed => (
                format!("service {name} did not converge: {cause}"),
                format!("{see_tasks}; replace the tasks with: peer service update --force {name}"),
            ),
            state => (
                format!(
                    "cannot wait for service {name}: the agent reports the state {:?}",
                    state.as_str()
                ),
                "use the same version of peer as the agent, or add --detach".to_owned(),
            ),
        };

        CliError::new(message).hint(hint)
    }
}

/// Removes the state of the update from the start of a verdict's cause.
fn without_state(cause: &str) -> &str {
    let rest = ["update paused", "update rolled back", "rollback paused"]
        .into_iter()
        .find_map(|state| cause.strip_prefix(state));

    match rest.map(|rest| rest.trim_start_matches([':', ' '])) {
        None | Some("") => cause,
        Some(rest) if rest.starts_with('(') && rest.ends_with(')') => &rest[1..rest.len() - 1],
        Some(rest) => rest.strip_prefix("due to ").unwrap_or(rest),
    }
}

fn history_path(target: &WaitTarget<'_>) -> String {
    format!("/peer/services/{}/history", percent_encode(target.id))
}

/// Returns the verdict on a revision that is not the service's latest one.
async fn earlier_verdict(
    target: &WaitTarget<'_>,
    number: u16,
    client: &Client,
) -> Result<VerdictStatus, ApiError> {
    let history: Vec<Revision> = client.get(&history_path(target)).await?;
    if let Some(revision) = history.iter().find(|revision| revision.number == number) {
        return Ok(revision.verdict.clone());
    }

    // Either later revisions have displaced this one, or the node has not received it yet.
    let state = if history.iter().any(|revision| revision.number > number) {
        VerdictState::Superseded
    } else {
        VerdictState::InProgress
    };
    Ok(VerdictStatus {
        state,
        cause: String::new(),
    })
}

/// Returns the command that recovers from a failing rollout: a rollback to the revision that is
/// still serving, if known. A rollback without `--to` could select a revision that also fails.
pub async fn recovery_command(
    target: &WaitTarget<'_>,
    state: &UpdateState,
    client: &Client,
) -> Option<String> {
    let name = target.display_name;

    // Ignore errors: without the history, the hint is only less specific.
    let history: Vec<Revision> = client.get(&history_path(target)).await.unwrap_or_default();
    // `fallback` marks the revision that is still serving.
    match history.iter().find(|revision| revision.fallback) {
        Some(revision) => Some(format!(
            "peer service rollback --to {} {name}",
            revision.number
        )),
        None if state.is_rollback() => Some(format!(
            "peer service rollback --to N {name} (find N with: peer service history {name})"
        )),
        None => None,
    }
}

//! The errors of a release that has not succeeded.
//!
//! An *undo* is a release that rolls back the last change.

use super::logs::print_failure_log;
use super::{ReleaseWatcher, describe_change};
use crate::client::POLL_INTERVAL;
use crate::console::Console;
use crate::error::{CliError, combine_errors};
use crate::progress::{self, Operation, ServiceGroup, WaitTarget};
use crate::tasks::error::advice;
use peer_api_types::{ChangeAction, ReleaseFailure, ReleaseState, ReleaseStatus, ServiceStep};

/// The line before the rollback of a release.
pub const REVERTING: &str = "The deploy has failed. Reverting its updates.";

impl ReleaseWatcher<'_> {
    /// Adds an error for each new failure. This happens at once, because the rollback can remove
    /// the failed tasks and their logs.
    pub(super) async fn explain_failures(
        &mut self,
        group: &ServiceGroup<'_>,
        console: &mut Console,
    ) {
        let state = self.status.summary.state.clone();

        // `errors` has one entry for each failure that was already explained.
        while let Some(failure) = self.status.failures.get(self.errors.len()) {
            let mut error = self.explain(failure).await;

            // A failure without a verdict, such as a timeout, lacks the counts of the tasks, so add
            // the last displayed progress. That does not explain an `Overridden` release, which
            // stopped because another command changed one of its services.
            let is_unexplained = failure.verdict.is_none() && state != ReleaseState::Overridden;
            if is_unexplained && let Some(progress) = group.progress_of(&failure.service) {
                let message = format!("{error} (last progress: {progress})");
                error = error.with_message(message);
            }

            // `hook_run` is set if the failure is that of a hook, whose output then explains it.
            if let (Some(_), Some(task)) = (failure.hook_run, &failure.task) {
                let output = progress::hook_output(task, self.client).await;
                let message = format!("{error}{output}");
                error = error.with_message(message);
            } else if self.options.shows_details && state != ReleaseState::Overridden {
                let since = &self.status.summary.submitted;
                print_failure_log(failure, since, self.client, console).await;
            }
            self.errors.push(error);
        }

        if matches!(state, ReleaseState::RollingBack | ReleaseState::RolledBack) {
            self.note(REVERTING.to_owned(), console);
        }
    }

    /// Returns the error for one failure. A verdict has the same words as for a single service.
    async fn explain(&self, failure: &ReleaseFailure) -> CliError {
        let name = &failure.service;
        let target = WaitTarget {
            id: name,
            display_name: name,
            revision: None,
            operation: Operation::Deploy,
            options: self.options.for_services(),
            poll_interval: POLL_INTERVAL,
        };

        if let Some(verdict) = &failure.verdict
            && let Ok(error) = progress::explain_verdict(&target, verdict, self.client).await
        {
            return match failure.hook_run {
                Some(_) => error.about(name).hint(&failure.hint),
                None => error.about(name),
            };
        }

        let error = match advice(&failure.message) {
            Some(fix) => CliError::new(format!("{}; {fix}", failure.message)),
            None => CliError::new(&failure.message),
        };
        if failure.hint.is_empty() {
            return error;
        }
        error.hint(&failure.hint)
    }

    /// Returns the result of the release, which has ended.
    pub fn conclude(&self, console: &mut Console) -> Result<(), CliError> {
        let status = &self.status;
        let state = &status.summary.state;
        if state.is_success() {
            return Ok(());
        }
        report_unfinished(status, console);

        let stack = &self.stack;
        let release = format!("release {} of stack {stack}", status.summary.number);
        let mut errors = Vec::new();
        for (error, failure) in self.errors.iter().zip(&status.failures) {
            // A failure without a service is the cancellation or the replacement itself.
            let was_stopped = matches!(state, ReleaseState::Cancelled | ReleaseState::Replaced);
            errors.push(if was_stopped && failure.service.is_empty() {
                CliError::new(format!("{release} did not complete: {error}"))
                    .hint(format!("see the releases with: peer stack history {stack}"))
            } else {
                error.clone()
            });
        }

        let has_tried_rollback = match state {
            ReleaseState::Failed | ReleaseState::RolledBack => self.options.rolls_back,
            // A cancelled release reverts its updates, but a cancelled undo only stops.
            _ => *state == ReleaseState::Cancelled && !self.is_undo(),
        };
        if has_tried_rollback {
            errors.extend(pruned_error(status));
        }

        let unexplained = || CliError::new(format!("{release} has ended as {state}"));
        let error = combine_errors(errors).err().unwrap_or_else(unexplained);

        let mut parts = describe_rollback(status);
        if !has_tried_rollback || parts.is_empty() {
            return Err(error);
        }
        parts.push(format!("see what failed with: {}", self.details_command()));
        Err(error.hint(parts.join("; ")))
    }

    /// Returns the command that shows why the release has failed. The tasks of a stack do not
    /// include those of its hooks.
    fn details_command(&self) -> String {
        let mut failures = self.status.failures.iter();
        let hook = failures.find_map(|failure| Some((failure.hook_run?, &failure.service)));

        match hook {
            Some((run, service)) => format!("peer service logs --run {run} {service}.pre-start"),
            None => format!("peer stack ps --no-trunc {}", self.stack),
        }
    }
}

/// Prints what a release leaves behind, unless it has written all of its services.
fn report_unfinished(status: &ReleaseStatus, console: &mut Console) {
    let mut services = status.services.iter();
    let is_complete = services.all(|service| service.step != ServiceStep::Pending);
    if is_complete && !status.services.is_empty() {
        return;
    }

    if status.changes.is_empty() {
        console.note("Nothing was changed.");
        return;
    }

    console.note("The release stopped midway. These changes took effect:");
    for change in &status.changes {
        console.note(&format!("  {}", describe_change(change)));
    }
}

/// Returns the error for the services that a release has removed before its rollback.
fn pruned_error(status: &ReleaseStatus) -> Option<CliError> {
    let changes = status.changes.iter();
    let removals = changes.filter(|change| change.action == ChangeAction::Remove);
    let names = Vec::from_iter(removals.map(|change| change.name.as_str()));
    if names.is_empty() {
        return None;
    }

    Some(CliError::new(format!(
        "the deploy has removed {}: to return to the earlier services, run `peer stack rollback`",
        names.join(", ")
    )))
}

/// Returns a clause for the services that a release has rolled back, and one for those that keep
/// its change. A clause without a service is omitted.
pub fn describe_rollback(status: &ReleaseStatus) -> Vec<String> {
    let mut reverted = Vec::new();
    let mut kept = Vec::new();

    for service in &status.services {
        let name = &service.name;
        match service.step {
            ServiceStep::RolledBack => reverted.push(name.clone()),
            ServiceStep::Created => kept.push(format!("{name} (new)")),
            ServiceStep::Skipped => kept.push(format!("{name} ({})", service.detail)),
            ServiceStep::Updated => kept.push(name.clone()),
            ServiceStep::Pending | ServiceStep::Unchanged | ServiceStep::Other(_) => {}
        }
    }

    let mut parts = Vec::new();
    for (label, names) in [("rolled back", reverted), ("not rolled back", kept)] {
        if !names.is_empty() {
            parts.push(format!("{label}: {}", names.join(", ")));
        }
    }
    parts
}

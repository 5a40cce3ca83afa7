//! The progress lines and the result of a canary release.

use super::display::{CANARY_LINE, ProgressDisplay};
use crate::canary;
use crate::console::Console;
use crate::error::CliError;
use peer_api_types::{CanaryStatus, Service, TaskSpec, UpdateState};
use std::time::{Duration, Instant};

/// The time between two lines with traffic counts, if the output is not a terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The canary release of the rollout that a command waits for.
#[derive(Default)]
pub struct CanaryProgress {
    /// The release at the last poll, if the rollout has one.
    status: Option<CanaryStatus>,
    /// The change id and the task template of the first release that was seen, until a promotion.
    candidate: Option<(String, Option<TaskSpec>)>,
    /// When the traffic counts were last displayed.
    counts_shown_at: Option<Instant>,
}

impl CanaryProgress {
    /// Reads the release from `service`. It ignores the release of an earlier rollout.
    pub fn observe(&mut self, service: &Service) {
        let is_updating = service.update_state() == Some(&UpdateState::Updating);
        self.status = canary::of_latest_rollout(service)
            .filter(|status| is_updating || !canary::is_active(status))
            .cloned();
        if self.is_promoted() {
            self.candidate = None;
        } else if let Some(change) = self
            .active()
            .filter(|_| self.candidate.is_none())
            .map(|status| status.change.clone())
        {
            self.candidate = Some((change, service.spec.task_template.clone()));
        }
    }

    /// Returns true if another update has replaced the tasks of the observed release. An update that
    /// changes only the policy still delivers them.
    pub fn is_superseded(&self, service: &Service) -> bool {
        let Some((change, template)) = &self.candidate else {
            return false;
        };
        let continues = canary::active(service).is_some_and(|status| status.change == *change);
        !continues
            && service.spec.task_template != *template
            && !service.update_state().is_some_and(UpdateState::is_rollback)
    }

    /// Returns true if the rollout has a canary release.
    pub fn exists(&self) -> bool {
        self.status.is_some()
    }

    /// Returns the release if it is in progress.
    pub fn active(&self) -> Option<&CanaryStatus> {
        self.status
            .as_ref()
            .filter(|status| canary::is_active(status))
    }

    /// Returns true if the release has passed all of its steps.
    pub fn is_promoted(&self) -> bool {
        self.status
            .as_ref()
            .is_some_and(|status| status.state == "promoted")
    }

    /// Updates the lines of `display`. Without a terminal, each change prints a line, so the counts
    /// change rarely and there is no countdown.
    pub fn update_display(&mut self, display: &mut ProgressDisplay, console: &Console) {
        let Some(status) = &self.status else { return };
        display.set("canary steps", &canary::steps(status), None);
        display.set(
            CANARY_LINE,
            &canary::state(status, console.is_terminal.then(|| console.now())),
            None,
        );
        let is_final = !canary::is_active(status) || canary::is_waiting(status);
        let is_due = console.is_terminal
            || is_final
            || self
                .counts_shown_at
                .is_none_or(|at| at.elapsed() >= LOG_INTERVAL);
        if is_due && status.stable.total + status.canary.total > 0 {
            self.counts_shown_at = Some(Instant::now());
            display.set("stable revision", &canary::traffic(&status.stable), None);
            display.set("new revision", &canary::traffic(&status.canary), None);
        }
    }

    /// Prints the result after a successful wait. It is not part of the display, because a terminal
    /// would cut its lines off.
    pub fn print_result(&self, service: &str, console: &mut Console) {
        let Some(status) = &self.status else { return };
        let (release, verdict) = (
            format!("the canary release of {service}"),
            canary::verdict(status),
        );
        match (self.is_promoted(), status.verdict.as_str()) {
            (true, "acceptable") => console.note(&format!("{release} passed: {verdict}")),
            (true, "inconclusive") => console.warn(&format!(
                "{release} was promoted without a verdict: {verdict}"
            )),
            _ => console.note(&format!("canary analysis of {service}: {verdict}")),
        }
        if canary::is_waiting(status) {
            console.note(&format!(
                "The canary release of {service} waits at {}% of the traffic.",
                status.percent
            ));
            console.note(&format!("  continue with:  peer service promote {service}"));
            console.note(&format!("  roll back with: peer service abort {service}"));
        }
    }

    /// Returns the error for a release that was aborted or rolled back. `reason` is the rollout's
    /// message, which names a failed task.
    pub fn failure(&self, service: &str, reason: &str) -> Option<CliError> {
        let status = self.status.as_ref()?;
        let history =
            format!("see the revisions and their verdicts with: peer service history {service}");
        let (outcome, hint) = match status.state.as_str() {
            "aborted" => ("aborted by an operator".to_owned(), history),
            "rolled_back" if canary::is_worse(status) => {
                (format!("rolled back: {}", canary::verdict(status)), history)
            }
            "rolled_back" => (
                format!(
                    "rolled back: {}",
                    reason.trim_start_matches("update rolled back: ")
                ),
                format!("see task errors with: peer service ps --no-trunc {service}"),
            ),
            _ => return None,
        };
        Some(CliError::new(format!("the canary release of {service} was {outcome}")).hint(hint))
    }
}

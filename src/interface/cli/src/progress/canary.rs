//! The progress lines and the result of a [canary release](crate::canary).

use super::display::{CANARY_LINE, ProgressDisplay};
use crate::canary;
use crate::console::Console;
use crate::error::CliError;
use peer_api_types::{CanaryStatus, Service, UpdateState};
use std::time::{Duration, Instant};

/// The time between two lines with traffic counts, if the output is not a terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The canary release of the rollout that a command waits for.
#[derive(Default)]
pub struct CanaryProgress {
    /// The release at the last poll, if the rollout has one.
    status: Option<CanaryStatus>,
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
    pub fn update_display(
        &mut self,
        service: &str,
        display: &mut ProgressDisplay,
        console: &Console,
    ) {
        let Some(status) = &self.status else { return };

        let countdown_from = if console.is_terminal {
            Some(console.now())
        } else {
            None
        };
        display.set("canary steps", &canary::steps(status));

        let mut state = canary::state(status, countdown_from);
        // A step is *held* if its time is over, but it has had too little traffic to end.
        if canary::is_held(status) {
            state += &format!("; to continue now: peer service promote {service}");
        }
        display.set(CANARY_LINE, &state);

        if status.stable.total + status.canary.total == 0 {
            return;
        }

        // The release has ended or waits for an operator, so these may be the last counts shown.
        let is_final = !canary::is_active(status) || canary::is_waiting(status);
        let was_shown_recently = self
            .counts_shown_at
            .is_some_and(|at| at.elapsed() < LOG_INTERVAL);
        if console.is_terminal || is_final || !was_shown_recently {
            self.counts_shown_at = Some(Instant::now());
            display.set("stable revision", &canary::traffic(&status.stable));
            display.set("new revision", &canary::traffic(&status.canary));
        }
    }

    /// Prints the result after a successful wait. It is not part of the display, because a terminal
    /// would cut its lines off.
    pub fn print_result(&self, service: &str, console: &mut Console) {
        let Some(status) = &self.status else { return };

        let release = format!("the canary release of {service}");
        let verdict = canary::verdict(status);
        let receives_traffic = status.steps.iter().any(|step| step.percent > 0);
        match (self.is_promoted(), status.verdict.as_str()) {
            // A blue-green release has 0% in every step. It has no traffic to analyze, so the
            // missing verdict is no reason for a warning.
            _ if !receives_traffic => console.note(&format!(
                "{release} is not analyzed, because it receives no share of the traffic"
            )),
            (true, "not_analyzed") => {
                console.warn(&format!("{release} was promoted, but {verdict}"))
            }
            (true, "acceptable") => console.note(&format!("{release} passed: {verdict}")),
            (true, "inconclusive") => console.warn(&format!(
                "{release} was promoted without a verdict: {verdict}"
            )),
            // The step has only just begun.
            (false, "inconclusive") if status.stable.total + status.canary.total == 0 => {
                console.note(&format!("{release} has not measured any traffic yet"))
            }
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
    /// message, which names a failed task. Returns `None` if there is no such release.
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

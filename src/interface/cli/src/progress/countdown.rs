//! The displayed countdown of the monitor period, during which new tasks must keep running.
//!
//! The countdown is an estimate, and never ends a wait: the leader measures the period itself.

use super::ProgressDisplay;
use super::counts::TaskCounts;
use super::display::VERIFY_LINE;
use peer_api_types::{Service, UpdateState};
use peer_model::spec::DEFAULT_MONITOR;
use std::time::{Duration, Instant};

/// How long after the countdown the display mentions that the leader has not reported a result yet.
const VERDICT_SLACK: Duration = Duration::from_secs(1);

/// The countdown of one service. It starts when the last task starts running.
#[derive(Default)]
pub(super) struct Countdown {
    /// When the countdown ends. `None` unless all desired tasks are running.
    end: Option<Instant>,
}

impl Countdown {
    /// Stops the countdown because a task is not running. If it had started, displays the reason.
    pub(super) fn interrupt(&mut self, counts: &TaskCounts<'_>, display: &mut ProgressDisplay) {
        if self.end.is_none() {
            return;
        }
        self.end = None;

        // The count also drops when more tasks are replaced or a node is lost. Those are not task
        // failures.
        let status = if counts.has_repeated_success() {
            "A task has exited with 0 and restarts; to run it once, set restart: \"no\""
        } else if counts.has_failure() {
            "Detected task failure"
        } else {
            "Waiting for the rest of the tasks"
        };
        display.set(VERIFY_LINE, status);
    }

    /// Displays the remaining time. A countdown that has not started yet starts at `period`.
    pub(super) fn advance(&mut self, period: Duration, display: &mut ProgressDisplay) {
        let now = Instant::now();
        let end = *self.end.get_or_insert(now + period);

        if now < end {
            let seconds = end.duration_since(now).as_nanos().div_ceil(1_000_000_000);
            let text = format!("Waiting {seconds} seconds to verify that tasks are stable...");
            display.set(VERIFY_LINE, &text);
        } else if now.duration_since(end) >= VERDICT_SLACK {
            let text = "Waiting for old tasks to stop, and for the leader's verdict...";
            display.set(VERIFY_LINE, text);
        }
    }
}

/// Returns the monitor period of the service's update, or of its rollback.
pub(super) fn monitor_period(service: &Service) -> Duration {
    let config = if service.update_state().is_some_and(UpdateState::is_rollback) {
        &service.spec.rollback_config
    } else {
        &service.spec.update_config
    };
    config
        .as_ref()
        .and_then(|config| config.monitor)
        .map_or(DEFAULT_MONITOR, Duration::from_nanos)
}

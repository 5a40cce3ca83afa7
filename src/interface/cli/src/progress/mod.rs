//! Waits for a service to converge and displays the progress, like the docker CLI.
//!
//! The cluster decides how the wait ends. Its verdict on the change is, for example, in progress,
//! converged or rolled back (see [`verdict`]). The task counts and the countdown of the monitor
//! period are only displayed. The wait succeeds early if a canary release reaches a step that only
//! an operator can end.
//!
//! The CLI polls the current state instead of subscribing to events, so an agent restart only costs
//! a few polls. Keep the progress lines within 80 columns, because the terminal cuts off longer
//! lines.
//!
//! This file has the options of a wait. `watcher` runs the wait for one service, and `group` displays
//! the services of a release.

mod canary;
mod countdown;
mod counts;
mod crashes;
mod display;
mod group;
mod hints;
mod hook;
mod problems;
mod verdict;
mod watcher;

pub use crashes::{CrashPolicy, print_task_log};
pub use display::ProgressDisplay;
pub use group::ServiceGroup;
pub use hook::hook_output;
pub use verdict::explain_verdict;

use super::client::Client;
use super::console::Console;
use super::error::CliError;
use peer_model::units::Nanos;
use std::time::{Duration, Instant};
use watcher::ServiceWatcher;

/// A service to wait for, and how to wait for it.
#[derive(Clone, Copy)]
pub struct WaitTarget<'a> {
    /// The service's id.
    pub id: &'a str,
    /// The name or id that the user gave, for use in messages.
    pub display_name: &'a str,
    /// The revision that the command selected: `peer_revision` in the response to its write. With
    /// `None`, the wait is for the revision that is the latest at the first poll.
    pub revision: Option<u16>,
    /// The operation that the command started.
    pub operation: Operation,
    /// The timeout and output options.
    pub options: WaitOptions,
    /// Time between two polls.
    pub poll_interval: Duration,
}

/// Timeout and output options of a wait.
#[derive(Debug, Clone, Copy)]
pub struct WaitOptions {
    /// Suppresses the progress output.
    pub quiet: bool,
    /// What the wait does about tasks that keep crashing. Only a [`ServiceGroup`] prints their log.
    pub crash_policy: CrashPolicy,
    /// Words a failed update as the docker CLI does. That text repeats the update's state.
    pub has_swarm_wording: bool,
    /// The wait fails at this time. `None` means no timeout.
    deadline: Option<Instant>,
}

impl WaitOptions {
    /// Creates the options. The timeout starts now.
    pub fn new(quiet: bool, timeout: Option<Nanos>) -> Self {
        Self {
            quiet,
            crash_policy: CrashPolicy::Ignore,
            has_swarm_wording: true,
            deadline: timeout
                .and_then(|Nanos(nanos)| Instant::now().checked_add(Duration::from_nanos(nanos))),
        }
    }

    /// Returns true if the timeout has expired.
    pub fn has_timed_out(&self) -> bool {
        self.is_overdue_by(Duration::ZERO)
    }

    /// Returns true if the timeout has expired at least `extension` ago.
    fn is_overdue_by(&self, extension: Duration) -> bool {
        self.deadline
            .and_then(|deadline| Instant::now().checked_duration_since(deadline))
            .is_some_and(|overdue| overdue >= extension)
    }
}

/// The operation whose result is awaited. It determines whether a rollback counts as a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    /// The service was created or updated. A rollback is a failure.
    Deploy,
    /// The replica count was changed. Unlike `Deploy`, it does not wait for a canary release to
    /// end.
    Scale,
    /// The replica count was changed, and an update stays paused. The wait is only for the tasks.
    ScaleWhilePaused,
    /// The user aborted a canary release, so the wait is for its rollback.
    Abort,
    /// The user requested a rollback, so a rollback is not a failure.
    Rollback,
    /// Like `Rollback`, but the command reverts its own failed deploy.
    Revert,
    /// The service already had the desired spec. A rollback of an earlier update is not a failure.
    Unchanged,
}

impl Operation {
    fn is_rollback(self) -> bool {
        matches!(self, Self::Rollback | Self::Revert)
    }
}

/// Waits until the service has converged.
///
/// Fails if the cluster reports that the change has failed or was superseded. Also fails if the
/// service is removed, the agent stays unreachable, the timeout expires or the user presses Ctrl-C.
/// The cluster then continues the operation.
pub async fn wait(
    target: &WaitTarget<'_>,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let mut watcher =
        ServiceWatcher::new(target, ProgressDisplay::new(target.options.quiet), client);
    tokio::select! {
            result = watcher.run(console) => return result,
            _ = tokio::signal::ctrl_c() => {}
    }

    console.line("Operation continuing in background.")?;
    console.line(&format!(
        "Use `peer service ps {}` to check progress.",
        target.display_name
    ))?;
    Err(CliError::interrupted())
}

#[cfg(test)]
mod tests;

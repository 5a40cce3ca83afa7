//! The wait for one service.
//!
//! [`ServiceWatcher::step`] is one round: it reads the cluster's verdict, updates the display, and
//! checks the time limits.
//!
//! `target.operation` is what the command did. It determines which verdicts are a success.

use super::canary::CanaryProgress;
use super::countdown::{Countdown, monitor_period};
use super::counts::{MAX_ERROR_CHARS, RolloutState, TaskCounts, awaited_node};
use super::crashes::CrashHistory;
use super::display::{OVERALL_LINE, ROLLBACK_LINE, VERIFY_LINE};
use super::hints::{FIX_LINE, HINT_LINE, RECOVERY_LINE, interrupt_hint, show_advice};
use super::hook::{HookProgress, with_hook_output};
use super::problems::TaskProblems;
use super::verdict::{ServicePoll, recovery_command};
use super::{CrashPolicy, Operation, ProgressDisplay, WaitTarget};
use crate::client::{ApiError, Client, UNREACHABLE_TIMEOUT, with_query};
use crate::console::Console;
use crate::error::CliError;
use crate::jobs;
use crate::list::encode_filters;
use crate::ports::blocked_port_warnings;
use crate::tasks::error;
use jiff::Timestamp;
use peer_api_types::{
    CanaryStatus, Node, Service, ServiceProgress, Task, TaskState, UpdateState, VerdictState,
};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// A rollback that has not converged after this many polls (about 30 s) counts as stalled, even if
/// no task reports an error.
pub(super) const STALLED_ROLLBACK_POLLS: usize = 200;

/// The state of the wait for one service.
pub(super) struct ServiceWatcher<'a> {
    pub(super) target: WaitTarget<'a>,
    pub(super) client: &'a Client,
    display: ProgressDisplay,
    /// The number of the awaited revision, once it is known.
    pub(super) revision: Option<u16>,
    countdown: Countdown,
    /// The number of polls that have counted the tasks.
    poll_count: usize,
    /// True once the service appears unable to converge by itself. The hints have then been
    /// displayed.
    pub(super) stalled: bool,
    pub(super) problems: TaskProblems,
    /// When the last poll succeeded.
    last_response: Instant,
    /// The warnings of the last poll, which are printed if the service converges.
    warnings: Vec<String>,
    pub(super) canary: CanaryProgress,
    hook: HookProgress,
    pub(super) crashes: CrashHistory,
    /// For a scheduled job, the sentence about its next run.
    pub(super) next_run: Option<String>,
}

impl<'a> ServiceWatcher<'a> {
    pub(super) fn new(
        target: &WaitTarget<'a>,
        display: ProgressDisplay,
        client: &'a Client,
    ) -> Self {
        Self {
            target: *target,
            client,
            display,
            revision: target.revision,
            countdown: Countdown::default(),
            poll_count: 0,
            stalled: false,
            problems: TaskProblems::default(),
            last_response: Instant::now(),
            warnings: Vec::new(),
            canary: CanaryProgress::default(),
            hook: HookProgress::default(),
            crashes: CrashHistory::default(),
            next_run: None,
        }
    }

    /// Polls until the wait has a result.
    pub(super) async fn run(&mut self, console: &mut Console) -> Result<(), CliError> {
        loop {
            if let Some(outcome) = self.step(console).await {
                outcome?;
                self.print_closing_lines(console);
                return Ok(());
            }
            tokio::time::sleep(self.target.poll_interval).await;
        }
    }

    /// Polls once. Returns the result of the wait, or `None` if the wait continues.
    pub(super) async fn step(&mut self, console: &mut Console) -> Option<Result<(), CliError>> {
        match self.poll_once(console).await {
            Ok(PollOutcome::Converged) => return Some(self.finish(console)),
            Ok(PollOutcome::CanaryContinues) => return Some(Ok(())),
            Ok(PollOutcome::Continue) => self.last_response = Instant::now(),
            // Poll again. `last_response` stays, which limits the wait for the agent.
            Err(PollError::Api(error)) if self.may_wait_for_restart(&error) => {}
            Err(PollError::Api(error)) => return Some(Err(self.explain_api_error(error))),
            Err(PollError::Fatal(error)) => return Some(Err(error)),
        }

        // A pre-start hook has its own timeout, so its time does not count.
        if self.target.options.is_overdue_by(self.hook.elapsed()) {
            return Some(Err(self.timeout_error()));
        }
        None
    }

    /// Reads the verdict, and displays either the service's canary release or its tasks.
    async fn poll_once(&mut self, console: &mut Console) -> Result<PollOutcome, PollError> {
        let poll = ServicePoll::read(&self.target, self.revision, self.client).await?;
        // The first poll fixes the awaited revision, so that a later update cannot replace it.
        self.revision.get_or_insert(poll.progress.revision);

        // The service's tasks belong to the other update.
        if poll.verdict.state == VerdictState::Superseded {
            return Err(poll.error(&self.target, self.client).await.into());
        }

        self.hook
            .observe(&poll, &mut self.display, self.client)
            .await?;
        self.canary.observe(&poll.service);
        self.canary
            .update_display(self.target.display_name, &mut self.display, console);
        self.show_rollback(&poll);
        self.check_abort_in_time()?;

        match self.canary.active().cloned() {
            Some(release) => self.show_canary_tasks(&poll.service, &release).await?,
            // The tasks of a scheduled job belong to its runs, and not to this change.
            None if jobs::is_scheduled(&poll.service.spec) => {
                let list = jobs::fetch(self.target.id, self.client).await?;
                self.next_run = Some(jobs::describe_next(&poll.service, &list));
            }
            None => self.show_tasks(&poll, console.now()).await?,
        }
        if self.problems.task_error.is_some() {
            self.problems
                .last_task_error
                .clone_from(&self.problems.task_error);
        }
        self.display.draw(console)?;

        match poll.verdict.state {
            VerdictState::Converged => Ok(PollOutcome::Converged),
            VerdictState::InProgress if self.may_leave_canary(&poll) => {
                Ok(PollOutcome::CanaryContinues)
            }
            VerdictState::InProgress => Ok(PollOutcome::Continue),
            // The rollback is the goal of an abort. For any other operation it is a failure.
            VerdictState::RolledBack if self.target.operation == Operation::Abort => {
                Ok(PollOutcome::Converged)
            }
            _ => Err(self.failure(&poll).await.into()),
        }
    }

    /// Returns true if `error` may come from a restart of the agent, and the agent has not been
    /// unreachable for too long.
    fn may_wait_for_restart(&self, error: &ApiError) -> bool {
        error.may_be_restart() && self.last_response.elapsed() < UNREACHABLE_TIMEOUT
    }

    fn explain_api_error(&self, error: ApiError) -> CliError {
        let name = self.target.display_name;
        match error {
            _ if error.may_be_restart() => CliError::from(error).hint(format!(
                "the operation continues in the background; check progress with: \
                 peer service ps {name}"
            )),
            _ if error.is_not_found() => {
                CliError::new(format!("service {name} was removed before it converged"))
            }
            _ => error.into(),
        }
    }

    /// Returns true if the wait may end although a canary release is still in progress. A scale
    /// needs only its tasks. A deploy ends at a step that only an operator can end. A rollback must
    /// wait until the release is over.
    fn may_leave_canary(&self, poll: &ServicePoll) -> bool {
        if self.canary.active().is_none() {
            return false;
        }

        match self.target.operation {
            Operation::Scale | Operation::ScaleWhilePaused => {
                poll.progress.tasks.state == VerdictState::Converged
            }
            Operation::Abort | Operation::Rollback | Operation::Revert => false,
            Operation::Deploy | Operation::Unchanged => poll.waits_for_promotion(),
        }
    }

    /// Returns the error for a verdict that is a failure.
    async fn failure(&self, poll: &ServicePoll) -> CliError {
        let error = poll.error(&self.target, self.client).await;
        with_hook_output(error, poll, self.client).await
    }

    /// Fails if this command aborts a canary release that was promoted first.
    fn check_abort_in_time(&self) -> Result<(), CliError> {
        if self.target.operation == Operation::Abort && self.canary.is_promoted() {
            let name = self.target.display_name;
            let message =
                format!("the canary release of {name} passed its last step before the abort");
            let hint = format!("roll back with: peer service rollback {name}");
            return Err(CliError::new(message).hint(hint));
        }

        Ok(())
    }

    /// Lists the service's tasks that match the filter `key=value`.
    async fn tasks(&self, key: &str, value: &str) -> Result<Vec<Task>, ApiError> {
        let filters =
            encode_filters(&[(key, value), ("service", self.target.id)]).unwrap_or_default();
        self.client
            .get(&with_query("/tasks", &[("filters", &filters)]))
            .await
    }

    /// Counts and displays the tasks that have the current spec.
    async fn show_tasks(&mut self, poll: &ServicePoll, time: Timestamp) -> Result<(), ApiError> {
        let ServicePoll {
            service, progress, ..
        } = poll;

        // Until the leader has checked whether the running tasks may stay on their nodes, they would
        // wrongly count as done.
        if self.target.operation.is_rollback() && !progress.is_observed {
            self.display
                .set(OVERALL_LINE, "waiting for the rollback to begin");
            return Ok(());
        }

        // A paused update fills new slots with the previous revision.
        let tasks = if self.target.operation == Operation::ScaleWhilePaused {
            self.tasks("desired-state", "running").await?
        } else {
            self.tasks("_up-to-date", "true").await?
        };
        let nodes: Vec<Node> = self.client.get("/nodes").await?;
        let counts = TaskCounts::new(service, progress, &tasks, &nodes);

        if self.target.options.crash_policy != CrashPolicy::Ignore {
            self.crashes.observe(&tasks);
        }

        self.poll_count += 1;
        self.show_progress(service, &counts).await;
        let node = awaited_node(service, &tasks, &nodes);
        self.problems.show_awaited_node(node, &mut self.display);
        if poll.verdict.state == VerdictState::InProgress && !counts.is_job() {
            self.show_countdown(&counts, monitor_period(service), time);
        }

        self.warnings = service_warnings(self.target.display_name, service, progress, &nodes);
        Ok(())
    }

    /// Updates the lines of the tasks. Adds hints if the service appears unable to converge.
    async fn show_progress(&mut self, service: &Service, counts: &TaskCounts<'_>) {
        let state = service.update_state().cloned().unwrap_or_default();
        let rolling_back = state.is_rollback();
        let in_progress = state.is_in_progress() && !counts.is_job();
        let serving = service
            .service_status
            .filter(|_| in_progress)
            .map(|status| status.running_tasks);
        counts.update_display(
            &mut self.display,
            RolloutState {
                rolling_back,
                serving,
            },
        );

        self.problems.task_error = counts.first_task_error();
        self.problems.volume_advice = counts.volume_advice().map(str::to_owned);

        if let Some(error) = counts.full_task_error() {
            error.clone_into(&mut self.problems.full_task_error);
        }
        if let Some(advice) = error::advice(&self.problems.full_task_error) {
            self.display.set(FIX_LINE, advice);
        }

        let is_stalled = counts.has_task_error() || self.is_rollback_stalled(counts);
        if is_stalled && !self.stalled {
            self.stalled = true;
            self.display
                .set(HINT_LINE, &interrupt_hint(self.target.display_name));

            // A rollback would wait for the same volume.
            let can_roll_back = in_progress && self.problems.volume_advice.is_none();
            if can_roll_back
                && let Some(command) = recovery_command(&self.target, &state, self.client).await
            {
                self.display.set(RECOVERY_LINE, &command);
            }
        }

        if let Some(advice) = &self.problems.volume_advice {
            show_advice(&mut self.display, advice);
        }
    }

    /// Displays the tasks of the canary release in progress.
    async fn show_canary_tasks(
        &mut self,
        service: &Service,
        release: &CanaryStatus,
    ) -> Result<(), ApiError> {
        let tasks = self.tasks("desired-state", "running").await?;
        let (new, old): (Vec<&Task>, Vec<&Task>) = tasks
            .iter()
            .partition(|task| crate::canary::has_slot_of(release, task));

        let replicas = service.spec.replicas().unwrap_or(1);
        let slots = release.slots.len() as u64;
        let new_running = count_running_slots(&new);
        let old_running = count_running_slots(&old);
        let overall = format!(
            "{new_running} of {slots} new tasks running beside {old_running} of {replicas} stable \
             tasks"
        );
        self.display.set(OVERALL_LINE, &overall);

        let error = new
            .iter()
            .chain(&old)
            .map(|task| task.status.plain_error())
            .find(|error| !error.is_empty())
            .map(|error| error::shorten(error, MAX_ERROR_CHARS));
        if let Some(error) = &error {
            self.display.set("task error", error);
        } else if self.problems.task_error.is_some() {
            self.display.set("task error", "resolved");
        }
        self.problems.task_error = error;
        Ok(())
    }

    /// Prints the result of the canary release, if any, after a successful wait.
    pub(super) fn print_closing_lines(&self, console: &mut Console) {
        let has_result =
            !self.target.options.quiet && self.target.operation != Operation::Unchanged;

        // An unfinished release is reported even with `--quiet`.
        if has_result || self.canary.active().is_some() {
            self.canary.print_result(self.target.display_name, console);
        }
    }

    fn is_rollback_stalled(&self, counts: &TaskCounts<'_>) -> bool {
        self.target.operation.is_rollback()
            && self.poll_count >= STALLED_ROLLBACK_POLLS
            && !counts.are_all_up()
    }

    /// Displays the reason for a rollback.
    fn show_rollback(&mut self, poll: &ServicePoll) {
        let update = poll.service.update_status.as_ref();
        let started = update.filter(|update| update.state == UpdateState::RollbackStarted);
        let Some(update) = started else { return };

        let is_automatic = matches!(self.target.operation, Operation::Deploy | Operation::Scale);
        let line = if self.target.operation == Operation::Revert {
            "reverting the failed deploy"
        } else if !is_automatic {
            "manually requested rollback"
        } else if self.canary.exists() {
            "returning to the stable revision"
        } else {
            update.message.as_str()
        };
        self.display.set(ROLLBACK_LINE, line);
    }

    /// Counts down the monitor period while all desired tasks are running.
    fn show_countdown(&mut self, counts: &TaskCounts, monitor: Duration, time: Timestamp) {
        if !counts.are_all_up() {
            self.countdown.interrupt(counts, &mut self.display);
            return;
        }

        // If the tasks were already running at the first poll, that time counts towards the monitor
        // period.
        let period = match counts.min_uptime(time) {
            Some(uptime) if self.poll_count == 1 => monitor.saturating_sub(uptime),
            Some(_) => monitor,
            None => Duration::ZERO,
        };
        self.countdown.advance(period, &mut self.display);
    }

    /// Returns the progress and the current task error, if any, on one line.
    pub(super) fn summary(&self) -> String {
        let mut parts = vec![self.display.summary()];
        if let Some(error) = &self.problems.task_error {
            parts.push(error.clone());
        }
        if let Some(error) = &self.problems.node_error {
            parts.push(error.clone());
        }

        parts.retain(|part| !part.is_empty());
        parts.join("; ")
    }

    fn timeout_error(&self) -> CliError {
        let name = self.target.display_name;
        let mut message = format!("timed out waiting for service {name} to converge");
        let summary = self.summary();
        if !summary.is_empty() {
            message.push_str(&format!(": {summary}"));
        }
        self.problems.append_details(&mut message);

        CliError::new(message).hint(format!(
            "the operation continues in the background; see task errors with: \
             peer service ps --no-trunc {name}"
        ))
    }

    /// Ends the wait for a service that has converged.
    fn finish(&mut self, console: &mut Console) -> Result<(), CliError> {
        let text = match &self.next_run {
            Some(next_run) => next_run.clone(),
            None => format!("Service {} converged", self.target.id),
        };
        self.display.set(VERIFY_LINE, &text);
        self.display.draw(console)?;

        for warning in &self.warnings {
            console.warn_once(warning);
        }
        Ok(())
    }
}

/// Returns the warnings about a service that has converged.
pub(super) fn service_warnings(
    name: &str,
    service: &Service,
    progress: &ServiceProgress,
    nodes: &[Node],
) -> Vec<String> {
    let mut warnings = blocked_port_warnings(service, nodes);
    if !progress.warning.is_empty() {
        warnings.push(format!("service {name}: {}", progress.warning));
    }
    warnings
}

/// The result of a successful poll.
enum PollOutcome {
    Continue,
    Converged,
    /// A canary release is still in progress, but the command has nothing more to wait for.
    CanaryContinues,
}

/// The error of a poll. An API error may be temporary. A fatal error always ends the wait.
enum PollError {
    Api(ApiError),
    Fatal(CliError),
}

impl From<ApiError> for PollError {
    fn from(error: ApiError) -> Self {
        PollError::Api(error)
    }
}

impl From<CliError> for PollError {
    fn from(error: CliError) -> Self {
        PollError::Fatal(error)
    }
}

/// Counts the slots in which at least one of `tasks` runs.
fn count_running_slots(tasks: &[&Task]) -> u64 {
    let slots: BTreeSet<Option<u64>> = tasks
        .iter()
        .filter(|task| task.status.state == TaskState::Running)
        .map(|task| task.slot)
        .collect();
    slots.len() as u64
}

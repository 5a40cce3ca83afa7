//! Waits for a service to converge and displays the progress, like the docker CLI.
//!
//! The display first counts the running tasks. It then counts down the monitor period, during which
//! no task may fail. The wait fails if the update is paused or rolled back. It succeeds early if a
//! canary release reaches a step that only an operator can end.
//!
//! The CLI polls the current state instead of subscribing to events, so an agent restart only costs
//! a few polls. Keep the progress lines within 80 columns, because the terminal cuts off longer
//! lines.

mod canary;
mod counts;
mod display;
mod verdict;

pub use verdict::{Milestone, has_reached};

use super::client::{ApiError, Client, service_path, with_query};
use super::console::Console;
use super::error::{CliError, combine_errors};
use super::list::encode_filters;
use super::task_error;
use super::units;
use canary::CanaryProgress;
use counts::{MAX_ERROR_CHARS, RolloutState, TaskCounts};
use display::{OVERALL_LINE, ProgressDisplay, ROLLBACK_LINE, VERIFY_LINE};
use peer_api_types::{
    CanaryStatus, Node, Revision, Service, Task, TaskState, UpdateState, UpdateStatus,
    percent_encode,
};
use peer_model::spec::DEFAULT_MONITOR;
use peer_model::units::Nanos;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// Default time between two polls.
pub const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// How long the agent may be unreachable before the wait fails. This is long enough for an agent
/// restart.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(20);
const HINT_LINE: &str = "hint";
const RECOVERY_LINE: &str = "to recover";
/// A rollback that has not converged after this many polls (about 30 s) counts as stalled, even if
/// no task reports an error.
const STALLED_ROLLBACK_POLLS: usize = 200;

/// A service to wait for, and how to wait for it.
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
    /// The wait fails at this time. `None` means no timeout.
    deadline: Option<Instant>,
}

impl WaitOptions {
    /// Creates the options. The timeout starts now.
    pub fn new(quiet: bool, timeout: Option<Nanos>) -> Self {
        Self {
            quiet,
            deadline: timeout
                .and_then(|Nanos(nanos)| Instant::now().checked_add(Duration::from_nanos(nanos))),
        }
    }

    /// Returns true if the timeout has expired.
    pub fn has_timed_out(&self) -> bool {
        self.deadline
            .is_some_and(|deadline| Instant::now() >= deadline)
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
    /// The user aborted a canary release, so the wait is for its rollback.
    Abort,
    /// The user requested a rollback, so a rollback is not a failure.
    Rollback,
    /// The service already had the desired spec. A rollback of an earlier update is not a failure.
    Unchanged,
}

/// Waits until the service has converged.
///
/// Fails if the update is paused or rolled back, a job fails, the service is removed, the agent
/// stays unreachable, the timeout expires or the user presses Ctrl-C. The cluster continues the
/// operation regardless.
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

/// Waits for several services, with one progress line each. Waits for all of them even if some
/// fail, and combines the failures into one error.
pub async fn wait_all(
    targets: &[WaitTarget<'_>],
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    tokio::select! {
            result = watch_all(targets, client, console) => return result,
            _ = tokio::signal::ctrl_c() => {}
    }

    console.line("Operation continuing in background.")?;
    Err(CliError::interrupted())
}

/// One of several services that a command waits for.
struct WatchedService<'a> {
    watcher: ServiceWatcher<'a>,
    /// The result of the wait, or `None` while it continues.
    outcome: Option<Result<(), CliError>>,
}

impl WatchedService<'_> {
    fn status_line(&self) -> String {
        match &self.outcome {
            Some(Ok(())) if self.watcher.canary.active().is_some() => self.watcher.summary(),
            Some(Ok(())) => "converged".to_owned(),
            Some(Err(error)) => error.message().to_owned(),
            None => self.watcher.summary(),
        }
    }
}

async fn watch_all(
    targets: &[WaitTarget<'_>],
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    // Each watcher's own display is quiet. It only supplies the summary for the shared display.
    let mut services: Vec<WatchedService> = targets
        .iter()
        .map(|target| WatchedService {
            watcher: ServiceWatcher::new(target, ProgressDisplay::new(true), client),
            outcome: None,
        })
        .collect();
    let mut display = ProgressDisplay::new(targets.iter().all(|target| target.options.quiet));

    while services.iter().any(|service| service.outcome.is_none()) {
        for service in &mut services {
            if service.outcome.is_none() {
                service.outcome = service.watcher.step(console).await;
                display.set(service.watcher.target.display_name, &service.status_line());
            }
        }

        show_hints(&mut display, &services);
        display.draw(console)?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    let mut errors = Vec::new();
    for service in services {
        match service.outcome {
            Some(Ok(())) => service.watcher.print_closing_lines(console),
            Some(Err(error)) => errors.push(error),
            None => {}
        }
    }

    combine_errors(errors)
}

/// Shows each hint for the first service that needs it. Setting it for each service would change
/// the line, and so print it again, on every poll.
fn show_hints(display: &mut ProgressDisplay, services: &[WatchedService]) {
    if let Some(service) = services.iter().find(|service| service.watcher.stalled) {
        display.set(
            HINT_LINE,
            &interrupt_hint(service.watcher.target.display_name),
        );
    }

    let advice = services
        .iter()
        .find_map(|service| service.watcher.volume_advice.as_ref());
    if let Some(advice) = advice {
        show_advice(display, advice);
    }
}

/// The state of the wait for one service.
struct ServiceWatcher<'a> {
    target: &'a WaitTarget<'a>,
    client: &'a Client,
    display: ProgressDisplay,
    /// The local time since which all desired tasks have been running.
    converged_since: Option<Instant>,
    /// The number of polls that have counted the tasks.
    poll_count: usize,
    /// True once the service appears unable to converge by itself. The hints have then been
    /// displayed.
    stalled: bool,
    /// The error of a task that was not running at the last poll.
    task_error: Option<String>,
    /// The advice of a task that waited for its volume at the last poll.
    volume_advice: Option<String>,
    /// The reason for an automatic rollback, if one was observed.
    rollback_reason: Option<String>,
    /// When the last poll succeeded.
    last_response: Instant,
    /// One warning for each published port and node on which the port cannot be opened.
    port_warnings: Vec<String>,
    canary: CanaryProgress,
}

/// Displays each alternative of `advice` on its own line, because a terminal cuts long lines off.
fn show_advice(display: &mut ProgressDisplay, advice: &str) {
    for (id, text) in [RECOVERY_LINE, "or"]
        .into_iter()
        .zip(advice.splitn(2, ", or "))
    {
        display.set(id, text);
    }
}

fn interrupt_hint(display_name: &str) -> String {
    format!("Ctrl-C only stops waiting; details: peer service ps --no-trunc {display_name}")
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

impl<'a> ServiceWatcher<'a> {
    fn new(target: &'a WaitTarget<'a>, display: ProgressDisplay, client: &'a Client) -> Self {
        Self {
            target,
            client,
            display,
            converged_since: None,
            poll_count: 0,
            stalled: false,
            task_error: None,
            volume_advice: None,
            rollback_reason: None,
            last_response: Instant::now(),
            port_warnings: Vec::new(),
            canary: CanaryProgress::default(),
        }
    }

    /// Returns the progress and the current task error, if any, on one line.
    fn summary(&self) -> String {
        let mut parts = vec![self.display.summary()];
        if let Some(error) = &self.task_error {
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

        CliError::new(message).hint(format!(
            "the operation continues in the background; see task errors with: \
             peer service ps --no-trunc {name}"
        ))
    }

    /// Polls until the wait has a result.
    async fn run(&mut self, console: &mut Console) -> Result<(), CliError> {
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
    async fn step(&mut self, console: &mut Console) -> Option<Result<(), CliError>> {
        match self.poll_once(console).await {
            Ok(PollOutcome::Converged) => return Some(self.finish(console)),
            Ok(PollOutcome::CanaryContinues) => return Some(Ok(())),
            Ok(PollOutcome::Continue) => self.last_response = Instant::now(),
            // The agent may be restarting.
            Err(PollError::Api(ApiError::Unreachable { .. }))
                if self.last_response.elapsed() < UNREACHABLE_TIMEOUT => {}
            Err(PollError::Api(error)) => return Some(Err(self.explain_api_error(error))),
            Err(PollError::Fatal(error)) => return Some(Err(error)),
        }

        if self.target.options.has_timed_out() {
            return Some(Err(self.timeout_error()));
        }
        None
    }

    fn explain_api_error(&self, error: ApiError) -> CliError {
        let name = self.target.display_name;
        match error {
            ApiError::Unreachable { .. } => CliError::from(error).hint(format!(
                "the operation continues in the background; check progress with: \
                 peer service ps {name}"
            )),
            _ if error.is_not_found() => {
                CliError::new(format!("service {name} was removed before it converged"))
            }
            _ => error.into(),
        }
    }

    /// Reads the service and fails if its rollout has failed. Then polls either its canary release
    /// or its tasks.
    async fn poll_once(&mut self, console: &mut Console) -> Result<PollOutcome, PollError> {
        let service: Service = self.client.get(&service_path(self.target.id)).await?;
        let update = service.update_status.clone().unwrap_or_default();

        self.canary.observe(&service);
        self.check_not_superseded(&service)?;
        self.canary.update_display(&mut self.display, console);
        self.check_update_state(&update).await?;
        self.check_abort_in_time()?;

        if update.state == UpdateState::Updating {
            if let Some(release) = self.canary.active().cloned() {
                return self.poll_canary(&service, &release, console).await;
            }

            // The rollback that the abort causes has not started yet.
            if self.target.operation == Operation::Abort {
                return Ok(PollOutcome::Continue);
            }
        }

        self.poll_tasks(&service, &update, console).await
    }

    /// Fails if another update has replaced the canary release that this command started.
    fn check_not_superseded(&self, service: &Service) -> Result<(), CliError> {
        if self.target.operation == Operation::Deploy && self.canary.is_superseded(service) {
            let name = self.target.display_name;
            let message = format!("the canary release of {name} was superseded by another update");
            let hint = format!("see the revisions with: peer service history {name}");
            return Err(CliError::new(message).hint(hint));
        }

        Ok(())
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
        let filters = filters(&[(key, value), ("service", self.target.id)]);
        self.client
            .get(&with_query("/tasks", &[("filters", &filters)]))
            .await
    }

    /// Counts and displays the tasks that have the current spec, and checks whether they are
    /// stable.
    async fn poll_tasks(
        &mut self,
        service: &Service,
        update: &UpdateStatus,
        console: &mut Console,
    ) -> Result<PollOutcome, PollError> {
        let tasks = self.tasks("_up-to-date", "true").await?;
        let nodes: Vec<Node> = self.client.get("/nodes").await?;
        let counts = TaskCounts::new(service, &tasks, &nodes);

        // Until a requested rollback starts, the leader has not checked whether the running tasks
        // may stay on their nodes. They would wrongly count as done.
        let has_no_rollout = update.state == UpdateState::default();
        if self.target.operation == Operation::Rollback && has_no_rollout && !counts.is_job() {
            self.display
                .set(OVERALL_LINE, "waiting for the rollback to begin");
            self.display.draw(console)?;
            return Ok(PollOutcome::Continue);
        }

        self.poll_count += 1;
        self.show_progress(&counts, &update.state).await?;

        if let Some(reason) = counts.job_failure() {
            self.display.draw(console)?;
            return Err(job_error(self.target.display_name, &reason).into());
        }

        // A finished job needs no monitor period.
        let monitor = if counts.is_job() {
            Duration::ZERO
        } else {
            monitor_period(service, update.state.is_rollback())
        };
        let completed =
            update.state.is_completed() && completion_covers_tasks(update, &counts, console.now());
        let outcome = self.check_stability(&counts, monitor, completed, console);

        self.port_warnings = blocked_port_warnings(service, &nodes);
        self.display.draw(console)?;
        Ok(outcome)
    }

    /// Updates the lines of the tasks. Adds hints if the service appears unable to converge.
    async fn show_progress(
        &mut self,
        counts: &TaskCounts<'_>,
        state: &UpdateState,
    ) -> Result<(), ApiError> {
        let rolling_back = state.is_rollback();
        let in_progress = state.is_in_progress() && !counts.is_job();
        let serving = if in_progress {
            self.serving_task_count().await?
        } else {
            None
        };
        counts.update_display(
            &mut self.display,
            RolloutState {
                rolling_back,
                serving,
            },
        );

        self.task_error = counts.first_task_error();
        self.volume_advice = counts.volume_advice().map(str::to_owned);

        let is_stalled = counts.has_task_error() || self.is_rollback_stalled(counts);
        if is_stalled && !self.stalled {
            self.stalled = true;
            self.display
                .set(HINT_LINE, &interrupt_hint(self.target.display_name));

            // A rollback would wait for the same volume.
            let can_roll_back = in_progress && self.volume_advice.is_none();
            if can_roll_back && let Some(command) = self.recovery_command(state).await {
                self.display.set(RECOVERY_LINE, &command);
            }
        }

        if let Some(advice) = &self.volume_advice {
            show_advice(&mut self.display, advice);
        }
        Ok(())
    }

    /// Displays the tasks of the canary release in progress. The release, not the number of updated
    /// tasks, determines when the wait ends.
    async fn poll_canary(
        &mut self,
        service: &Service,
        release: &CanaryStatus,
        console: &mut Console,
    ) -> Result<PollOutcome, PollError> {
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
            .map(|error| task_error::shorten(error, MAX_ERROR_CHARS));
        if let Some(error) = &error {
            self.display.set("task error", error);
        } else if self.task_error.is_some() {
            self.display.set("task error", "resolved");
        }
        self.task_error = error;
        self.display.draw(console)?;

        let is_done = match self.target.operation {
            Operation::Scale => new_running == slots && old_running == replicas,
            Operation::Abort | Operation::Rollback => false,
            Operation::Deploy | Operation::Unchanged => crate::canary::is_waiting(release),
        };
        if is_done {
            Ok(PollOutcome::CanaryContinues)
        } else {
            Ok(PollOutcome::Continue)
        }
    }

    fn print_closing_lines(&self, console: &mut Console) {
        let has_result =
            !self.target.options.quiet && self.target.operation != Operation::Unchanged;

        // An unfinished release is reported even with `--quiet`.
        if has_result || self.canary.active().is_some() {
            self.canary.print_result(self.target.display_name, console);
        }
    }

    fn is_rollback_stalled(&self, counts: &TaskCounts<'_>) -> bool {
        self.target.operation == Operation::Rollback
            && self.poll_count >= STALLED_ROLLBACK_POLLS
            && !counts.converged()
    }

    /// Returns the number of running tasks of the service, across all revisions.
    async fn serving_task_count(&self) -> Result<Option<u64>, ApiError> {
        let filters = filters(&[("id", self.target.id)]);
        let path = with_query("/services", &[("status", "true"), ("filters", &filters)]);
        let services: Vec<Service> = self.client.get(&path).await?;
        Ok(services
            .first()
            .map(|service| service.service_status.unwrap_or_default().running_tasks))
    }

    /// Returns the command that recovers from a failing rollout: a rollback to the revision that is
    /// still serving, if known. A rollback without `--to` could select a revision that also fails.
    async fn recovery_command(&self, state: &UpdateState) -> Option<String> {
        let display_name = self.target.display_name;
        let path = format!("/peer/services/{}/history", percent_encode(self.target.id));

        // Ignore errors: without the history, the hint is only less specific.
        let history: Vec<Revision> = self.client.get(&path).await.unwrap_or_default();
        match history.iter().find(|revision| revision.fallback) {
            Some(revision) => Some(format!(
                "peer service rollback --to {} {display_name}",
                revision.number
            )),
            None if state.is_rollback() => Some(format!(
                "peer service rollback --to N {display_name} (find N with: peer service history \
                 {display_name})"
            )),
            None => None,
        }
    }

    /// Returns " (error)" for the task that paused the rollout, or "" if no error is available.
    async fn failed_task_detail(&self, update: &UpdateStatus) -> String {
        let Some(id) = &update.peer_failed_task_id else {
            return String::new();
        };

        // Ignore errors: the detail is optional, and the task may have been deleted.
        let task: Task = self
            .client
            .get(&format!("/tasks/{}", percent_encode(id)))
            .await
            .unwrap_or_default();

        match task.status.plain_error() {
            "" => String::new(),
            error => format!(" ({})", task_error::shorten(error, MAX_ERROR_CHARS)),
        }
    }

    /// Checks the update state. Fails if the update or rollback is paused. Records an automatic
    /// rollback, so that the wait fails once the service has converged.
    async fn check_update_state(&mut self, update: &UpdateStatus) -> Result<(), CliError> {
        let is_rollback_unexpected =
            matches!(self.target.operation, Operation::Deploy | Operation::Scale);

        match update.state {
            UpdateState::Paused | UpdateState::RollbackPaused => {
                return Err(self.paused_error(update).await);
            }
            UpdateState::RollbackStarted | UpdateState::RollbackCompleted
                if is_rollback_unexpected =>
            {
                self.record_automatic_rollback(update);
            }
            UpdateState::RollbackStarted => {
                self.display
                    .set(ROLLBACK_LINE, "manually requested rollback");
            }
            _ => {}
        }

        Ok(())
    }

    /// Returns the error for a paused update or rollback, with the command that recovers from it.
    async fn paused_error(&self, update: &UpdateStatus) -> CliError {
        let name = self.target.display_name;
        let message = &update.message;
        let command = self
            .recovery_command(&update.state)
            .await
            .unwrap_or_else(|| format!("peer service rollback {name}"));
        let detail = self.failed_task_detail(update).await;

        let (rollout, action) = if update.state == UpdateState::RollbackPaused {
            ("rollback", "try another revision")
        } else {
            ("update", "roll back")
        };
        CliError::new(format!("service {rollout} paused: {message}{detail}")).hint(format!(
            "see task errors with: peer service ps --no-trunc {name}; {action} with: {command}"
        ))
    }

    /// Stores and displays the reason for a rollback, unless an earlier poll has done that.
    fn record_automatic_rollback(&mut self, update: &UpdateStatus) {
        if self.rollback_reason.is_some() {
            return;
        }

        // The rollback may finish between two polls. The message then reports its completion
        // instead of its cause, except after a canary release.
        let message_has_cause =
            update.state == UpdateState::RollbackStarted || self.canary.exists();
        let reason = if message_has_cause && !update.message.is_empty() {
            update.message.as_str()
        } else {
            "update rolled back due to failure of new tasks"
        };

        let line = if self.canary.exists() {
            "returning to the stable revision"
        } else {
            reason
        };
        self.display.set(ROLLBACK_LINE, line);
        self.rollback_reason = Some(reason.to_owned());
    }

    /// Counts down the monitor period, which starts when the last task starts running. `completed`
    /// means that the leader has already observed the full period.
    fn check_stability(
        &mut self,
        counts: &TaskCounts,
        monitor: Duration,
        completed: bool,
        console: &Console,
    ) -> PollOutcome {
        if !counts.converged() {
            let was_converged = self.converged_since.take().is_some();
            if was_converged {
                // The count also drops when more tasks are replaced or a node is lost. Those are
                // not task failures.
                let status = if counts.has_failure() {
                    "Detected task failure"
                } else {
                    "Waiting for the rest of the tasks"
                };
                self.display.set(VERIFY_LINE, status);
            }
            return PollOutcome::Continue;
        }

        let since = self.converged_since.get_or_insert_with(Instant::now);

        // If the tasks were already running at the first poll, that time counts towards the monitor
        // period.
        if self.poll_count == 1
            && let Some(last_start) = Instant::now().checked_sub(counts.min_uptime(console.now()))
        {
            *since = last_start.min(*since);
        }

        let remaining = monitor.saturating_sub(since.elapsed());
        if completed || remaining.is_zero() || counts.is_empty() {
            return PollOutcome::Converged;
        }

        let seconds = remaining.as_nanos().div_ceil(1_000_000_000);
        let text = format!("Waiting {seconds} seconds to verify that tasks are stable...");
        self.display.set(VERIFY_LINE, &text);
        PollOutcome::Continue
    }

    /// Ends the wait for a service that has converged. Fails if it did so through an automatic
    /// rollback.
    fn finish(&mut self, console: &mut Console) -> Result<(), CliError> {
        let text = format!("Service {} converged", self.target.id);
        self.display.set(VERIFY_LINE, &text);
        self.display.draw(console)?;

        for warning in &self.port_warnings {
            console.warn(warning);
        }

        let Some(reason) = &self.rollback_reason else {
            return Ok(());
        };

        let name = self.target.display_name;
        if let Some(error) = self.canary.failure(name, reason) {
            return Err(error);
        }

        let hint = format!("see task errors with: peer service ps --no-trunc {name}");
        Err(CliError::new(format!("service update rolled back: {reason}")).hint(hint))
    }
}

fn job_error(name: &str, reason: &str) -> CliError {
    CliError::new(format!("job failed: {reason}")).hint(format!(
        "see task errors with: peer service ps --no-trunc {name}; run the job again with: \
         peer service update --force {name}"
    ))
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

/// Returns true if all running tasks started before the update completed. A task that started later
/// has not passed its monitor period yet.
fn completion_covers_tasks(
    update: &UpdateStatus,
    counts: &TaskCounts,
    now: jiff::Timestamp,
) -> bool {
    let since = update
        .completed_at
        .as_deref()
        .and_then(|time| units::age(time, now));
    since.is_none_or(|since| counts.min_uptime(now) >= since)
}

/// Returns a warning for each published port that a live node cannot open. This is not an error,
/// because other nodes can still serve the port.
pub(crate) fn blocked_port_warnings(service: &Service, nodes: &[Node]) -> Vec<String> {
    let mut warnings = Vec::new();
    for node in nodes.iter().filter(|node| !node.is_down()) {
        let Some(status) = &node.peer_status else {
            continue;
        };

        // One entry covers both protocols of a number, and its reason names them.
        let ports = service.endpoint.ports.iter();
        let numbers: BTreeSet<_> = ports.map(|port| port.published()).collect();
        for port in numbers {
            if let Some(reason) = status.blocked_ports.get(&port) {
                warnings.push(format!(
                    "published port {port} cannot be opened on {}: {reason}",
                    node.hostname()
                ));
            }
        }
    }

    warnings
}

fn monitor_period(service: &Service, rolling_back: bool) -> Duration {
    let config = if rolling_back {
        &service.spec.rollback_config
    } else {
        &service.spec.update_config
    };
    config
        .as_ref()
        .and_then(|config| config.monitor)
        .map_or(DEFAULT_MONITOR, Duration::from_nanos)
}

fn filters(pairs: &[(&str, &str)]) -> String {
    encode_filters(pairs).unwrap_or_default()
}

#[cfg(test)]
mod tests;

//! Waits for a service to converge and displays the progress, like the docker CLI.
//!
//! The cluster decides how the wait ends. Its *verdict* on the change is, for example, in progress,
//! converged or rolled back (see [`verdict`]). The task counts and the countdown of the monitor
//! period are only displayed. The wait succeeds early if a canary release reaches a step that only
//! an operator can end.
//!
//! The CLI polls the current state instead of subscribing to events, so an agent restart only costs
//! a few polls. Keep the progress lines within 80 columns, because the terminal cuts off longer
//! lines.

mod canary;
mod counts;
mod crashes;
mod display;
mod hook;
mod verdict;

pub use crashes::{CrashPolicy, failure_key, print_task_log};
pub use display::ProgressDisplay;
pub use hook::HookProgress;
pub use verdict::{Milestone, has_reached};

use super::client::{ApiError, Client, POLL_INTERVAL, UNREACHABLE_TIMEOUT, with_query};
use super::console::Console;
use super::error::{CliError, combine_errors};
use super::list::encode_filters;
use crate::jobs;
use crate::ports::blocked_port_warnings;
use crate::tasks::error;
use canary::CanaryProgress;
use counts::{MAX_ERROR_CHARS, RolloutState, TaskCounts, awaited_node};
use crashes::CrashHistory;
use display::{OVERALL_LINE, ROLLBACK_LINE, VERIFY_LINE};
use hook::with_hook_output;
use jiff::Timestamp;
use peer_api_types::{CanaryStatus, Node, Service, Task, TaskState, UpdateState, VerdictState};
use peer_model::spec::DEFAULT_MONITOR;
use peer_model::units::Nanos;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use verdict::{ServicePoll, recovery_command};

/// How long after the countdown the display mentions that the verdict is still outstanding.
const VERDICT_SLACK: Duration = Duration::from_secs(1);
const HINT_LINE: &str = "hint";
const NODE_LINE: &str = "lost node";
const FIX_LINE: &str = "fix";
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
    /// What the wait does about tasks that keep crashing. Only [`wait_all`] prints their log.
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

    /// Makes the timeout expire later by `extension`.
    pub fn extend(&mut self, extension: Duration) {
        self.deadline = self
            .deadline
            .and_then(|deadline| deadline.checked_add(extension));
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
    has_shown_log: bool,
}

impl WatchedService<'_> {
    /// Prints the log of a task that keeps crashing, once. `display` continues below it.
    async fn show_crash_log(&mut self, display: &mut ProgressDisplay, console: &mut Console) {
        let target = self.watcher.target;
        if self.has_shown_log || target.options.quiet {
            return;
        }
        let Some(task) = &self.watcher.crashes.crashed_task else {
            return;
        };

        let name = target.display_name;
        console.note(&format!(
            "A task of {name} keeps crashing, and is restarted."
        ));
        print_task_log(name, task, self.watcher.client, console).await;

        display.start_below();
        self.has_shown_log = true;
    }

    fn status_line(&self) -> String {
        match &self.outcome {
            Some(Ok(())) if self.watcher.canary.active().is_some() => self.watcher.summary(),
            Some(Ok(())) if self.watcher.next_run.is_some() => self.watcher.summary(),
            Some(Ok(())) => "converged".to_owned(),
            // Further lines have the output of a hook.
            Some(Err(error)) => error.message().lines().next().unwrap_or("").to_owned(),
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
            has_shown_log: false,
        })
        .collect();
    let mut display = ProgressDisplay::new(targets.iter().all(|target| target.options.quiet));

    while services.iter().any(|service| service.outcome.is_none()) {
        for service in &mut services {
            if service.outcome.is_none() {
                service.outcome = service.watcher.step(console).await;
                service.show_crash_log(&mut display, console).await;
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
            Some(Err(error)) => errors.push(error.about(service.watcher.target.display_name)),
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

    for service in services {
        if let Some(advice) = error::advice(&service.watcher.full_task_error) {
            display.set(FIX_LINE, advice);
        }
    }
}

/// The state of the wait for one service.
struct ServiceWatcher<'a> {
    target: &'a WaitTarget<'a>,
    client: &'a Client,
    display: ProgressDisplay,
    /// The number of the awaited revision, once it is known.
    revision: Option<u16>,
    /// The end of the displayed countdown, while all desired tasks are running.
    countdown_end: Option<Instant>,
    /// The number of polls that have counted the tasks.
    poll_count: usize,
    /// True once the service appears unable to converge by itself. The hints have then been
    /// displayed.
    stalled: bool,
    /// The error of a task that was not running at the last poll.
    task_error: Option<String>,
    /// The latest `task_error` that was not `None`. A task that restarts has no error between its
    /// failures.
    last_task_error: Option<String>,
    /// The latest error of a task, not shortened. It is empty if there was none.
    full_task_error: String,
    /// Why a replica waited for its node at the last poll.
    node_error: Option<String>,
    /// The advice of a task that waited for its volume at the last poll.
    volume_advice: Option<String>,
    /// When the last poll succeeded.
    last_response: Instant,
    /// The warnings of the last poll, which are printed if the service converges.
    warnings: Vec<String>,
    canary: CanaryProgress,
    hook: HookProgress,
    crashes: CrashHistory,
    /// For a scheduled job, the sentence about its next run.
    next_run: Option<String>,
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
            revision: target.revision,
            countdown_end: None,
            poll_count: 0,
            stalled: false,
            task_error: None,
            last_task_error: None,
            full_task_error: String::new(),
            node_error: None,
            volume_advice: None,
            last_response: Instant::now(),
            warnings: Vec::new(),
            canary: CanaryProgress::default(),
            hook: HookProgress::default(),
            crashes: CrashHistory::default(),
            next_run: None,
        }
    }

    /// Returns the progress and the current task error, if any, on one line.
    fn summary(&self) -> String {
        let mut parts = vec![self.display.summary()];
        if let Some(error) = &self.task_error {
            parts.push(error.clone());
        }
        if let Some(error) = &self.node_error {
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
        if self.task_error.is_none()
            && let Some(error) = &self.last_task_error
        {
            message.push_str(&format!("; earlier error: {error}"));
        }

        // The summary shortens the error. The user of a CI pipeline may have only this message.
        if self.full_task_error.chars().count() > MAX_ERROR_CHARS {
            message.push_str(&format!("; full error: {}", self.full_task_error));
        }
        if let Some(fix) = error::advice(&self.full_task_error) {
            message.push_str(&format!("; {fix}"));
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
            Err(PollError::Api(error)) if self.may_wait_for_restart(&error) => {}
            Err(PollError::Api(error)) => return Some(Err(self.explain_api_error(error))),
            Err(PollError::Fatal(error)) => return Some(Err(error)),
        }

        if self.target.options.crash_policy == CrashPolicy::ShowLogAndFail
            && let Some(error) = self.crashes.error(self.target.display_name)
        {
            return Some(Err(error));
        }

        // A pre-start hook has its own timeout, so its time does not count.
        if self.target.options.is_overdue_by(self.hook.elapsed()) {
            return Some(Err(self.timeout_error()));
        }
        None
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

    /// Reads the verdict, and displays either the service's canary release or its tasks.
    async fn poll_once(&mut self, console: &mut Console) -> Result<PollOutcome, PollError> {
        let poll = ServicePoll::read(self.target, self.revision, self.client).await?;
        self.revision.get_or_insert(poll.progress.revision);

        // The service's tasks belong to the other update.
        if poll.verdict.state == VerdictState::Superseded {
            return Err(poll.error(self.target, self.client).await.into());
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
        if self.task_error.is_some() {
            self.last_task_error.clone_from(&self.task_error);
        }
        self.display.draw(console)?;

        match poll.verdict.state {
            VerdictState::Converged => Ok(PollOutcome::Converged),
            VerdictState::InProgress if self.may_leave_canary(&poll) => {
                Ok(PollOutcome::CanaryContinues)
            }
            VerdictState::InProgress => Ok(PollOutcome::Continue),
            VerdictState::RolledBack if self.target.operation == Operation::Abort => {
                Ok(PollOutcome::Converged)
            }
            _ => Err(self.failure(&poll).await.into()),
        }
    }

    /// Returns true if a canary release is in progress, but the command has reached its goal.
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
        if poll.verdict.state == VerdictState::RolledBack
            && let Some(error) = self
                .canary
                .failure(self.target.display_name, &poll.verdict.cause)
        {
            return with_hook_output(error, poll, self.client).await;
        }

        poll.error(self.target, self.client).await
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
            self.crashes.observe(&tasks, Instant::now());
        }

        self.poll_count += 1;
        self.show_progress(service, &counts).await;
        self.show_awaited_node(awaited_node(service, &tasks, &nodes));
        if poll.verdict.state == VerdictState::InProgress && !counts.is_job() {
            self.show_countdown(&counts, monitor_period(service), time);
        }

        self.warnings = blocked_port_warnings(service, &nodes);
        if !progress.warning.is_empty() {
            let name = self.target.display_name;
            self.warnings
                .push(format!("service {name}: {}", progress.warning));
        }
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

        self.task_error = counts.first_task_error();
        self.volume_advice = counts.volume_advice().map(str::to_owned);

        if let Some(error) = counts.full_task_error() {
            error.clone_into(&mut self.full_task_error);
        }
        if let Some(advice) = error::advice(&self.full_task_error) {
            self.display.set(FIX_LINE, advice);
        }

        let is_stalled = counts.has_task_error() || self.is_rollback_stalled(counts);
        if is_stalled && !self.stalled {
            self.stalled = true;
            self.display
                .set(HINT_LINE, &interrupt_hint(self.target.display_name));

            // A rollback would wait for the same volume.
            let can_roll_back = in_progress && self.volume_advice.is_none();
            if can_roll_back
                && let Some(command) = recovery_command(self.target, &state, self.client).await
            {
                self.display.set(RECOVERY_LINE, &command);
            }
        }

        if let Some(advice) = &self.volume_advice {
            show_advice(&mut self.display, advice);
        }
    }

    /// Displays the node that a replica waits for. The counts omit the tasks of such a node.
    fn show_awaited_node(&mut self, node: Option<&Node>) {
        let error = node.map(|node| {
            let hostname = node.hostname();
            format!("a task waits for node {hostname}, which is down")
        });

        if let Some(error) = &error {
            self.display.set(NODE_LINE, error);
        } else if self.node_error.is_some() {
            self.display.set(NODE_LINE, "resolved");
        }
        self.node_error = error;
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
        } else if self.task_error.is_some() {
            self.display.set("task error", "resolved");
        }
        self.task_error = error;
        Ok(())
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

    /// Counts down the monitor period, which starts when the last task starts running. This is an
    /// estimate: the leader measures the period itself.
    fn show_countdown(&mut self, counts: &TaskCounts, monitor: Duration, time: Timestamp) {
        if !counts.are_all_up() {
            let was_counting = self.countdown_end.take().is_some();
            if was_counting {
                // The count also drops when more tasks are replaced or a node is lost. Those are
                // not task failures.
                let status = if counts.has_repeated_success() {
                    "A task has exited with 0 and restarts; to run it once, set restart: \"no\""
                } else if counts.has_failure() {
                    "Detected task failure"
                } else {
                    "Waiting for the rest of the tasks"
                };
                self.display.set(VERIFY_LINE, status);
            }
            return;
        }

        // If the tasks were already running at the first poll, that time counts towards the monitor
        // period.
        let period = match counts.min_uptime(time) {
            Some(uptime) if self.poll_count == 1 => monitor.saturating_sub(uptime),
            Some(_) => monitor,
            None => Duration::ZERO,
        };
        let now = Instant::now();
        let end = *self.countdown_end.get_or_insert(now + period);

        if now < end {
            let seconds = end.duration_since(now).as_nanos().div_ceil(1_000_000_000);
            let text = format!("Waiting {seconds} seconds to verify that tasks are stable...");
            self.display.set(VERIFY_LINE, &text);
        } else if now.duration_since(end) >= VERDICT_SLACK {
            let text = "Waiting for old tasks to stop, and for the leader's verdict...";
            self.display.set(VERIFY_LINE, text);
        }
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
            console.warn(warning);
        }
        Ok(())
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

fn monitor_period(service: &Service) -> Duration {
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

fn filters(pairs: &[(&str, &str)]) -> String {
    encode_filters(pairs).unwrap_or_default()
}

#[cfg(test)]
mod tests;

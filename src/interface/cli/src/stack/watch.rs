//! Follows a release that the cluster carries out, and prints what happens.
//!
//! Only the release's state decides the result. The progress of its services is only displayed.
//!
//! A `ServiceGroup` draws the progress of several services.

mod failures;
mod logs;
#[cfg(test)]
mod tests;

pub use failures::describe_rollback;

use super::{services_with_status, stack_path};
use crate::client::{ApiError, Client, POLL_INTERVAL, UNREACHABLE_TIMEOUT};
use crate::console::Console;
use crate::error::CliError;
use crate::https::routes;
use crate::progress::{CrashPolicy, Operation, ServiceGroup, WaitOptions};
use peer_api_types::{
    ChangeAction, ErrorCode, ReleaseCause, ReleaseChange, ReleaseCreated, ReleaseRequest,
    ReleaseState, ReleaseStatus, ServiceStep,
};
use peer_model::units::Nanos;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// The timeout of `peer deploy` and `peer env` without `--timeout`: 10 minutes.
pub const DEFAULT_TIMEOUT: Nanos = Nanos(600_000_000_000);
/// The time before the second poll. It doubles, because a release without changes ends at once.
const FIRST_INTERVAL: Duration = Duration::from_millis(4);
/// The longest time between two polls of the release.
const MAX_INTERVAL: Duration = Duration::from_millis(100);

/// How a command waits for its release.
#[derive(Clone, Copy, Default)]
pub struct WatchOptions {
    pub is_quiet: bool,
    /// The release ends once all services are written.
    pub is_detached: bool,
    /// Prints the plan and the logs of failing tasks, and does not imitate Docker's wording.
    pub shows_details: bool,
    /// The release rolls back after a failure.
    pub rolls_back: bool,
    /// How long the release waits for its services.
    pub timeout: Option<Nanos>,
}

impl WatchOptions {
    /// Sets the options that the cluster applies.
    pub fn apply_to(self, request: &mut ReleaseRequest) {
        request.detach = self.is_detached;
        request.rollback_on_failure = self.rolls_back;
        request.timeout = self.timeout.map(|Nanos(nanos)| nanos);
    }

    /// Returns the options for the display of a service. The cluster enforces the timeout.
    fn for_services(self) -> WaitOptions {
        // `None`: the display has no timeout of its own.
        let mut options = WaitOptions::new(self.is_quiet || self.is_detached, None);
        options.has_swarm_wording = !self.shows_details;
        options
    }
}

/// The state of the wait for one release.
pub struct ReleaseWatcher<'a> {
    stack: String,
    /// The release at the last poll.
    pub status: ReleaseStatus,
    /// One error for each of the release's failures so far.
    pub errors: Vec<CliError>,
    options: WatchOptions,
    client: &'a Client,
    /// The number of the release's changes that were printed.
    printed_changes: usize,
    /// The other lines that were printed.
    printed: BTreeSet<String>,
    interval: Duration,
}

impl<'a> ReleaseWatcher<'a> {
    pub fn new(
        stack: &str,
        release: ReleaseCreated,
        options: WatchOptions,
        client: &'a Client,
    ) -> Self {
        let mut status = ReleaseStatus::default();
        status.summary.number = release.number;
        status.summary.id = release.id;

        Self {
            stack: stack.to_owned(),
            status,
            errors: Vec::new(),
            options,
            client,
            printed_changes: 0,
            printed: BTreeSet::new(),
            interval: FIRST_INTERVAL,
        }
    }

    /// Omits the notes that the plan has shown.
    pub fn omit_notes(&mut self, notes: Vec<String>) {
        self.printed.extend(notes);
    }

    /// Omits what the release has done so far.
    pub async fn omit_past(&mut self) -> Result<(), CliError> {
        self.refresh().await?;

        self.printed_changes = self.status.changes.len();
        self.printed.extend(self.status.notes.iter().cloned());
        self.printed.insert(failures::REVERTING.to_owned());
        for service in &self.status.services {
            self.printed.insert(unchanged_line(&service.name));
        }
        Ok(())
    }

    /// Watches the release that `request` has submitted, and prints its URLs after a success.
    pub async fn watch_to_end(
        &mut self,
        request: &ReleaseRequest,
        console: &mut Console,
    ) -> Result<(), CliError> {
        self.watch(console).await?;
        self.conclude(console)?;

        if !self.options.is_detached {
            let services = request.manifest.services.iter();
            let with_routes = services.filter(|it| !routes::routes_of(&it.spec).is_empty());
            let names = Vec::from_iter(with_routes.map(|service| service.name()));
            routes::report_urls(&names, self.options.is_quiet, self.client, console).await;
        }
        Ok(())
    }

    /// Returns once the release has ended, whatever its outcome. Fails if that is not known.
    pub async fn watch(&mut self, console: &mut Console) -> Result<(), CliError> {
        tokio::select! {
            result = Box::pin(self.follow(console)) => return result,
            _ = tokio::signal::ctrl_c() => {}
        }

        let stack = &self.stack;
        let number = self.status.summary.number;
        console.line("Operation continuing in background.")?;
        console.line(&format!(
            "To cancel it: peer stack cancel {stack} --release {number}"
        ))?;
        Err(CliError::interrupted())
    }

    async fn follow(&mut self, console: &mut Console) -> Result<(), CliError> {
        self.refresh().await?;
        while self.status.summary.state == ReleaseState::Waiting {
            self.print_predecessor(console);
            self.pause().await;
            self.refresh().await?;
        }

        // From its start, a rollback has the notes about what it must leave.
        if self.status.summary.cause == ReleaseCause::Rollback {
            for note in self.status.notes.clone() {
                self.note(note, console);
            }
        }

        // A release that has started keeps its list of services.
        let names = Vec::from_iter(self.status.services.iter().map(|it| it.name.clone()));
        let mut group = ServiceGroup::new(self.options.for_services(), self.client);
        let mut last_round = Instant::now();

        loop {
            self.print_news(&mut group, console).await?;
            if !self.status.summary.state.is_active() {
                return self.show_end(&names, &mut group, console).await;
            }

            if !self.options.is_detached && last_round.elapsed() >= POLL_INTERVAL {
                self.update_group(&names, &mut group);
                group.poll(console).await?;
                last_round = Instant::now();
            }

            self.pause().await;
            self.refresh().await?;
        }
    }

    async fn pause(&mut self) {
        tokio::time::sleep(self.interval).await;
        self.interval = MAX_INTERVAL.min(self.interval * 2);
    }

    /// Reads the release. Outlasts the restart of the agent, and the election of a leader.
    async fn refresh(&mut self) -> Result<(), CliError> {
        let number = self.status.summary.number;
        let path = format!("{}/releases/{number}", stack_path(&self.stack));
        let started = Instant::now();

        let status: ReleaseStatus = loop {
            match self.client.get(&path).await {
                Ok(status) => break status,
                Err(error) if self.is_transient(&error) => {
                    if started.elapsed() >= UNREACHABLE_TIMEOUT {
                        return Err(self.lost_contact(&error.into()));
                    }
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                Err(error) if error.is_not_found() => return Err(self.removed()),
                Err(error) => return Err(self.lost_contact(&error.into())),
            }
        };

        // The numbers of a removed stack start again.
        if status.summary.id != self.status.summary.id {
            return Err(self.removed());
        }
        self.status = status;

        // Without a leader, nothing enforces the timeout.
        if let Some(Nanos(nanos)) = self.options.timeout
            && self.status.summary.state.is_active()
            && self.client.time_without_quorum()
                > UNREACHABLE_TIMEOUT.max(Duration::from_nanos(nanos))
        {
            return Err(self.lost_contact(&CliError::new("timed out waiting for a quorum")));
        }
        Ok(())
    }

    fn is_transient(&self, error: &ApiError) -> bool {
        // A node without a quorum may not have the release yet.
        let is_stale = !self.client.time_without_quorum().is_zero();

        error.may_be_restart()
            || error.is(ErrorCode::NoQuorum)
            || (error.is_not_found() && is_stale)
    }

    fn lost_contact(&self, cause: &CliError) -> CliError {
        let stack = &self.stack;
        let number = self.status.summary.number;

        CliError::outcome_unknown(format!(
            "the outcome of release {number} of stack {stack} is unknown: {cause}"
        ))
        .hint(format!(
            "the release continues in the cluster; see its state on any node with: peer stack \
             history {stack}"
        ))
    }

    fn removed(&self) -> CliError {
        let stack = &self.stack;
        let number = self.status.summary.number;

        CliError::new(format!("stack {stack} was removed during release {number}"))
            .hint("see the client that has removed it with: peer audit")
    }

    /// Prints the number of the running release that this one waits for.
    fn print_predecessor(&mut self, console: &mut Console) {
        if let Some(other) = self.status.waits_for {
            let stack = &self.stack;
            let number = self.status.summary.number;
            let line = format!("Release {number} of stack {stack} is waiting for release {other}");
            self.note(line, console);
        }
    }

    /// Prints a line to stderr, unless it was printed before.
    fn note(&mut self, line: String, console: &mut Console) {
        if !self.printed.contains(&line) {
            console.note(&line);
            self.printed.insert(line);
        }
    }

    /// Prints what has happened since the last poll.
    async fn print_news(
        &mut self,
        group: &mut ServiceGroup<'_>,
        console: &mut Console,
    ) -> Result<(), CliError> {
        let before = self.count_printed();

        // One poll can show both a failure and the rollback that follows it.
        let changes = &self.status.changes;
        let rollback = changes
            .iter()
            .position(|it| it.action == ChangeAction::RollBack);
        self.print_changes(rollback.unwrap_or(changes.len()), console)?;
        self.print_steps(console)?;
        self.explain_failures(group, console).await;
        self.print_changes(self.status.changes.len(), console)?;

        for note in self.status.notes.clone() {
            self.note(note, console);
        }

        // The next draw of the progress must not overwrite the new lines.
        if self.count_printed() != before {
            group.start_below();
        }
        Ok(())
    }

    fn count_printed(&self) -> usize {
        self.printed_changes + self.printed.len() + self.errors.len()
    }

    /// Prints the new changes before the position `end`.
    fn print_changes(&mut self, end: usize, console: &mut Console) -> Result<(), CliError> {
        while self.printed_changes < end {
            let ReleaseChange { action, kind, name } = &self.status.changes[self.printed_changes];
            let verb = match action {
                ChangeAction::Create => "Creating",
                ChangeAction::Remove => "Removing",
                ChangeAction::RollBack => "Rolling back",
                ChangeAction::Update | ChangeAction::Other(_) => "Updating",
            };

            console.line(&format!("{verb} {kind} {name}"))?;
            self.printed_changes += 1;
        }
        Ok(())
    }

    /// Prints the services that need no change, and what the pending ones wait for.
    fn print_steps(&mut self, console: &mut Console) -> Result<(), CliError> {
        let is_undo = self.is_undo();
        let is_running = self.status.summary.state == ReleaseState::Running;
        let stack = &self.stack;
        let mut notes = Vec::new();

        for service in &self.status.services {
            let name = &service.name;
            match service.step {
                ServiceStep::Unchanged if is_undo => notes.push(format!(
                    "service {name} has nothing to roll back: skipped; to go further back, pick a \
                     release N from peer stack history {stack} and run: peer stack rollback --to N \
                     {stack}"
                )),
                _ if self.options.is_quiet => {}
                ServiceStep::Unchanged => {
                    let line = unchanged_line(name);
                    if !self.printed.contains(&line) {
                        console.line(&line)?;
                        self.printed.insert(line);
                    }
                }
                ServiceStep::Pending if is_running && !service.detail.is_empty() => {
                    notes.push(format!("{name}: {}", service.detail));
                }
                _ => {}
            }
        }

        for note in notes {
            self.note(note, console);
        }
        Ok(())
    }

    /// Returns true for a rollback of the last change. It has no manifest of its own.
    fn is_undo(&self) -> bool {
        let summary = &self.status.summary;
        // `files_of` is the release whose manifest applies. A rollback with `--to` has its own.
        summary.cause == ReleaseCause::Rollback && summary.files_of != Some(summary.number)
    }

    /// Gives `group` the services that the release waits for. `names` has those of all services.
    fn update_group<'n>(&self, names: &'n [String], group: &mut ServiceGroup<'n>) {
        let is_rollback = self.status.summary.cause == ReleaseCause::Rollback;

        for (name, service) in names.iter().zip(&self.status.services) {
            let operation = match service.step {
                ServiceStep::Unchanged if self.is_undo() => continue,
                ServiceStep::Unchanged => Operation::Unchanged,
                ServiceStep::Created | ServiceStep::Updated => Operation::Deploy,
                // `Rollback` is an operator's request. `Revert` follows the release's own failure
                // or its cancellation.
                ServiceStep::RolledBack if is_rollback => Operation::Rollback,
                ServiceStep::RolledBack => Operation::Revert,
                ServiceStep::Pending | ServiceStep::Skipped | ServiceStep::Other(_) => continue,
            };

            let is_new = service.step == ServiceStep::Created;
            let crash_policy = if is_new && self.options.shows_details {
                CrashPolicy::ShowLog
            } else {
                CrashPolicy::Ignore
            };

            group.add(name, operation, crash_policy);
            if service.has_converged {
                group.set_converged(name);
            }
        }
    }

    /// Displays the state in which the release has left its services.
    async fn show_end<'n>(
        &self,
        names: &'n [String],
        group: &mut ServiceGroup<'n>,
        console: &mut Console,
    ) -> Result<(), CliError> {
        if self.options.is_detached || names.is_empty() {
            return Ok(());
        }
        self.update_group(names, group);

        if self.status.summary.state.is_success() {
            // Without the list, the display is only less specific.
            let services = services_with_status(&self.stack, self.client).await;
            group.finish(&services.unwrap_or_default(), console).await?;
        } else {
            group.poll(console).await?;
        }

        group.print_closing_lines(console);
        Ok(())
    }
}

fn unchanged_line(service: &str) -> String {
    format!("Unchanged service {service}")
}

/// Describes a change that has taken effect, such as `created service shop_web`.
pub fn describe_change(ReleaseChange { action, kind, name }: &ReleaseChange) -> String {
    let verb = match action {
        ChangeAction::Create => "created",
        ChangeAction::Remove => "removed",
        ChangeAction::RollBack => "rolled back",
        ChangeAction::Update | ChangeAction::Other(_) => "updated",
    };
    format!("{verb} {kind} {name}")
}

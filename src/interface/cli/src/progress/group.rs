//! The progress of the services of a release, with one line each.
//!
//! The group only displays. The cluster decides how the release ends.

use super::hints::{FIX_LINE, HINT_LINE, interrupt_hint, show_advice};
use super::watcher::{ServiceWatcher, service_warnings};
use super::{CrashPolicy, Operation, ProgressDisplay, WaitOptions, WaitTarget, print_task_log};
use crate::client::{Client, POLL_INTERVAL};
use crate::console::Console;
use crate::error::CliError;
use crate::jobs;
use crate::tasks::error;
use peer_api_types::{Node, Service};
use std::collections::{BTreeMap, VecDeque};

/// The number of services that one round polls. The others follow in the next rounds.
const MAX_POLLS_PER_ROUND: usize = 8;
/// The number of scheduled jobs and canary releases whose details are read after a success.
const MAX_FINAL_POLLS: usize = 32;

const CONVERGED: &str = "converged";

/// The displayed services.
pub struct ServiceGroup<'a> {
    client: &'a Client,
    options: WaitOptions,
    display: ProgressDisplay,
    services: BTreeMap<&'a str, WatchedService<'a>>,
    /// The services without an outcome, in the order of their next polls.
    queue: VecDeque<&'a str>,
}

struct WatchedService<'a> {
    watcher: ServiceWatcher<'a>,
    /// The result of the service's change, or `None` while it is in progress.
    outcome: Option<Result<(), CliError>>,
    has_shown_log: bool,
}

impl<'a> ServiceGroup<'a> {
    /// Creates a group without services.
    pub fn new(options: WaitOptions, client: &'a Client) -> Self {
        Self {
            client,
            options,
            display: ProgressDisplay::new(options.quiet),
            services: BTreeMap::new(),
            queue: VecDeque::new(),
        }
    }

    /// Starts to follow an operation on a service, unless the group already follows it.
    pub fn add(&mut self, name: &'a str, operation: Operation, crash_policy: CrashPolicy) {
        let known = self.services.get(name);
        if known.is_some_and(|service| service.watcher.target.operation == operation) {
            return;
        }
        // The service is followed for another operation. Its watcher is replaced below.
        if known.is_some() {
            self.queue.retain(|other| *other != name);
        }

        let target = WaitTarget {
            // The API accepts a name in place of an id.
            id: name,
            display_name: name,
            revision: None,
            operation,
            options: WaitOptions {
                crash_policy,
                ..self.options
            },
            poll_interval: POLL_INTERVAL,
        };

        // The watcher's own display is quiet. It only supplies the summary for the shared display.
        let service = WatchedService {
            watcher: ServiceWatcher::new(&target, ProgressDisplay::new(true), self.client),
            outcome: None,
            has_shown_log: false,
        };
        self.services.insert(name, service);
        self.queue.push_back(name);
    }

    /// Displays a service as converged, and polls it no more.
    pub fn set_converged(&mut self, name: &str) {
        if let Some(service) = self.services.get_mut(name)
            && service.outcome.is_none()
        {
            service.outcome = Some(Ok(()));
            self.display.set(name, CONVERGED);
        }
    }

    /// Makes the next draw start below other output.
    pub fn start_below(&mut self) {
        self.display.start_below();
    }

    /// Returns the latest progress of a service whose change has no outcome.
    pub fn progress_of(&self, name: &str) -> Option<String> {
        let service = self.services.get(name).filter(|it| it.outcome.is_none())?;
        let mut summary = service.watcher.summary();
        if summary.is_empty() {
            return None;
        }

        service.watcher.problems.append_details(&mut summary);
        Some(summary)
    }

    /// Polls the next services that have no outcome, and draws the changed lines.
    pub async fn poll(&mut self, console: &mut Console) -> Result<(), CliError> {
        let services = &self.services;
        self.queue.retain(|name| services[name].outcome.is_none());

        for _ in 0..self.queue.len().min(MAX_POLLS_PER_ROUND) {
            if let Some(service) = self.services.get_mut(self.queue[0]) {
                service.poll(&mut self.display, console).await;
            }
            self.queue.rotate_left(1);
        }

        self.show_hints();
        self.display.draw(console)
    }

    /// Displays the end of a successful release. `listed` has its services with their progress.
    pub async fn finish(
        &mut self,
        listed: &[Service],
        console: &mut Console,
    ) -> Result<(), CliError> {
        let listed = BTreeMap::from_iter(listed.iter().map(|service| (service.name(), service)));

        // Without the nodes, only the warnings about blocked ports are missing.
        let mut nodes: Vec<Node> = Vec::new();
        if listed.values().any(|it| !it.spec.ports().is_empty()) {
            nodes = self.client.get("/nodes").await.unwrap_or_default();
        }

        let mut polls = 0;
        let mut warnings = Vec::new();
        for (name, service) in &mut self.services {
            let mut line = CONVERGED.to_owned();

            if let Some(listed) = listed.get(name) {
                let progress = listed.peer_progress.clone().unwrap_or_default();
                warnings.extend(service_warnings(name, listed, &progress, &nodes));

                let watcher = &mut service.watcher;
                watcher.canary.observe(listed);
                let has_details =
                    watcher.canary.active().is_some() || jobs::is_scheduled(&listed.spec);

                if has_details && polls < MAX_FINAL_POLLS {
                    polls += 1;
                    // `None` selects the service's latest revision.
                    watcher.revision = None;
                    watcher.step(console).await;
                    line = watcher.summary();
                }
            }

            service.outcome = Some(Ok(()));
            self.display.set(name, &line);
        }
        self.display.draw(console)?;

        for warning in warnings {
            console.warn_once(&warning);
        }
        Ok(())
    }

    /// Prints the results of the canary releases.
    pub fn print_closing_lines(&self, console: &mut Console) {
        for service in self.services.values() {
            if service.outcome == Some(Ok(())) {
                service.watcher.print_closing_lines(console);
            }
        }
    }

    /// Shows each hint for the first service that needs it. Setting it for each service would change
    /// the line, and so print it again, on every poll.
    fn show_hints(&mut self) {
        let watchers = || self.services.values().map(|service| &service.watcher);

        if let Some(watcher) = watchers().find(|watcher| watcher.stalled) {
            let hint = interrupt_hint(watcher.target.display_name);
            self.display.set(HINT_LINE, &hint);
        }
        if let Some(advice) = watchers().find_map(|it| it.problems.volume_advice.as_ref()) {
            show_advice(&mut self.display, advice);
        }
        if let Some(fix) = watchers().find_map(|it| error::advice(&it.problems.full_task_error)) {
            self.display.set(FIX_LINE, fix);
        }
    }
}

impl WatchedService<'_> {
    /// Polls the service, and updates its line.
    async fn poll(&mut self, display: &mut ProgressDisplay, console: &mut Console) {
        // A release continues after `peer service scale`, so the latest revision counts.
        self.watcher.revision = None;
        self.outcome = self.watcher.step(console).await;

        self.show_crash_log(display, console).await;
        display.set(self.watcher.target.display_name, &self.status_line());
    }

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
            Some(Ok(())) => CONVERGED.to_owned(),
            // Further lines have the output of a hook.
            Some(Err(error)) => error.message().lines().next().unwrap_or("").to_owned(),
            None => self.watcher.summary(),
        }
    }
}

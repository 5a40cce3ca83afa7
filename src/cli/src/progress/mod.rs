//! Waits for a service to converge and displays the progress, like the docker CLI.
//!
//! The display first counts the running tasks. It then counts down the monitor period, during which
//! no task may fail. The wait fails if the update is paused or rolled back.
//!
//! The CLI polls the current state instead of subscribing to events, so an agent restart only costs
//! a few polls. Keep our own progress lines within 80 columns, because the terminal cuts off longer
//! lines.

mod display;
mod counts;

use super::client::{ApiError, Client, escaped, with_query};
use super::console::Console;
use super::error::CliError;
use super::units::{self, Nanos};
use super::json::{flag, items, number, text};
use super::task_error;
use super::service::{one_error, path};
use display::{OVERALL, Screen};
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use counts::{Course, MAX_ERROR_CHARS, Tally};

/// Default time between two polls.
pub const POLL: Duration = Duration::from_millis(150);
/// How long the agent may be unreachable before the wait fails. This is long enough for an agent
/// restart.
const PATIENCE: Duration = Duration::from_secs(20);
const HINT: &str = "hint";
const WAY_OUT: &str = "to recover";
/// A rollback that has not converged after this many polls (about 30 s) counts as stalled, even if
/// no task reports an error.
const SLOW: usize = 200;
const DEFAULT_MONITOR: Duration = Duration::from_secs(5);

/// A service to wait for, and how to wait for it.
pub struct Wait<'a> {
    /// The service's id.
    pub id: &'a str,
    /// The name or id that the user gave, for use in messages.
    pub shown: &'a str,
    /// The operation that the command started.
    pub doing: Doing,
    /// The timeout and output options.
    pub limits: Limits,
    /// Time between two polls.
    pub poll: Duration,
}

/// Timeout and output options of a wait.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Suppresses the progress output.
    pub quiet: bool,
    /// The wait fails at this time. `None` means no timeout.
    until: Option<Instant>,
}

impl Limits {
    /// Creates the options. The timeout starts now.
    pub fn new(quiet: bool, timeout: Option<Nanos>) -> Self {
        Self { quiet, until: timeout.and_then(|Nanos(nanos)| Instant::now().checked_add(Duration::from_nanos(nanos))) }
    }

    fn are_up(&self) -> bool {
        self.until.is_some_and(|until| Instant::now() >= until)
    }
}

/// The operation whose result is awaited. It determines whether a rollback counts as a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Doing {
    /// The service was created or updated. A rollback is a failure.
    Deploying,
    /// The user requested a rollback, so a rollback is not a failure.
    RollingBack,
    /// The service already had the desired spec. A rollback of an earlier update is not a failure.
    Nothing,
}

/// Waits until the service has converged.
///
/// Fails if the update is paused or rolled back, a job fails, the service is removed, the agent
/// stays unreachable, the timeout expires or the user presses Ctrl-C. The cluster continues the
/// operation regardless.
pub async fn wait(wait: &Wait<'_>, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let mut follow = Follow::new(wait, Screen::new(wait.limits.quiet), client);
    let interrupted = tokio::select! {
        result = follow.run(console) => return result,
        _ = tokio::signal::ctrl_c() => CliError::interrupted(),
    };
    console.line("Operation continuing in background.")?;
    console.line(&format!("Use `peer service ps {}` to check progress.", wait.shown))?;
    Err(interrupted)
}

/// Waits for several services, with one progress line each. Waits for all of them even if some
/// fail, and combines the failures into one error.
pub async fn wait_all(waits: &[Wait<'_>], client: &Client, console: &mut Console) -> Result<(), CliError> {
    let following = follow_all(waits, client, console);
    let interrupted = tokio::select! {
        result = following => return result,
        _ = tokio::signal::ctrl_c() => CliError::interrupted(),
    };
    console.line("Operation continuing in background.")?;
    Err(interrupted)
}

async fn follow_all(waits: &[Wait<'_>], client: &Client, console: &mut Console) -> Result<(), CliError> {
    let mut all: Vec<(Follow<'_>, Option<Result<(), CliError>>)> =
        waits.iter().map(|wait| (Follow::new(wait, Screen::new(true), client), None)).collect();
    let mut screen = Screen::new(waits.iter().all(|wait| wait.limits.quiet));
    while all.iter().any(|(_, ended)| ended.is_none()) {
        for (follow, ended) in all.iter_mut().filter(|(_, ended)| ended.is_none()) {
            *ended = follow.step(console).await;
            let line = match ended {
                Some(Ok(())) => "converged".to_owned(),
                Some(Err(error)) => error.message().to_owned(),
                None => follow.summary(),
            };
            screen.set(follow.wait.shown, &line, None);
        }
        // Show the hint for the first stalled service only. Setting it for each service would
        // change the line, and so print it again, on every poll.
        if let Some((follow, _)) = all.iter().find(|(follow, _)| follow.troubled) {
            screen.set(HINT, &leave_safely(follow.wait.shown), None);
        }
        screen.draw(console)?;
        tokio::time::sleep(POLL).await;
    }
    one_error(all.into_iter().filter_map(|(_, ended)| ended?.err()).collect())
}

/// The state of the wait for one service.
struct Follow<'a> {
    wait: &'a Wait<'a>,
    client: &'a Client,
    screen: Screen,
    /// The local time since which all desired tasks have been running.
    converged: Option<Instant>,
    looks: usize,
    /// True once the service appears unable to converge by itself. The hints have then been
    /// displayed.
    troubled: bool,
    /// The error of a task that was not running at the last poll.
    why: Option<String>,
    /// The reason for an automatic rollback, if one was observed.
    rolled_back: Option<String>,
    heard: Instant,
    /// One warning for each published port and node on which the port cannot be opened.
    blocked: Vec<String>,
}

fn leave_safely(shown: &str) -> String {
    format!("Ctrl-C only stops waiting; details: peer service ps --no-trunc {shown}")
}

/// The result of a successful poll.
enum Look {
    GoOn,
    Converged,
}

/// The error of a poll. An API error may be temporary. A fatal error always ends the wait.
enum Trouble {
    Api(ApiError),
    Final(CliError),
}

impl From<ApiError> for Trouble {
    fn from(error: ApiError) -> Self {
        Trouble::Api(error)
    }
}

impl From<CliError> for Trouble {
    fn from(error: CliError) -> Self {
        Trouble::Final(error)
    }
}

impl<'a> Follow<'a> {
    fn new(wait: &'a Wait<'a>, screen: Screen, client: &'a Client) -> Self {
        let (heard, blocked) = (Instant::now(), Vec::new());
        Self {
            wait,
            client,
            screen,
            converged: None,
            looks: 0,
            troubled: false,
            why: None,
            rolled_back: None,
            heard,
            blocked,
        }
    }

    /// Returns the progress and the current task error, if any, on one line.
    fn summary(&self) -> String {
        let parts = [Some(self.screen.summary()), self.why.clone()].into_iter().flatten();
        parts.filter(|part| !part.is_empty()).collect::<Vec<_>>().join("; ")
    }

    fn too_late(&self) -> CliError {
        let mut told = format!("timed out waiting for service {} to converge", self.wait.shown);
        if !self.summary().is_empty() {
            told.push_str(&format!(": {}", self.summary()));
        }
        CliError::new(told).hint(format!(
            "the operation continues in the background; see task errors with: peer service ps --no-trunc {}",
            self.wait.shown
        ))
    }

    async fn run(&mut self, console: &mut Console) -> Result<(), CliError> {
        loop {
            if let Some(ended) = self.step(console).await {
                return ended;
            }
            tokio::time::sleep(self.wait.poll).await;
        }
    }

    /// Polls once. Returns the result of the wait, or `None` if the wait continues.
    async fn step(&mut self, console: &mut Console) -> Option<Result<(), CliError>> {
        match self.look(console).await {
            Ok(Look::Converged) => return Some(self.end(console)),
            Ok(Look::GoOn) => self.heard = Instant::now(),
            Err(Trouble::Api(ApiError::Unreachable { .. })) if self.heard.elapsed() < PATIENCE => {}
            Err(Trouble::Api(error @ ApiError::Unreachable { .. })) => {
                let hint = format!(
                    "the operation continues in the background; check progress with: peer service ps {}",
                    self.wait.shown
                );
                return Some(Err(CliError::from(error).hint(hint)));
            }
            Err(Trouble::Api(error)) if error.is_not_found() => {
                return Some(Err(CliError::new(format!(
                    "service {} was removed before it converged",
                    self.wait.shown
                ))));
            }
            Err(Trouble::Api(error)) => return Some(Err(error.into())),
            Err(Trouble::Final(error)) => return Some(Err(error)),
        }
        self.wait.limits.are_up().then(|| Err(self.too_late()))
    }

    async fn look(&mut self, console: &mut Console) -> Result<Look, Trouble> {
        let service = self.client.get(&path(self.wait.id)).await?;
        let state = text(&service, "/UpdateStatus/State");
        self.judge(state, text(&service, "/UpdateStatus/Message")).await?;
        let filters = json!({ "_up-to-date": { "true": true }, "service": { self.wait.id: true } }).to_string();
        let tasks = self.client.get(&with_query("/tasks", &[("filters", &filters)])).await?;
        let nodes = self.client.get("/nodes").await?;
        let rolling_back = state.starts_with("rollback");
        let tally = Tally::of(&service, &tasks, &nodes);
        if self.wait.doing == Doing::RollingBack && state.is_empty() && !tally.is_job() {
            // Until the rollback starts, the leader has not checked whether the running tasks may
            // stay on their nodes. They would wrongly count as done.
            self.screen.set(OVERALL, "waiting for the rollback to begin", None);
            self.screen.draw(console)?;
            return Ok(Look::GoOn);
        }
        self.looks += 1;
        let under_way = matches!(state, "updating" | "rollback_started") && !tally.is_job();
        let serving = if under_way { self.serving().await? } else { None };
        tally.show(&mut self.screen, Course { rolling_back, serving });
        self.why = tally.trouble();
        if !self.troubled && (tally.is_troubled() || self.is_stuck(&tally)) {
            self.troubled = true;
            self.screen.set(HINT, &leave_safely(self.wait.shown), None);
            let way = if under_way { self.way_out(rolling_back).await } else { None };
            way.iter().for_each(|way| self.screen.set(WAY_OUT, way, None));
        }
        if let Some(why) = tally.failure() {
            self.screen.draw(console)?;
            let hint = format!(
                "see task errors with: peer service ps --no-trunc {}; run the job again with: peer service update --force {0}",
                self.wait.shown
            );
            return Err(CliError::new(format!("job failed: {why}")).hint(hint).into());
        }
        // A finished job needs no monitor period.
        let monitor = if tally.is_job() { Duration::ZERO } else { monitor(&service, rolling_back) };
        let completed = matches!(state, "completed" | "rollback_completed") && covers(&service, &tally, console.now());
        let verdict = self.verify(&tally, monitor, completed, console);
        self.blocked = blocked(&service, &nodes);
        self.screen.draw(console)?;
        Ok(verdict)
    }

    fn is_stuck(&self, tally: &Tally<'_>) -> bool {
        self.wait.doing == Doing::RollingBack && self.looks >= SLOW && !tally.converged()
    }

    /// Returns the number of running tasks of the service, across all revisions.
    async fn serving(&self) -> Result<Option<u64>, ApiError> {
        let filters = json!({ "id": { self.wait.id: true } }).to_string();
        let found = self.client.get(&with_query("/services", &[("status", "true"), ("filters", &filters)])).await?;
        Ok(items(&found).first().map(|service| number(service, "/ServiceStatus/RunningTasks")))
    }

    /// Returns the command that recovers from a failing rollout: a rollback to the revision that is
    /// still serving, if known. A rollback without `--to` could select a revision that also fails.
    async fn way_out(&self, rolling_back: bool) -> Option<String> {
        let shown = self.wait.shown;
        let history = self.client.get(&format!("/peer/services/{}/history", escaped(self.wait.id))).await;
        // Ignore errors: without the history, the hint is only less specific.
        let history = history.unwrap_or_default();
        match items(&history).iter().find(|revision| flag(revision, "/Fallback")) {
            Some(revision) => Some(format!("peer service rollback --to {} {shown}", number(revision, "/Number"))),
            None if rolling_back => {
                Some(format!("peer service rollback --to N {shown} (find N with: peer service history {shown})"))
            }
            None => None,
        }
    }

    /// Returns " (error)" for the task whose id ends `message`, or "" if no error is available.
    async fn reason_of(&self, message: &str) -> String {
        let Some((_, task)) = message.rsplit_once(" task ") else { return String::new() };
        // Ignore errors: the detail is optional, and the task may have been deleted.
        let task = self.client.get(&format!("/tasks/{}", escaped(task))).await.unwrap_or_default();
        match text(&task, "/Status/Err") {
            "" => String::new(),
            error => format!(" ({})", task_error::short(error.strip_prefix("task: ").unwrap_or(error), MAX_ERROR_CHARS)),
        }
    }

    /// Checks the update state. Fails if the update or rollback is paused. Records an automatic
    /// rollback, so that the wait fails once the service has converged.
    async fn judge(&mut self, state: &str, message: &str) -> Result<(), CliError> {
        let shown = self.wait.shown;
        match state {
            "paused" => {
                let way = self.way_out(false).await.unwrap_or_else(|| format!("peer service rollback {shown}"));
                let why = self.reason_of(message).await;
                Err(CliError::new(format!("service update paused: {message}{why}"))
                    .hint(format!("see task errors with: peer service ps --no-trunc {shown}; roll back with: {way}")))
            }
            "rollback_paused" => {
                let way = self.way_out(true).await.unwrap_or_default();
                let why = self.reason_of(message).await;
                Err(CliError::new(format!("service rollback paused: {message}{why}")).hint(format!(
                    "see task errors with: peer service ps --no-trunc {shown}; try another revision with: {way}"
                )))
            }
            "rollback_started" | "rollback_completed" if self.wait.doing == Doing::Deploying => {
                if self.rolled_back.is_none() {
                    // The rollback may finish between two polls. The message then reports its
                    // completion instead of its cause.
                    let started = state == "rollback_started" && !message.is_empty();
                    let why = if started { message } else { "update rolled back due to failure of new tasks" };
                    self.screen.set("rollback", why, None);
                    self.rolled_back = Some(why.to_owned());
                }
                Ok(())
            }
            "rollback_started" => {
                self.screen.set("rollback", "manually requested rollback", None);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Counts down the monitor period, which starts when the last task starts running. `completed`
    /// means that the leader has already observed the full period.
    fn verify(&mut self, tally: &Tally, monitor: Duration, completed: bool, console: &Console) -> Look {
        if !tally.converged() {
            if self.converged.take().is_some() {
                // The count also drops when more tasks are replaced or a node is lost. Those are
                // not task failures.
                let why =
                    if tally.has_failure() { "Detected task failure" } else { "Waiting for the rest of the tasks" };
                self.screen.set("verify", why, None);
            }
            return Look::GoOn;
        }
        let since = *self.converged.get_or_insert_with(Instant::now);
        // If the tasks were already running at the first poll, that time counts towards the monitor
        // period.
        let before = if self.looks == 1 { tally.running_for(console.now()) } else { Duration::ZERO };
        if let Some(earlier) = Instant::now().checked_sub(before).filter(|earlier| *earlier < since) {
            self.converged = Some(earlier);
        }
        let left = monitor.saturating_sub(self.converged.map_or(Duration::ZERO, |since| since.elapsed()));
        if completed || left.is_zero() || tally.is_empty() {
            return Look::Converged;
        }
        let seconds = left.as_nanos().div_ceil(1_000_000_000);
        self.screen.set("verify", &format!("Waiting {seconds} seconds to verify that tasks are stable..."), None);
        Look::GoOn
    }

    fn end(&mut self, console: &mut Console) -> Result<(), CliError> {
        self.screen.set("verify", &format!("Service {} converged", self.wait.id), None);
        self.screen.draw(console)?;
        for port in &self.blocked {
            console.warn(port);
        }
        match &self.rolled_back {
            None => Ok(()),
            Some(why) => Err(CliError::new(format!("service update rolled back: {why}"))
                .hint(format!("see task errors with: peer service ps --no-trunc {}", self.wait.shown))),
        }
    }
}

/// Returns true if all running tasks started before the update completed. A task that started later
/// has not passed its monitor period yet.
fn covers(service: &Value, tally: &Tally, now: jiff::Timestamp) -> bool {
    let since = units::age(text(service, "/UpdateStatus/CompletedAt"), now);
    since.is_none_or(|since| tally.running_for(now) >= since)
}

/// Returns a warning for each published port that a live node cannot open. This is not an error,
/// because other nodes can still serve the port.
fn blocked(service: &Value, nodes: &Value) -> Vec<String> {
    let ports = service.pointer("/Endpoint/Ports").map(items).unwrap_or_default();
    let ports: Vec<String> = ports.iter().map(|port| number(port, "/PublishedPort").to_string()).collect();
    let mut blocked = Vec::new();
    for node in items(nodes).iter().filter(|node| text(node, "/Status/State") != "down") {
        for port in &ports {
            let why = text(node, &format!("/PeerStatus/BlockedPorts/{port}"));
            if !why.is_empty() {
                let name = text(node, "/Description/Hostname");
                blocked.push(format!("published port {port} can't be opened on {name}: {why}"));
            }
        }
    }
    blocked
}

fn monitor(service: &Value, rolling_back: bool) -> Duration {
    let config = if rolling_back { "/Spec/RollbackConfig/Monitor" } else { "/Spec/UpdateConfig/Monitor" };
    service.pointer(config).and_then(Value::as_u64).map_or(DEFAULT_MONITOR, Duration::from_nanos)
}

/// Returns how long a running task has been running.
fn ran_for(task: &Value, now: jiff::Timestamp) -> Duration {
    units::age(text(task, "/Status/Timestamp"), now).unwrap_or_default()
}

#[cfg(test)]
mod tests;

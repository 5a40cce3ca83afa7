//! The wait for one condition in `depends_on`.
//!
//! The cluster reports when a dependency has met its condition, and when its rollout has failed. By
//! default, however, it restarts the tasks of a new service indefinitely. The wait therefore also
//! counts the failures of tasks.

use crate::client::{ApiError, Client, with_query};
use crate::console::Console;
use crate::error::CliError;
use crate::list::encode_filters;
use crate::progress::{self, Milestone, WaitTarget, failure_key};
use peer_api_types::{Task, TaskState};
use peer_compose::{Condition, Dependency};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// A dependency has failed when one of its replicas has failed this many times.
const MAX_FAILURES: usize = 3;
/// The same limit for a service that must complete. Such a service often exits until its own
/// database accepts connections.
const MAX_FAILURES_BEFORE_COMPLETION: usize = 10;
/// How long a dependency in the short syntax may take to start.
const OPTIONAL_START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the agent may be unreachable. This is long enough for an agent restart.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Swarm's error for a task whose health check has failed. The API has no code for it.
const UNHEALTHY: &str = "unhealthy container";

/// Whether a dependency still delays its dependents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readiness {
    Waiting,
    /// The condition is met, or an optional dependency has failed.
    Released,
}

/// The state of the wait for one dependency.
pub struct DependencyWait {
    dependency: Dependency,
    readiness: Readiness,
    started: Instant,
    last_response: Instant,
    /// The replica and the time of each failure that the first poll found. These failures are from
    /// before this deploy. `None` until that poll.
    earlier_failures: Option<BTreeSet<(String, String)>>,
    /// The times of the later failures, by replica.
    failures: BTreeMap<String, BTreeSet<String>>,
    /// The error of a task at the last poll.
    task_error: Option<String>,
}

impl DependencyWait {
    /// Starts the wait.
    pub fn new(dependency: Dependency) -> Self {
        Self {
            dependency,
            readiness: Readiness::Waiting,
            started: Instant::now(),
            last_response: Instant::now(),
            earlier_failures: None,
            failures: BTreeMap::new(),
            task_error: None,
        }
    }

    /// Polls `target`, which the service `dependent` waits for. Fails if a required dependency has
    /// failed, or the deploy has timed out.
    pub async fn poll(
        &mut self,
        dependent: &str,
        target: &WaitTarget<'_>,
        client: &Client,
        console: &mut Console,
    ) -> Result<Readiness, CliError> {
        if self.readiness == Readiness::Released {
            return Ok(Readiness::Released);
        }

        let name = target.display_name;
        let goal = self.goal();
        match self.poll_condition(target, client).await {
            Ok(true) => self.readiness = Readiness::Released,
            Ok(false) if target.options.has_timed_out() => {
                let mut message = format!(
                    "service {dependent} was not deployed: timed out waiting for {name} to {goal}"
                );
                if let Some(error) = &self.task_error {
                    message.push_str(&format!(": {error}"));
                }
                return Err(CliError::new(message).hint(see_tasks(name)));
            }
            Ok(false) if target.options.quiet => {}
            Ok(false) => {
                console.note_once(&format!("{dependent}: waiting for {name} to {goal}"));
                if let Some(error) = &self.task_error {
                    console.note_once(&format!("{name}: {error}"));
                }
            }
            Err(cause) if self.dependency.required => {
                let message = format!(
                    "service {dependent} was not deployed, because {name} did not {goal}: {}",
                    cause.message()
                );
                let hint = cause.hint_text().map_or(see_tasks(name), str::to_owned);
                return Err(CliError::new(message).hint(hint).with_code_of(&cause));
            }
            Err(cause) => {
                let cause = cause.message();
                console.warn(&format!("no longer waiting for {name} to {goal}: {cause}"));
                self.readiness = Readiness::Released;
            }
        }

        Ok(self.readiness)
    }

    fn goal(&self) -> &'static str {
        match self.dependency.condition {
            Condition::Started => "start",
            Condition::Healthy => "become healthy",
            Condition::Completed => "complete",
        }
    }

    /// Reads the dependency's tasks, records their failures, and returns whether the condition is
    /// met. Fails with the cause if the dependency has failed.
    async fn poll_condition(
        &mut self,
        target: &WaitTarget<'_>,
        client: &Client,
    ) -> Result<bool, CliError> {
        let tasks = match up_to_date_tasks(target.id, client).await {
            Ok(tasks) => tasks,
            Err(error)
                if error.may_be_restart() && self.last_response.elapsed() < UNREACHABLE_TIMEOUT =>
            {
                return Ok(false);
            }
            Err(error) => return Err(error.into()),
        };
        self.last_response = Instant::now();

        let milestone = match self.dependency.condition {
            Condition::Started => Milestone::Started,
            Condition::Healthy => Milestone::Converged,
            Condition::Completed => Milestone::Completed,
        };
        match progress::has_reached(target, milestone, client).await {
            Ok(true) => return Ok(true),
            Ok(false) => {}
            // The agent has stopped since the first request. The next poll waits for it.
            Err(_) if up_to_date_tasks(target.id, client).await.is_err() => return Ok(false),
            Err(error) => return Err(error),
        }

        self.task_error = tasks
            .iter()
            .map(|task| task.status.plain_error())
            .find(|error| !error.is_empty())
            .map(str::to_owned);
        self.check_failures(&tasks)?;
        if !self.dependency.required {
            self.check_can_start(&tasks)?;
        }
        Ok(false)
    }

    /// Records the failed tasks. Fails if a replica is unhealthy or has failed too often.
    fn check_failures(&mut self, tasks: &[Task]) -> Result<(), CliError> {
        let failed = tasks.iter().filter(|task| has_failed(task));
        let earlier = self
            .earlier_failures
            .get_or_insert_with(|| failed.clone().map(failure_key).collect());

        let condition = self.dependency.condition;
        for task in failed {
            let key = failure_key(task);
            if earlier.contains(&key) {
                continue;
            }

            let error = task.status.plain_error();
            if condition == Condition::Healthy && error.contains(UNHEALTHY) {
                return Err(CliError::new(error));
            }

            let (replica, time) = key;
            let times = self.failures.entry(replica).or_default();
            times.insert(time);

            let count = times.len();
            if failure_limit(condition, task).is_some_and(|limit| count >= limit) {
                return Err(CliError::new(format!(
                    "a task failed {count} times: {error}"
                )));
            }
        }

        Ok(())
    }

    /// Fails if an optional dependency has no task that can start. It may need something that its
    /// dependent has yet to release.
    fn check_can_start(&self, tasks: &[Task]) -> Result<(), CliError> {
        if let Some(error) = &self.task_error
            && tasks.iter().all(is_blocked)
        {
            return Err(CliError::new(error.as_str()));
        }

        let is_late = self.started.elapsed() > OPTIONAL_START_TIMEOUT;
        if self.dependency.condition == Condition::Started && is_late {
            let seconds = OPTIONAL_START_TIMEOUT.as_secs();
            return Err(CliError::new(format!("no task started within {seconds} s")));
        }

        Ok(())
    }
}

/// Returns the tasks of the latest spec of the service with this id.
pub async fn up_to_date_tasks(service: &str, client: &Client) -> Result<Vec<Task>, ApiError> {
    let filters = [("_up-to-date", "true"), ("service", service)];
    let filters = encode_filters(&filters).unwrap_or_default();
    client
        .get(&with_query("/tasks", &[("filters", &filters)]))
        .await
}

/// Returns true if the task has failed, or could not be started.
pub fn has_failed(task: &Task) -> bool {
    matches!(task.status.state, TaskState::Failed | TaskState::Rejected)
}

/// Returns true if an error keeps the task from starting.
fn is_blocked(task: &Task) -> bool {
    let state = &task.status.state;
    matches!(state, TaskState::Pending | TaskState::Rejected) && !task.status.err.is_empty()
}

/// Returns the number of failures that ends the wait. Returns `None` if the restart policy has
/// `max_attempts`, because the cluster then reports the failure itself.
fn failure_limit(condition: Condition, task: &Task) -> Option<usize> {
    let policy = task.spec.restart_policy.as_ref();
    if policy.and_then(|policy| policy.max_attempts).unwrap_or(0) > 0 {
        return None;
    }

    match condition {
        Condition::Started | Condition::Healthy => Some(MAX_FAILURES),
        Condition::Completed => Some(MAX_FAILURES_BEFORE_COMPLETION),
    }
}

fn see_tasks(service: &str) -> String {
    format!("see task errors with: peer service ps --no-trunc {service}")
}

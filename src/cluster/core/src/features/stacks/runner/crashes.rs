//! The failures of a service's tasks while a release waits for it.
//!
//! By default, the nodes restart the tasks of a new service indefinitely, so its verdict never
//! reports a failure. A release therefore counts the failed attempts itself.

use crate::features::stacks::Deployed;
use crate::state::cluster::ClusterState;
use peer_model::ids::TaskId;
use peer_model::stacks::Failure;
use peer_model::tasks::{EndReason, PastAttempt};
use peer_model::tasks::{Slot, Task, TaskPhase, TaskStatus};
use peer_model::time::MonoTime;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A replica keeps crashing once it has failed this many times.
pub const REPEATED_CRASHES: usize = 3;
/// How long a replica of a new service may keep crashing. It may need another one that is starting.
const CRASH_TIMEOUT: Duration = Duration::from_secs(120);
/// How long no task of a service may be able to start before the service counts as stuck.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(15);

/// The failures of one service's up-to-date tasks.
#[derive(Default)]
pub struct Crashes {
    /// The failed attempts seen so far, as pairs of task and attempt number. `None` before the
    /// first observation. The failures that it finds are from before the wait, and are not counted.
    known: Option<BTreeSet<(TaskId, u32)>>,
    replicas: BTreeMap<Slot, Replica>,
    /// The task that failed last, or else one that is not ready.
    suspect: Option<TaskId>,
    /// The latest error of a task, or why it has no node.
    error: Option<String>,
    /// Since when an error keeps a task from starting.
    blocked_since: Option<MonoTime>,
    /// True if an error keeps every task from starting.
    is_blocked: bool,
    /// True once a health check has failed.
    is_unhealthy: bool,
    /// True once a replica has failed after it had kept crashing for [`CRASH_TIMEOUT`].
    is_overdue: bool,
}

struct Replica {
    first_failure: MonoTime,
    failures: usize,
}

impl Crashes {
    /// Records the state of the tasks of the service `name`.
    pub fn observe(&mut self, name: &str, cluster: &ClusterState, now: MonoTime) {
        let Some(Deployed { service, .. }) = Deployed::find(name, cluster) else {
            return;
        };
        let store = &cluster.store;
        let is_first = self.known.is_none();
        let mut known = self.known.take().unwrap_or_default();

        let mut tasks = 0;
        let mut blocked_tasks = 0;
        for task in store.tasks_of(service.id) {
            if !task.desired.is_live() || !cluster.is_up_to_date(task, service.current) {
                continue;
            }
            let status = store.status_of(task);

            for attempt in status.into_iter().flat_map(failed_attempts) {
                let is_new = known.insert((task.id, attempt.attempt));
                if is_new && !is_first {
                    self.count_failure(task, attempt, now);
                }
            }

            tasks += 1;
            if let Some(obstacle) = obstacle(task, status) {
                self.error = Some(obstacle.to_owned());
                blocked_tasks += 1;
            }
            if status.is_some_and(|status| status.phase == TaskPhase::Starting) {
                self.suspect.get_or_insert(task.id);
            }
        }

        self.known = Some(known);
        self.is_blocked = blocked_tasks > 0 && blocked_tasks == tasks;
        self.blocked_since = (blocked_tasks > 0).then(|| self.blocked_since.unwrap_or(now));
    }

    fn count_failure(&mut self, task: &Task, attempt: PastAttempt, now: MonoTime) {
        let replica = self.replicas.entry(task.slot).or_insert(Replica {
            first_failure: now,
            failures: 0,
        });
        replica.failures += 1;

        // Only a new failure can exceed the time limit, so a replica that has recovered never does.
        let keeps_crashing = replica.failures >= REPEATED_CRASHES;
        self.is_overdue |= keeps_crashing && now.since(replica.first_failure) >= CRASH_TIMEOUT;
        self.is_unhealthy |= attempt.end_reason == EndReason::Unhealthy;
        self.suspect = Some(task.id);
        self.error = Some(attempt.error);
    }

    /// Returns the highest number of failures of one replica.
    pub fn most_failures(&self) -> usize {
        let counts = self.replicas.values().map(|replica| replica.failures);
        counts.max().unwrap_or(0)
    }

    /// Returns true if a replica keeps crashing, or a task has long been unable to start.
    pub fn is_stuck(&self, now: MonoTime) -> bool {
        let is_long = |since: MonoTime| now.since(since) >= BLOCKED_TIMEOUT;
        self.most_failures() >= REPEATED_CRASHES || self.blocked_since.is_some_and(is_long)
    }

    pub fn is_blocked(&self) -> bool {
        self.is_blocked
    }

    pub fn is_unhealthy(&self) -> bool {
        self.is_unhealthy
    }

    pub fn is_overdue(&self) -> bool {
        self.is_overdue
    }

    /// Returns the task whose log probably shows why the service does not converge.
    pub fn suspect(&self) -> Option<TaskId> {
        self.suspect
    }

    /// Returns the latest error of a task, or an empty string.
    pub fn error(&self) -> &str {
        self.error.as_deref().unwrap_or_default()
    }

    /// Returns a failure of the service `name`. The latest error of a task follows `message`.
    pub fn failure(&self, name: &str, mut message: String) -> Failure {
        if let Some(error) = &self.error {
            message = format!("{message}: {error}");
        }

        Failure {
            service: name.to_owned(),
            message,
            hint: see_tasks(name),
            task: self.suspect,
            ..Failure::default()
        }
    }

    /// Returns the failure of a service that [is overdue](Self::is_overdue).
    pub fn limit_failure(&self, name: &str) -> Failure {
        let minutes = CRASH_TIMEOUT.as_secs() / 60;
        let message =
            format!("the tasks of service {name} have kept failing for {minutes} minutes");

        let mut failure = self.failure(name, message);
        failure.hint += "; to wait longer, set --timeout";
        failure
    }
}

/// Iterates over the recorded attempts that have failed.
fn failed_attempts(status: &TaskStatus) -> impl Iterator<Item = PastAttempt> {
    // Phases are ordered. `Failed` and all later ones are unsuccessful ends.
    let past = status
        .past_attempts
        .iter()
        .filter(|it| it.phase >= TaskPhase::Failed);
    let current = (status.phase >= TaskPhase::Failed).then(|| status.current_attempt());
    past.cloned().chain(current)
}

/// Returns the error that keeps a task from starting, if there is one.
fn obstacle<'a>(task: &'a Task, status: Option<&'a TaskStatus>) -> Option<&'a str> {
    let error = match status {
        Some(status) if status.phase == TaskPhase::Rejected => &status.error,
        None if task.node.is_none() => &task.message,
        _ => return None,
    };
    (!error.is_empty()).then_some(error)
}

/// Returns the hint for a failure of the service `name`.
pub fn see_tasks(name: &str) -> String {
    format!("see task errors with: peer service ps --no-trunc {name}")
}

//! The health of one live task: whether it runs, and what keeps it from running.
//!
//! A task that is not running has a grace period, so that an ordinary start is no condition. The
//! period is short if the task is known to be blocked, and longer while it makes progress.
//!
//! This file classifies the task. `failures` finds its recent failures and detects a crash loop,
//! and `obstacles` words the causes and fixes.
//!
//! An *obstacle* is what keeps one task from running. An *attempt* is one run of a task's
//! container. A task's *successor* is the task that replaces it in its slot.

mod failures;
mod obstacles;

use crate::machinery::planning::node_info;
use crate::machinery::query::Query;
use crate::machinery::query::describe::age;
use crate::state::cluster::ClusterState;
use peer_api_types::Severity;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::spec::{DEFAULT_STOP_GRACE, ServiceSpec};
use peer_model::tasks::EndReason;
use peer_model::tasks::{DesiredState, Task, TaskPhase, TaskStatus};
use peer_model::time::WallTime;
use std::time::Duration;

/// The grace period of a task that has no node, or that has just failed.
pub const BLOCKED_GRACE: Duration = Duration::from_secs(10);
/// The grace period of a task that its node has not begun to prepare.
const ACCEPT_GRACE: Duration = Duration::from_secs(30);
/// The grace period of each later phase of a start.
pub const PROGRESS_GRACE: Duration = Duration::from_secs(60);

/// What keeps a task from running.
#[derive(Debug, Clone)]
pub struct Obstacle {
    /// A warning if the task is expected to start without an operator.
    pub severity: Severity,
    /// A clause that starts with the task's name.
    pub cause: String,
    /// What the operator can do next.
    pub fix: String,
}

/// The state of a live task.
#[derive(Debug)]
pub enum TaskHealth {
    /// The task is ready.
    Running,
    /// The task has exited with 0, and its spec does not require it to run now.
    Succeeded,
    /// The task is not ready, but within its grace period.
    Starting,
    /// The task exits again and again. It may be running at this instant.
    CrashLoop(Obstacle),
    /// The task has failed, and its restart policy allows no further attempt.
    GaveUp(Obstacle),
    /// The task's grace period has passed.
    Blocked(Obstacle),
}

/// Returns how long the spec lets a replacement wait on purpose.
pub fn replacement_pause(spec: &ServiceSpec) -> Duration {
    let delay = spec.update.delay.max(spec.rollback.delay);
    let monitor = spec.update.monitor.max(spec.rollback.monitor);
    let stop_grace = spec.task.container.stop_grace.unwrap_or(DEFAULT_STOP_GRACE);
    delay.saturating_add(monitor).saturating_add(stop_grace)
}

/// Returns the commands that show what `service` requires, and the nodes' labels and resources.
pub fn placement_fix(service: &str) -> String {
    format!(
        "compare `peer service inspect --pretty {service}` with `peer node inspect --pretty $(peer \
         node ls -q)`, and update the service or a node"
    )
}

/// One attempt that ended although its task should have continued.
struct Failure<'a> {
    at: WallTime,
    phase: TaskPhase,
    error: &'a str,
    end_reason: EndReason,
}

impl Failure<'_> {
    fn reason(&self) -> &str {
        if self.error.is_empty() {
            return "its container exited, and its restart policy starts it again";
        }

        self.error
    }
}

/// A live task with everything that determines its health.
pub struct LiveTask<'a> {
    pub query: Query<'a>,
    pub service_name: &'a str,
    pub task: &'a Task,
    /// The spec of the task's revision.
    pub spec: &'a ServiceSpec,
    /// All tasks of its slot, including those that have ended.
    pub slot: &'a [&'a Task],
}

impl LiveTask<'_> {
    /// Returns the task's state.
    pub fn health(&self) -> TaskHealth {
        let status = self.query.cluster.store.status_of(self.task);
        if status.is_some_and(|status| self.has_succeeded(status)) {
            return TaskHealth::Succeeded;
        }

        let Some(node) = self.task.node else {
            return self.health_without_node();
        };
        if let Some(status) = status
            && status.will_not_restart
        {
            return TaskHealth::GaveUp(self.exhausted_restarts(status));
        }

        if self.query.is_lost(self.task) {
            let cause = "was lost with its node, and its restart policy allows no replacement";
            let fix = format!(
                "restore the node, or start the service again with `peer service update --force {}`",
                self.service_name
            );
            return TaskHealth::GaveUp(self.obstacle(cause, fix));
        }

        // The node is unavailable, so the status that it last reported is outdated.
        if let Some(problem) = self.query.unavailability(node) {
            let reason = self.query.data_wait_reason(self.task);
            let reason = reason.unwrap_or_else(|| problem.to_owned());
            let fix = "restore its node, which `peer node ls` shows";
            return TaskHealth::Blocked(self.waiting(&reason, fix));
        }

        match status {
            Some(status) => self.health_with_status(status),
            None if age(&self.query, self.task.updated) < ACCEPT_GRACE => TaskHealth::Starting,
            None => {
                let fix = "run `peer doctor` on its node";
                TaskHealth::Blocked(self.waiting("its node has not reported it", fix))
            }
        }
    }

    fn has_succeeded(&self, status: &TaskStatus) -> bool {
        status.phase == TaskPhase::Complete && self.spec.may_complete()
    }

    fn health_without_node(&self) -> TaskHealth {
        let is_new = age(&self.query, self.task.created) < BLOCKED_GRACE;
        if is_new || is_injected(Bug::HidesPendingTasks) {
            return TaskHealth::Starting;
        }

        // A volume is held, and its tasks stay stopped, while its data is copied, as in a move.
        if let Some(obstacle) = self.held_volume() {
            return TaskHealth::Blocked(obstacle);
        }

        let fix = placement_fix(self.service_name);
        let mut obstacle = self.waiting(&self.task.message, &fix);

        // The task's message only suggests moving the data, which cannot help if no node matches.
        if self.placement_excludes_data() {
            obstacle.fix = format!(
                "if a constraint is outdated, for example after a node was renamed, change it with \
                 `peer service update {}`; otherwise {}",
                self.service_name, obstacle.fix
            );
        }
        TaskHealth::Blocked(obstacle)
    }

    /// Returns true if the node of one of the task's volumes does not meet its placement rules.
    fn placement_excludes_data(&self) -> bool {
        let ClusterState { store, specs, .. } = self.query.cluster;
        // A claim is a volume that ties the task to a node. The volume's binding names that node.
        let claims = specs.claims(self.task, store);

        claims
            .iter()
            .filter_map(|claim| store.volume(&claim.name))
            .filter_map(|binding| node_info(binding.node, self.query.cluster))
            .any(|node| !node.meets_placement(self.spec))
    }

    fn health_with_status(&self, status: &TaskStatus) -> TaskHealth {
        let failures = self.recent_failures(status.since);
        if let Some(obstacle) = self.crash_loop(status, &failures) {
            return TaskHealth::CrashLoop(obstacle);
        }
        if status.phase == TaskPhase::Running {
            return TaskHealth::Running;
        }

        // A single failure is reported only if the restart does not succeed soon.
        if let Some(last) = failures.last() {
            if failures.len() == 1 && age(&self.query, last.at) < BLOCKED_GRACE {
                return TaskHealth::Starting;
            }

            let cause = format!("is not running after a failure: {}", last.reason());
            return TaskHealth::Blocked(self.obstacle(&cause, self.failure_fix(last.phase)));
        }

        let since = status.since.max(self.task.updated);
        if age(&self.query, since) < self.grace(status.phase) {
            return TaskHealth::Starting;
        }
        TaskHealth::Blocked(
            self.held_volume()
                .unwrap_or_else(|| self.slow_start(status)),
        )
    }

    /// Returns how long a task may stay in a phase before `Running`.
    fn grace(&self, phase: TaskPhase) -> Duration {
        let container = &self.spec.task.container;
        let extra = match (phase, &container.healthcheck) {
            (TaskPhase::Pending | TaskPhase::Assigned | TaskPhase::Accepted, _) => {
                return ACCEPT_GRACE;
            }
            (TaskPhase::Starting, Some(check)) => check.start_period.saturating_add(check.interval),
            // The task waits for its turn, and for the task that it replaces.
            _ if self.task.desired == DesiredState::Ready => replacement_pause(self.spec),
            _ => Duration::ZERO,
        };

        PROGRESS_GRACE.saturating_add(extra)
    }
}

//! The texts that explain why a task is not running, and what the operator can do about it.
//!
//! Each text is an `Obstacle`: a cause, a fix and a severity.

use super::{LiveTask, Obstacle};
use crate::state::cluster::ClusterState;
use peer_api_types::Severity;
use peer_model::tasks::{Task, TaskPhase, TaskStatus};

impl LiveTask<'_> {
    /// Describes a task that has stayed in one phase of its start for too long.
    pub(super) fn slow_start(&self, status: &TaskStatus) -> Obstacle {
        let detail = if status.error.is_empty() {
            &status.message
        } else {
            &status.error
        };
        let cause = format!("is still in the state {}: {detail}", status.phase.as_str());
        let mut obstacle = self.obstacle(&cause, self.failure_fix(status.phase));

        // The download of a large image is slow, but it ends by itself.
        if status.phase == TaskPhase::Preparing {
            obstacle.severity = Severity::Warning;
        }
        obstacle
    }

    pub(super) fn exhausted_restarts(&self, status: &TaskStatus) -> Obstacle {
        let reason = if status.error.is_empty() {
            "its container exited"
        } else {
            status.error.as_str()
        };
        let fix = format!(
            "{}; to start it again, run `peer service update --force {}`",
            self.failure_fix(status.phase),
            self.service_name
        );

        let cause = format!("has ended, and its restart policy allows no restart: {reason}");
        self.obstacle(&cause, fix)
    }

    /// Describes a task that stays because its `successor` has failed, if it has.
    pub fn failed_replacement(&self, successor: &Task) -> Option<Obstacle> {
        let status = self.query.cluster.store.status_of(successor)?;
        // Only `Rejected` comes after `Failed`, and both are failures.
        if status.phase < TaskPhase::Failed {
            return None;
        }

        let cause = format!(
            "stays, because its replacement on {} has failed: {}",
            self.query.hostname(status.node),
            status.error
        );
        Some(self.obstacle(&cause, self.failure_fix(status.phase)))
    }

    /// Describes an outdated task whose replacement has not failed.
    pub fn awaited_update(&self) -> Obstacle {
        let fix = "check with `peer node ls` that its node is active and has disk space";
        Obstacle {
            severity: Severity::Warning,
            ..self.obstacle("has not been replaced yet", fix.to_owned())
        }
    }

    /// Describes the copy of a volume for which the task waits, if there is one. During the copy, a
    /// *hold* in the volume's record (its *binding*) keeps its tasks stopped.
    pub(super) fn held_volume(&self) -> Option<Obstacle> {
        let ClusterState { store, specs, .. } = self.query.cluster;
        for claim in specs.claims(self.task, store) {
            if let Some(hold) = store
                .volume(&claim.name)
                .and_then(|binding| binding.stopping_hold())
            {
                let activity = hold.purpose.participle();
                let cause = format!("waits while volume {} is being {activity}", claim.name);
                let fix = "wait until `peer volume ls` shows that the copy has ended";
                return Some(Obstacle {
                    severity: Severity::Warning,
                    ..self.obstacle(&cause, fix.to_owned())
                });
            }
        }
        None
    }

    /// Describes a task that waits for `reason`. A reason about a volume ends with its own advice,
    /// which replaces `fix`.
    pub(super) fn waiting(&self, reason: &str, fix: &str) -> Obstacle {
        let (reason, fix) = match reason.rsplit_once(": ") {
            Some((reason, advice)) if advice.contains("`peer ") => (reason, advice),
            _ => (reason, fix),
        };

        self.obstacle(&format!("is waiting: {reason}"), fix.to_owned())
    }

    /// Returns the command that shows more about an attempt in `phase`.
    pub(super) fn failure_fix(&self, phase: TaskPhase) -> String {
        let name = self.service_name;
        match phase {
            TaskPhase::Failed => format!("read its last lines with `peer service crashes {name}`"),
            TaskPhase::Starting | TaskPhase::Complete => {
                format!("read its output with `peer service logs {name}`")
            }
            _ => format!("see the details with `peer service ps --no-trunc {name}`"),
        }
    }

    /// Returns an error whose cause is the task's name and node, followed by `predicate`, such as
    /// "is waiting".
    pub(super) fn obstacle(&self, predicate: &str, fix: String) -> Obstacle {
        let name = self.query.task_name(self.task.id).unwrap_or_default();
        let place = match self.task.node {
            Some(node) => format!(" on {}", self.query.hostname(node)),
            None => String::new(),
        };

        Obstacle {
            severity: Severity::Error,
            cause: format!("{name}{place} {predicate}"),
            fix,
        }
    }
}

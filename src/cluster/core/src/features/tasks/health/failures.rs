//! The recent failures in a task's slot, and the detection of a crash loop.

use super::{Failure, LiveTask, Obstacle};
use crate::machinery::query::describe::phase_age;
use peer_model::tasks::{Task, TaskPhase, TaskStatus};
use peer_model::time::WallTime;
use std::time::Duration;

/// This many exits within [`FAILURE_WINDOW`] are a crash loop.
const CRASH_LOOP_EXITS: usize = 3;

const FAILURE_WINDOW: Duration = Duration::from_secs(10 * 60);

/// A crash loop has ended once the task has run for twice the time between its last two exits,
/// clamped to these bounds.
const MIN_STABLE_RUN: Duration = Duration::from_secs(30);

const MAX_STABLE_RUN: Duration = Duration::from_secs(3 * 60);

/// This is longer than a short run and the longest restart backoff together. A task that goes this
/// long without an exit has really run.
const LONG_RUN: Duration = Duration::from_secs(90);

impl<'a> LiveTask<'a> {
    /// Returns the failures in the slot shortly before `latest`, oldest first. Earlier tasks of the
    /// same revision count, because the leader moves a failing task to another node.
    pub(super) fn recent_failures(&self, latest: WallTime) -> Vec<Failure<'a>> {
        let store = &self.query.cluster.store;
        let mut failures = Vec::new();

        for task in self.slot {
            if task.revision != self.task.revision {
                continue;
            }
            let Some(status) = store.status_of(task) else {
                continue;
            };

            // An earlier task counts only if it failed shortly before this one was created.
            // Otherwise it had recovered, and was replaced for another reason, such as a drain.
            // This task's own failures are later than its creation, so they always count.
            let of_task = self.failures_of(task, status);
            let last = of_task.last();
            if last.is_some_and(|last| self.task.created.since(last.at) < LONG_RUN) {
                failures.extend(of_task);
            }
        }

        failures.retain(|failure| latest.since(failure.at) < FAILURE_WINDOW);
        failures.sort_by_key(|failure| failure.at);
        failures
    }

    /// Returns the recorded failures of one task of the slot, oldest first.
    fn failures_of(&self, task: &Task, status: &'a TaskStatus) -> Vec<Failure<'a>> {
        // Every attempt is a candidate. The loop below keeps those that have really failed.
        let past = status.past_attempts.iter().map(|past| Failure {
            at: past.since,
            phase: past.phase,
            error: &past.error,
            end_reason: past.end_reason,
        });
        let current = Failure {
            at: status.since,
            phase: status.phase,
            error: &status.error,
            end_reason: status.end_reason,
        };

        let mut failures = Vec::new();
        let mut previous_end = task.created;
        for attempt in past.chain([current]) {
            // Some programs exit after a time on purpose, and rely on their restart.
            let is_planned =
                attempt.phase == TaskPhase::Complete && attempt.at.since(previous_end) >= LONG_RUN;
            previous_end = attempt.at;

            if !is_planned && self.is_unexpected_end(&attempt) {
                failures.push(attempt);
            }
        }
        failures
    }

    /// Returns true if the attempt has failed, or has exited with 0 although it should keep
    /// running. An end caused by an outage or by lost contact with the leader does not count.
    fn is_unexpected_end(&self, attempt: &Failure<'_>) -> bool {
        match attempt.phase {
            TaskPhase::Complete => !self.spec.may_complete(),
            TaskPhase::Failed | TaskPhase::Rejected => attempt.end_reason.is_crash(),
            _ => false,
        }
    }

    /// Describes the task's crash loop, unless it has had too few exits or runs stably again.
    pub(super) fn crash_loop(
        &self,
        status: &TaskStatus,
        failures: &[Failure<'_>],
    ) -> Option<Obstacle> {
        // A rejected attempt has never started, so it is no crash.
        let exits: Vec<&Failure<'_>> = failures
            .iter()
            .filter(|failure| failure.phase != TaskPhase::Rejected)
            .collect();
        if exits.len() < CRASH_LOOP_EXITS {
            return None;
        }
        let [.., previous, last] = exits[..] else {
            return None;
        };

        let stable_run = (last.at.since(previous.at) * 2).clamp(MIN_STABLE_RUN, MAX_STABLE_RUN);
        if status.phase == TaskPhase::Running && phase_age(&self.query, status) >= stable_run {
            return None;
        }

        let cause = format!("ends again and again: {}", last.reason());
        Some(self.obstacle(&cause, self.failure_fix(last.phase)))
    }
}

//! The task reaper, which keeps a limited history of ended tasks and deletes the rest.
//!
//! To *reap* a task is to delete its record. A slot's *history* is its latest ended tasks, which
//! `peer service ps` shows. An *orphan* is a task whose service was removed. The slot of an
//! at-most-once task gets no other running task until that task has certainly stopped.

use super::soft_state::SoftState;
use super::worklist::Scope;
use super::{Change, Plan, PlanContext, ServiceReconciler};
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::probes;
use peer_model::tasks::TaskReason;
use peer_model::tasks::{DesiredState, Slot, Task, TaskPhase, TaskStatus};
use peer_model::time::{MonoTime, WallTime};
use peer_scheduler::NodeInfo;
use std::collections::BTreeMap;
use std::time::Duration;

/// Shut-down tasks are deleted after their node has been down for this long. If the node returns,
/// the deletion markers (tombstones) of their records make it stop the containers.
const LOST_NODE_RETENTION: Duration = Duration::from_secs(24 * 60 * 60);
/// How long a scheduled job keeps its latest failed task beyond the task history.
const FAILURE_RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// An ended task in its slot's history. The fields are compared in order, and newer is higher.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct HistoryEntry {
    /// The monotonic clock comes first. If the wall clock were set back, the newest tasks would be
    /// deleted first, and the slot's retry count would be lost with them.
    ended: Option<MonoTime>,
    created: WallTime,
    id: TaskId,
}

/// Returns whether the task has ended, was never placed, or is on a node that is not expected to
/// report again.
fn is_reapable(
    task: &Task,
    status: Option<&TaskStatus>,
    nodes: &BTreeMap<NodeId, NodeInfo>,
    soft_state: &SoftState,
    now: MonoTime,
) -> bool {
    let Some(node) = task.node else { return true };

    let is_node_removed = nodes.get(&node).is_some_and(|info| info.spec.removed);
    let is_node_gone = soft_state
        .down_for(node, now)
        .is_some_and(|downtime| downtime >= LOST_NODE_RETENTION);
    let has_exited = status.is_some_and(TaskStatus::has_exited);
    is_node_removed || is_node_gone || has_exited
}

/// Returns what is left of [`FAILURE_RETENTION`] for a failed task that was shut down. It uses the
/// wall clock, so that a new leader does not start the period again.
fn remaining_failure_retention(task: &Task, now: WallTime) -> Duration {
    FAILURE_RETENTION.saturating_sub(now.since(task.updated))
}

impl ServiceReconciler<'_> {
    /// Deletes the stopped tasks of the loaded slots, except for each slot's history.
    pub(super) fn reap(&mut self, soft_state: &SoftState) {
        let mut histories: BTreeMap<Slot, Vec<HistoryEntry>> = BTreeMap::new();
        let mut to_delete = Vec::new();

        for task in self.tasks.all().filter(|task| !task.desired.is_live()) {
            // The record of an at-most-once task keeps other tasks of its slot from starting.
            if let Some(until) = self.may_run_until(task, soft_state) {
                self.worklist
                    .set_timer(task.service, Some(task.slot), until);
                continue;
            }

            let status = self.tasks.status(task.id);
            if !is_reapable(task, status, self.nodes, soft_state, self.now.mono)
                || self.records_needed_result(task)
            {
                continue;
            }

            if self.belongs_in_history(task) {
                histories.entry(task.slot).or_default().push(HistoryEntry {
                    ended: soft_state.ended_since(task.id),
                    created: task.created,
                    id: task.id,
                });
            } else {
                to_delete.push(task.id);
            }
        }

        for history in histories.into_values() {
            to_delete.extend(self.prune_history(history));
        }

        for id in to_delete {
            self.tasks.remove(id);
        }
    }

    /// Returns the tasks that no longer fit in one slot's `history`. A scheduled job keeps its
    /// latest failure for longer, and gets a timer for the end of that time.
    fn prune_history(&mut self, mut history: Vec<HistoryEntry>) -> Vec<TaskId> {
        // Always keep the newest task, because the slot's retry backoff is computed from it.
        let keep_count = self.input.history_limit.max(1);

        history.sort_unstable();
        // This only records that a test has reached a rare case.
        if history.len() > keep_count && history[0].created > self.now.wall {
            probes::hit("a task from before the clock was set back was pruned first");
        }

        let displaced = history.iter().rev().skip(keep_count);
        let mut pruned: Vec<TaskId> = displaced.map(|entry| entry.id).collect();

        if let Some(failure) = self.latest_failure_of_schedule(&history)
            && pruned.contains(&failure)
        {
            let task = &self.tasks[failure];
            let slot = task.slot;
            let remaining = remaining_failure_retention(task, self.now.wall);

            self.wake_at(slot, self.now.mono + remaining);
            if !remaining.is_zero() {
                pruned.retain(|id| *id != failure);
            }
        }

        pruned
    }

    /// Returns whether later reconciliations still need the result of this stopped task.
    fn records_needed_result(&self, task: &Task) -> bool {
        if self.records_job_progress(task) {
            return true;
        }

        // Without this record, a failed update would run a completed one-shot task again.
        self.is_desired(task.slot) && self.has_completed_previous_revision(task)
    }

    /// Returns the newest unsuccessful task in the sorted `history` of a scheduled job. Later runs
    /// would otherwise displace its log before an operator has read it.
    fn latest_failure_of_schedule(&self, history: &[HistoryEntry]) -> Option<TaskId> {
        let spec = self.specs.get(&self.target_revision());
        if spec.is_none_or(|spec| spec.schedule.is_none()) {
            return None;
        }

        let mut newest_first = history.iter().rev().map(|entry| entry.id);
        newest_first.find(|id| self.phase(*id) != TaskPhase::Complete)
    }

    /// Returns whether the task has completed in a job's current run, or has the committed
    /// permission to start in it. Such tasks are the only record of the job's progress.
    fn records_job_progress(&self, task: &Task) -> bool {
        if self.is_granted(task) {
            return true;
        }

        // The desired states are ordered, and `Remove` is the last: the task is not to be kept.
        let is_kept_result =
            self.phase(task.id) == TaskPhase::Complete && task.desired < DesiredState::Remove;
        if !is_kept_result || !self.is_in_current_run(task) {
            return false;
        }

        let spec = self.specs.get(&self.target_revision());
        spec.is_some_and(|spec| spec.mode.is_job())
    }

    /// Returns whether a stopped task is kept until newer tasks displace it from the history.
    fn belongs_in_history(&self, task: &Task) -> bool {
        if task.desired != DesiredState::Shutdown {
            return false;
        }

        // A task that never reached a node has nothing to show.
        let (Some(node), Some(status)) = (task.node, self.tasks.status(task.id)) else {
            return false;
        };

        // A removed node never sends a final status. Its tasks would appear to run forever.
        if !status.has_ended() && self.is_removed(node) {
            return false;
        }

        // A replica's history goes when its slot is scaled down. The slot of a node keeps its
        // history.
        let has_slot = self.is_desired(task.slot) || matches!(task.slot, Slot::Node(_));
        has_slot || self.is_of_rejected_canary(task)
    }
}

/// Stops the tasks of removed services and deletes them once they have ended.
pub(super) fn reap_orphans(
    service: ServiceId,
    scope: &Scope,
    soft_state: &SoftState,
    context: &mut PlanContext,
    plan: &mut Plan,
) {
    let input = context.input;
    let now = context.now;
    context.worklist.cancel_timers(service, scope);

    for task in scope.tasks(service, input.records) {
        plan.visited_tasks += 1;

        // The record of an at-most-once task stays for as long as the task may be running.
        let spec = input.specs.get(&task.revision);
        let may_run_until =
            spec.and_then(|spec| soft_state.permits.may_run_until(task, spec, now.mono));
        if let Some(until) = may_run_until {
            context.worklist.set_timer(service, Some(task.slot), until);
        }

        let status = input.records.status(task);
        if may_run_until.is_none() && is_reapable(task, status, input.nodes, soft_state, now.mono) {
            plan.changes.push(Change::RemoveTask(task.id));
        } else if task.desired < DesiredState::Remove {
            plan.changes.push(Change::PutTask(Task {
                desired: DesiredState::Remove,
                updated: now.wall,
                reason: TaskReason::ServiceRemoved,
                message: "service removed".to_owned(),
                ..task.clone()
            }));
        }
    }
}

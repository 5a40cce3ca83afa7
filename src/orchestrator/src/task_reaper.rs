//! The task reaper, which keeps a limited history of ended tasks and deletes the rest.

use super::soft_state::SoftState;
use super::worklist::Scope;
use super::{Change, Plan, PlanContext, ServiceReconciler};
use peer_model::ids::{NodeId, ServiceId};
use peer_model::task::{DesiredState, Slot, Task, TaskPhase, TaskStatus};
use peer_model::time::MonoTime;
use peer_scheduler::NodeInfo;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

/// Shut-down tasks are deleted after their node has been down for this long. If the node returns,
/// the tombstones make it stop the containers.
const LOST_NODE_RETENTION: Duration = Duration::from_secs(24 * 60 * 60);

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
    let removed = nodes.get(&node).is_some_and(|n| n.spec.removed);
    let lost = soft_state
        .down_for(node, now)
        .is_some_and(|downtime| downtime >= LOST_NODE_RETENTION);
    removed || lost || status.is_some_and(|s| s.has_ended())
}

impl ServiceReconciler<'_> {
    pub(super) fn reap(&mut self, soft_state: &SoftState) {
        let mut history = Vec::new();
        let mut to_delete = Vec::new();
        // The completed tasks of a job's current run are the only record of its progress.
        let is_job = self
            .specs
            .get(&self.target_revision())
            .is_some_and(|spec| spec.mode.is_job());
        for task in self.tasks.all().filter(|t| !t.desired.is_live()) {
            let status = self.tasks.status(task.id);
            if let Some(until) = self.may_run_until(task, soft_state) {
                self.worklist
                    .set_timer(task.service, Some(task.slot), until);
                continue;
            }
            if !is_reapable(task, status, self.nodes, soft_state, self.now.mono) {
                continue;
            }
            let is_current_run = is_job && task.revision == self.service.current;
            if is_current_run
                && task.desired < DesiredState::Remove
                && self.phase(task.id) == TaskPhase::Complete
            {
                continue;
            }
            // A removed node never sends a final status. Its non-terminal tasks would otherwise
            // appear to run forever.
            let removed = task
                .node
                .and_then(|node| self.nodes.get(&node))
                .is_some_and(|n| n.spec.removed);
            let has_valid_status = status.is_some_and(|s| s.has_ended() || !removed);
            let belongs_in_history =
                task.desired == DesiredState::Shutdown && task.node.is_some() && has_valid_status;
            let has_slot = self.is_desired(task.slot) || matches!(task.slot, Slot::Node(_));
            if belongs_in_history && (has_slot || self.is_of_rejected_canary(task)) {
                // Order by the monotonic clock first. If the wall clock were set back, the newest
                // tasks would be deleted first, and the slot's retry count would be lost with them.
                let ended = soft_state.ended_since(task.id);
                history.push((task.slot, Reverse((ended, task.created, task.id))));
            } else {
                to_delete.push(task.id);
            }
        }
        history.sort_unstable();
        for ended in history.chunk_by(|(first, _), (next, _)| first == next) {
            // Always keep the newest task, because the slot's retry backoff is computed from it.
            to_delete.extend(
                ended
                    .iter()
                    .skip(self.input.history_limit.max(1))
                    .map(|(_, Reverse((.., id)))| *id),
            );
        }
        to_delete.into_iter().for_each(|id| self.tasks.remove(id));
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
    let (input, now) = (context.input, context.now);
    context.worklist.cancel_timers(service, scope);
    for task in scope.tasks(service, input.records) {
        plan.visited_tasks += 1;
        let spec = input.specs.get(&task.revision);
        let until = spec.and_then(|spec| soft_state.permits.may_run_until(task, spec, now.mono));
        until
            .into_iter()
            .for_each(|until| context.worklist.set_timer(service, Some(task.slot), until));
        if until.is_none()
            && is_reapable(
                task,
                input.records.status(task),
                input.nodes,
                soft_state,
                now.mono,
            )
        {
            plan.changes.push(Change::RemoveTask(task.id));
        } else if task.desired < DesiredState::Remove {
            let message = "service removed".to_owned();
            let updated = now.wall;
            plan.changes.push(Change::PutTask(Task {
                desired: DesiredState::Remove,
                updated,
                message,
                ..task.clone()
            }));
        }
    }
}

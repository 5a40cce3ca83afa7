//! The task reaper, which keeps a limited history of ended tasks and deletes the rest.

use super::slots::Slots;
use super::*;
use std::cmp::Reverse;

/// Shut-down tasks are deleted after their node has been down for this long. If the node returns,
/// the tombstones make it stop the containers.
const LOST_FOR_GOOD: Duration = Duration::from_secs(24 * 60 * 60);

/// Returns whether the task has ended, was never placed, or is on a node that is not expected to
/// report again.
fn is_gone(
    task: &Task,
    status: Option<&TaskStatus>,
    nodes: &BTreeMap<NodeId, NodeInfo>,
    memory: &Memory,
    now: Mono,
) -> bool {
    let Some(node) = task.node else { return true };
    let removed = nodes.get(&node).is_some_and(|n| n.policy.removed);
    let lost = memory.down_for(node, now).is_some_and(|for_| for_ >= LOST_FOR_GOOD);
    removed || lost || status.is_some_and(|s| s.is_over())
}

impl ServicePlan<'_> {
    pub(super) fn reap(&mut self, slots: &Slots, memory: &Memory) {
        let mut history = Vec::new();
        let mut forget = Vec::new();
        // A job's completed tasks are the only record of its progress, so they are kept.
        let is_job = self.specs.get(&self.target()).is_some_and(|spec| spec.mode.is_job());
        for task in self.tasks.all().filter(|t| !t.desired.is_live()) {
            let status = self.tasks.status(task.id);
            let may_run = self.may_run(task, memory).is_some();
            if may_run || !is_gone(task, status, self.nodes, memory, self.now.mono) {
                continue;
            }
            if is_job && task.desired < Desired::Remove && self.phase(task.id) == TaskPhase::Complete {
                continue;
            }
            // A removed node never sends a final status. Its non-terminal tasks would otherwise
            // appear to run forever.
            let removed = task.node.and_then(|node| self.nodes.get(&node)).is_some_and(|n| n.policy.removed);
            let told = status.is_some_and(|s| s.is_over() || !removed);
            let keeps = task.desired == Desired::Shutdown && task.node.is_some() && told;
            if keeps && (slots.wanted.contains(&task.slot) || matches!(task.slot, Slot::Node(_))) {
                // Order by the monotonic clock first. If the wall clock were set back, the newest
                // tasks would be deleted first, and the slot's retry count would be lost with them.
                let ended = memory.ended_since(task.id);
                history.push((task.slot, Reverse((ended, task.created, task.id))));
            } else {
                forget.push(task.id);
            }
        }
        history.sort_unstable();
        for ended in history.chunk_by(|(one, _), (next, _)| one == next) {
            // Always keep the newest task, because the slot's retry backoff is computed from it.
            forget.extend(ended.iter().skip(self.history.max(1)).map(|(_, Reverse((.., id)))| *id));
        }
        self.tasks.remove(forget);
    }
}

/// Stops the tasks of removed services and deletes them once they have ended.
pub(super) fn orphans(view: &View, memory: &Memory, now: Now, out: &mut Plan) {
    for Orphan { task, status, spec } in &view.orphans {
        let until = spec.as_ref().and_then(|spec| memory.permits.may_run(task, spec, now.mono));
        out.wake = sooner(out.wake, until);
        if until.is_none() && is_gone(task, *status, view.nodes, memory, now.mono) {
            out.changes.push(Change::RemoveTask(task.id));
        } else if task.desired < Desired::Remove {
            let message = "service removed".to_owned();
            let updated = now.wall;
            out.changes.push(Change::PutTask(Task { desired: Desired::Remove, updated, message, ..(*task).clone() }));
        }
    }
}

//! Forgetting: what has ended is kept a while as history and then removed.

use super::slots::Slots;
use super::*;
use std::cmp::Reverse;

/// Tasks that a lost node was told to give up are forgotten after this; its containers, should it return, are
/// stopped by the tombstone.
const LOST_FOR_GOOD: Duration = Duration::from_secs(24 * 60 * 60);

/// Nothing of it runs any more, or nobody will ever know.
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
        // What is done of a job is known by its tasks alone.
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
            // Of a node that was removed no last word comes any more: what it said last would stand for ever.
            let removed = task.node.and_then(|node| self.nodes.get(&node)).is_some_and(|n| n.policy.removed);
            let told = status.is_some_and(|s| s.is_over() || !removed);
            let keeps = task.desired == Desired::Shutdown && task.node.is_some() && told;
            if keeps && (slots.wanted.contains(&task.slot) || matches!(task.slot, Slot::Node(_))) {
                // By our own clock first: a wall clock that was set back would have the latest forgotten at once, and how
                // often a slot was tried lately with them.
                let ended = memory.ended_since(task.id);
                history.push((task.slot, Reverse((ended, task.created, task.id))));
            } else {
                forget.push(task.id);
            }
        }
        history.sort_unstable();
        for ended in history.chunk_by(|(one, _), (next, _)| one == next) {
            // The last one always stays: when a slot is tried again goes by it.
            forget.extend(ended.iter().skip(self.history.max(1)).map(|(_, Reverse((.., id)))| *id));
        }
        self.tasks.remove(forget);
    }
}

/// Tasks of services that are gone: stopped, then forgotten.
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

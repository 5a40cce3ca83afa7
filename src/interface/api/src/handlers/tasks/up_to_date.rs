//! The task filter `_up-to-date`, which selects the tasks that have their service's current spec.
//!
//! The docker CLI waits for a rollout by counting the tasks that pass this filter. The filter
//! therefore hides the tasks that would make the wait hang or end too early.
//!
//! A *live* task is one that should run, now or soon. The `slots` of a canary release are the
//! replicas that get the new spec first.

use peer_core::view::TaskView;
use peer_model::ids::{NodeId, TaskId};
use peer_model::nodes::Availability;
use peer_model::tasks::Slot;
use peer_operations::Snapshot;
use std::collections::BTreeSet;

/// The filter for one snapshot of the cluster.
pub(super) struct UpToDateFilter {
    /// The up-to-date tasks that would mislead the docker CLI.
    hidden: BTreeSet<TaskId>,
}

impl UpToDateFilter {
    pub(super) fn new(snapshot: &Snapshot) -> Self {
        let mut hidden = blocked_replacements(snapshot);
        hidden.extend(last_canary_tasks(snapshot));
        Self { hidden }
    }

    pub(super) fn includes(&self, view: &TaskView) -> bool {
        let is_hidden = is_retired_global_task(view) || self.hidden.contains(&view.task.id);
        view.up_to_date && !is_hidden
    }
}

/// Returns whether this is a global service's task on a node that should no longer run it. The
/// docker CLI must not wait for it.
fn is_retired_global_task(view: &TaskView) -> bool {
    matches!(view.task.slot, Slot::Node(_)) && !view.task.desired.is_live()
}

/// Returns the unassigned replacements of up-to-date tasks that still run on a drained node. The
/// old task keeps serving until another node is available, so the docker CLI must not wait for the
/// replacement.
fn blocked_replacements(snapshot: &Snapshot) -> BTreeSet<TaskId> {
    let drained = snapshot
        .nodes
        .iter()
        .filter(|node| node.spec.availability == Availability::Drain);
    let drained: BTreeSet<NodeId> = drained.map(|node| node.id).collect();

    let serving: BTreeSet<TaskId> = snapshot
        .tasks
        .iter()
        .filter(|view| view.up_to_date && view.task.desired.is_live() && view.is_running())
        .filter(|view| view.task.node.is_some_and(|node| drained.contains(&node)))
        .map(|view| view.task.id)
        .collect();

    snapshot
        .tasks
        .iter()
        .map(|view| &view.task)
        .filter(|task| task.node.is_none())
        .filter(|task| task.replaces.is_some_and(|old| serving.contains(&old)))
        .map(|task| task.id)
        .collect()
}

/// Returns the running tasks that complete the replica count while a canary release is in progress.
/// The docker CLI stops waiting once that many up-to-date tasks run, so it must not see them yet.
fn last_canary_tasks(snapshot: &Snapshot) -> BTreeSet<TaskId> {
    let mut last_slots = BTreeSet::new();
    for view in &snapshot.services {
        let canary = view
            .rollout
            .as_ref()
            .and_then(|rollout| rollout.canary.as_ref());
        let Some(canary) = canary.filter(|canary| canary.phase.is_active()) else {
            continue;
        };

        // The CLI keeps waiting as long as it sees one task fewer than the service needs.
        let visible = (view.desired as usize).saturating_sub(1);
        for number in canary.slots.iter().skip(visible) {
            last_slots.insert((view.service.id, Slot::Replica(*number)));
        }
    }

    let is_last = |view: &&TaskView| {
        view.is_running() && last_slots.contains(&(view.task.service, view.task.slot))
    };
    snapshot
        .tasks
        .iter()
        .filter(is_last)
        .map(|view| view.task.id)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::views;

    #[test]
    fn replacement_is_blocked_only_while_old_task_is_on_drained_node() {
        let mut snapshot = views::snapshot();
        let id = TaskId::from_u128(99);
        let mut replacement = snapshot.tasks[0].clone();
        replacement.task.replaces = Some(replacement.task.id);
        replacement.task.id = id;
        replacement.task.node = None;
        replacement.status = None;
        snapshot.tasks.push(replacement);
        assert_eq!(blocked_replacements(&snapshot), BTreeSet::new());

        snapshot.nodes[0].spec.availability = Availability::Drain;
        assert_eq!(blocked_replacements(&snapshot), BTreeSet::from([id]));
    }
}

//! Slots: the set that a service should have, and the role of each task within a slot.
//!
//! A *slot* is one replica's position in a service, which successive tasks fill. A replicated
//! service has numbered slots, and a global service has one for each node. A slot is *desired* if
//! the service should have it, and *loaded* if this reconciliation has read its tasks. *Canary
//! slots* are additional ones for a canary release (see [`crate::canary`]).
//!
//! The [crate's documentation](crate#terms) defines *live*, *serving*, *outdated* and *lost*.

use super::slot_index::Mark;
use super::soft_state::SoftState;
use super::{NeedsAllSlots, ServiceReconciler};
use peer_model::canary::CanaryPhase;
use peer_model::ids::{NodeId, TaskId};
use peer_model::nodes::{Availability, EngineState, Liveness};
use peer_model::record::RevisionId;
use peer_model::services::rollout::Rollout;
use peer_model::spec::{Mode, ServiceSpec};
use peer_model::tasks::{DesiredState, Slot, Task};
use peer_model::time::WallTime;
use peer_scheduler::NodeInfo;
use std::collections::{BTreeMap, BTreeSet};

/// The live tasks of one slot.
#[derive(Debug, Default, Clone)]
pub(super) struct SlotTasks {
    /// The task that serves the slot, or is expected to.
    pub(super) current: Option<TaskId>,
    /// The task that is replacing `current`.
    pub(super) successor: Option<TaskId>,
    /// Any further live tasks: standby tasks, and those of leaders that had not seen each other's
    /// writes.
    pub(super) surplus: Vec<TaskId>,
}

/// The rank of a live task within its slot. The lowest value is preferred, and the fields are
/// compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct TaskRank {
    is_not_serving: bool,
    is_on_lost_node: bool,
    is_only_prepared: bool,
    is_outdated: bool,
    is_provisional: bool,
    created: WallTime,
    id: TaskId,
}

/// The rank of a slot in a scale-down. The highest value is removed first, and the fields are
/// compared in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct RemovalRank {
    /// See [`ServiceReconciler::is_obsolete_after_canary`].
    is_obsolete: bool,
    /// True if no task of the slot is on the node that has its bound volumes.
    lacks_data: bool,
    is_not_serving: bool,
    /// The number of the service's slots that stay on the node when this slot is removed. The
    /// maximum for a slot that has no node.
    crowding: usize,
    slot: Slot,
}

impl ServiceReconciler<'_> {
    /// Determines the slots that a long-running service should have, and loads them.
    ///
    /// After a reconciliation, exactly the desired slots have a live task. They stay desired until
    /// the service or a node changes, or until something else adds or stops a task.
    pub(super) fn update_desired_slots(&mut self, spec: &ServiceSpec) -> Result<(), NeedsAllSlots> {
        if self.has_all_slots {
            self.select_slots(spec);
            return Ok(());
        }

        for slot in self.tasks.slots() {
            if self.is_desired(slot) != self.has_live_task(slot) {
                return Err(NeedsAllSlots);
            }
        }
        Ok(())
    }

    /// Determines the desired slots, and loads them. All slots that have a task must be loaded.
    pub(super) fn select_slots(&mut self, spec: &ServiceSpec) {
        let mut desired = match spec.mode {
            Mode::Replicated(replicas) => self.replica_slots(replicas),
            Mode::Global | Mode::GlobalJob => self.node_slots(spec),
            Mode::ReplicatedJob { .. } => BTreeSet::new(),
        };
        self.remove_slots_held_by_jobs(spec, &mut desired);
        desired.extend(self.desired_canary_slots(spec, &desired));

        for slot in &desired {
            self.tasks.load(*slot);
        }
        self.index.replace(Mark::Desired, desired);
    }

    pub(super) fn is_desired(&self, slot: Slot) -> bool {
        self.index.slots(Mark::Desired).contains(&slot)
    }

    pub(super) fn has_live_task(&self, slot: Slot) -> bool {
        self.tasks.live_in_slot(slot).next().is_some()
    }

    /// Stops the tasks of slots that are no longer desired.
    pub(super) fn stop_undesired_slots(&mut self, spec: &ServiceSpec) {
        let undesired = self
            .tasks
            .ids_where(|task| task.desired < DesiredState::Remove && !self.is_desired(task.slot));

        for id in undesired {
            let task = &self.tasks[id];

            // A task that is shut down stays in the history, and a removed one is deleted.
            let keeps_history = matches!(spec.mode, Mode::Global)
                || !task.desired.is_live()
                || self.is_of_rejected_canary(task);
            let desired = if keeps_history {
                DesiredState::Shutdown
            } else {
                DesiredState::Remove
            };

            let reason = self.slot_removal_reason(task);
            self.advance_desired_state(id, desired, reason);
        }
    }

    /// Returns the message for a task whose slot is no longer desired.
    fn slot_removal_reason(&self, task: &Task) -> &'static str {
        let was_just_promoted = self.rollout.as_ref().is_some_and(has_promoted_canary)
            && !self.stored_rollout.is_some_and(has_promoted_canary);

        match task.slot {
            Slot::Replica(_) if self.is_canary_slot(task.slot) && self.is_outdated(task) => {
                "canary release ended"
            }
            Slot::Replica(_) if self.lends_volumes() => "a one-off task needs its volume",
            Slot::Replica(_) if was_just_promoted => "replaced by update",
            Slot::Replica(_) => "scaled down",
            Slot::Node(node) if self.is_drained(node) => "node is drained",
            Slot::Node(_) => "node is no longer eligible",
        }
    }

    // ---- Replicated services

    /// Returns `replicas` slots that are not canary slots. Scaling down keeps the best slots, and
    /// scaling up uses the lowest free numbers. Slots that completed before a restore count, but
    /// are not returned.
    fn replica_slots(&self, replicas: u32) -> BTreeSet<Slot> {
        let replicas = (replicas as usize).saturating_sub(self.restored_slot_count());
        let mut desired: BTreeSet<Slot> = self
            .tasks
            .live()
            .map(|task| task.slot)
            .filter(|slot| matches!(slot, Slot::Replica(_)) && !self.is_canary_slot(*slot))
            .collect();

        if desired.len() > replicas {
            // The slots to keep sort first.
            let mut ranks = self.rank_for_removal(&desired);
            ranks.sort_unstable();
            for rank in &ranks[replicas..] {
                desired.remove(&rank.slot);
            }
        }

        let mut number = 1;
        while desired.len() < replicas {
            let slot = Slot::Replica(number);
            if !self.is_canary_slot(slot) && !self.ended_before_restore(slot) {
                desired.insert(slot);
            }
            number += 1;
        }

        desired
    }

    /// Returns the number of slots that need no task, because they completed before a restore.
    pub(super) fn restored_slot_count(&self) -> usize {
        let run = self.service.restored_progress();
        run.map_or(0, |run| run.completed.len())
    }

    /// Returns one rank for each of `slots`. Every slot must have a live task.
    fn rank_for_removal(&self, slots: &BTreeSet<Slot>) -> Vec<RemovalRank> {
        let mut by_node: BTreeMap<Option<NodeId>, Vec<RemovalRank>> = BTreeMap::new();
        for &slot in slots {
            let has_data = self
                .tasks
                .live_in_slot(slot)
                .any(|task| self.is_with_data(task));
            let rank = RemovalRank {
                is_obsolete: self.is_obsolete_after_canary(slot),
                lacks_data: !has_data,
                is_not_serving: !self.is_slot_serving(slot),
                crowding: 0,
                slot,
            };
            by_node
                .entry(self.node_of_slot(slot))
                .or_default()
                .push(rank);
        }

        // A node loses its slots from the end, so a slot's position is the number of slots that the
        // node still has when that slot is removed.
        for (node, ranks) in &mut by_node {
            ranks.sort_unstable();
            for (position, rank) in ranks.iter_mut().enumerate() {
                rank.crowding = if node.is_some() { position } else { usize::MAX };
            }
        }
        let mut ranks: Vec<RemovalRank> = by_node.into_values().flatten().collect();

        // If each slot has its own volume, the lowest numbers stay, as in a Kubernetes StatefulSet.
        if self.slots_have_own_volumes() {
            for rank in &mut ranks {
                rank.lacks_data = false;
                rank.is_not_serving = false;
                rank.crowding = 0;
            }
        }

        ranks
    }

    /// Returns the node of one of the slot's live tasks. A serving task is preferred.
    fn node_of_slot(&self, slot: Slot) -> Option<NodeId> {
        let live = self.tasks.live_in_slot(slot);
        let preferred = live.min_by_key(|task| (!self.is_serving(task), task.id))?;
        preferred.node
    }

    /// Returns whether the live tasks do not all claim the same volumes.
    fn slots_have_own_volumes(&self) -> bool {
        let mut distinct_claims: BTreeSet<Vec<String>> = BTreeSet::new();
        for task in self.tasks.live() {
            let names = self.claims(task).into_iter().map(|claim| claim.name);
            distinct_claims.insert(names.collect());
        }
        distinct_claims.len() > 1
    }

    /// Returns whether the rollout began with a canary release, and all live tasks of the slot must
    /// be replaced. Such slots are removed first, so that the former canary slots stay after a
    /// promotion.
    fn is_obsolete_after_canary(&self, slot: Slot) -> bool {
        let has_canary = self
            .rollout
            .as_ref()
            .is_some_and(|rollout| rollout.canary.is_some());
        if !has_canary {
            return false;
        }

        let revision = self.revision_for_new_tasks(slot);
        self.tasks
            .live_in_slot(slot)
            .all(|task| self.needs_replacement(task, revision))
    }

    // ---- Global services

    /// Returns a global service's slots: every ready, eligible node, and every node that is not
    /// ready but may keep its existing task.
    pub(super) fn node_slots(&self, spec: &ServiceSpec) -> BTreeSet<Slot> {
        let mut desired = self.slots_of_ready_nodes(spec);

        // A node that accepts no new tasks (paused, engine unreachable) has a slot only if it
        // already has a task.
        for task in self.tasks.live() {
            if let Slot::Node(node) = task.slot
                && self.may_keep_global_task(task, node, spec)
            {
                desired.insert(task.slot);
            }
        }

        desired
    }

    /// Returns the slots in which a global service or job gets a new task.
    pub(super) fn slots_of_ready_nodes(&self, spec: &ServiceSpec) -> BTreeSet<Slot> {
        self.scheduler()
            .eligible_nodes(spec)
            .into_iter()
            .filter(|node| self.nodes.get(node).is_some_and(NodeInfo::is_ready))
            .map(Slot::Node)
            .collect()
    }

    fn may_keep_global_task(&self, task: &Task, node: NodeId, spec: &ServiceSpec) -> bool {
        let Some(info) = self.nodes.get(&node) else {
            return false;
        };
        if info.spec.removed {
            return false;
        }

        // Without its slot, the task would run again when the node becomes active.
        if info.spec.availability == Availability::Drain {
            return self.will_not_restart(task.id) || self.must_not_move(task);
        }

        // The task can run nowhere else, so it is kept and resumes when the node returns.
        if info.liveness != Liveness::Alive || info.description.engine != EngineState::Ready {
            return true;
        }

        self.scheduler().check_running_task(node, spec).is_ok()
    }

    // ---- Roles of tasks

    /// Returns each loaded slot that is desired, with its live tasks grouped by role.
    pub(super) fn slot_tasks(&self, soft_state: &SoftState) -> Vec<(Slot, SlotTasks)> {
        self.tasks
            .slots()
            .into_iter()
            .filter(|slot| self.is_desired(*slot))
            .map(|slot| (slot, self.assign_roles(slot, soft_state)))
            .collect()
    }

    /// Groups the live tasks of a loaded slot by role.
    pub(super) fn assign_roles(&self, slot: Slot, soft_state: &SoftState) -> SlotTasks {
        let mut live: Vec<&Task> = self.tasks.live_in_slot(slot).collect();
        if let [only] = live[..] {
            return SlotTasks {
                current: Some(only.id),
                ..SlotTasks::default()
            };
        }
        live.sort_by_key(|task| self.rank_in_slot(task, soft_state));

        // A successor does not become the current task while the task that it replaces is still
        // live.
        let replaces_live_task = |task: &Task| live.iter().any(|old| task.replaces == Some(old.id));
        let preferred = live.iter().find(|task| !replaces_live_task(task));
        let Some(current) = preferred.or(live.first()).map(|task| task.id) else {
            return SlotTasks::default();
        };

        let successor = live
            .iter()
            .find(|task| task.replaces == Some(current) && !self.is_standby(task))
            .map(|task| task.id);
        let surplus = live
            .iter()
            .map(|task| task.id)
            .filter(|id| *id != current && Some(*id) != successor)
            .collect();

        SlotTasks {
            current: Some(current),
            successor,
            surplus,
        }
    }

    /// Returns whether the task is a *standby*: a start-first successor that a later decision has
    /// superseded, while neither it nor the task that it replaces is serving.
    ///
    /// It may begin to serve before an order to stop reaches its node, and would then be the slot's
    /// last serving task. It therefore keeps running, but does not delay the next successor.
    pub(super) fn is_standby(&self, task: &Task) -> bool {
        let Some(old) = task.replaces.and_then(|id| self.tasks.get(id)) else {
            return false;
        };
        if task.desired != DesiredState::Running || task.node.is_none() || !old.desired.is_live() {
            return false;
        }
        if self.is_serving(task) || self.is_serving(old) {
            return false;
        }

        self.needs_replacement(task, self.revision_for_new_tasks(task.slot))
    }

    fn rank_in_slot(&self, task: &Task, soft_state: &SoftState) -> TaskRank {
        TaskRank {
            is_not_serving: !self.is_serving(task),
            is_on_lost_node: self.is_on_lost_node(task, soft_state),
            is_only_prepared: task.desired != DesiredState::Running,
            is_outdated: self.is_outdated(task),
            is_provisional: task.is_provisional,
            created: task.created,
            id: task.id,
        }
    }

    /// Returns whether the task's spec differs from its slot's revision in a way that requires
    /// replacement.
    pub(super) fn is_outdated(&self, task: &Task) -> bool {
        self.needs_replacement(task, self.slot_revision(task.slot))
    }

    /// Returns whether the task must be replaced in order to run `target`. This is also true if the
    /// revisions differ and one of the specs is missing.
    pub(super) fn needs_replacement(&self, task: &Task, target: RevisionId) -> bool {
        if task.revision == target {
            return false;
        }

        let mut cache = self.needs_replacement.borrow_mut();
        *cache.entry((target, task.revision)).or_insert_with(|| {
            match (self.specs.get(&target), self.specs.get(&task.revision)) {
                (Some(target_spec), Some(task_spec)) => target_spec.needs_replacement(task_spec),
                _ => true,
            }
        })
    }
}

fn has_promoted_canary(rollout: &Rollout) -> bool {
    let canary = rollout.canary.as_ref();
    canary.is_some_and(|canary| canary.phase == CanaryPhase::Promoted)
}

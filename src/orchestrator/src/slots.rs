//! Slots: the set that a service should have, and the role of each task within a slot.

use super::slot_index::Mark;
use super::soft_state::SoftState;
use super::{NeedsAllSlots, ServiceReconciler};
use peer_model::canary::CanaryPhase;
use peer_model::ids::{NodeId, TaskId};
use peer_model::node::{Availability, EngineState, Liveness};
use peer_model::record::RevisionId;
use peer_model::rollout::Rollout;
use peer_model::spec::{Mode, ServiceSpec};
use peer_model::task::{DesiredState, Slot, Task};
use peer_scheduler::NodeInfo;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// The live tasks of one slot.
#[derive(Debug, Default, Clone)]
pub(super) struct SlotTasks {
    /// The task that serves the slot, or is expected to.
    pub(super) current: Option<TaskId>,
    /// The task that is replacing `current`.
    pub(super) successor: Option<TaskId>,
    /// Any further live tasks. Leaders that had not seen each other's writes can create them.
    pub(super) surplus: Vec<TaskId>,
}

impl ServiceReconciler<'_> {
    /// Determines the slots that a long-running service should have, and loads them.
    ///
    /// After a reconciliation, exactly the desired slots have a live task. They stay desired until
    /// the service or a node changes, or until something else adds or stops a task.
    pub(super) fn update_desired_slots(&mut self, spec: &ServiceSpec) -> Result<(), NeedsAllSlots> {
        if !self.has_all_slots {
            let is_unchanged =
                |slot| self.is_desired(slot) == self.tasks.live_in_slot(slot).next().is_some();
            return self
                .tasks
                .slots()
                .into_iter()
                .all(is_unchanged)
                .then_some(())
                .ok_or(NeedsAllSlots);
        }
        self.select_slots(spec);
        Ok(())
    }

    /// Determines the desired slots, and loads them. All slots that have a task must be loaded.
    pub(super) fn select_slots(&mut self, spec: &ServiceSpec) {
        let mut desired = match spec.mode {
            Mode::Replicated(replicas) => self.replica_slots(replicas),
            Mode::Global | Mode::GlobalJob => self.node_slots(spec),
            Mode::ReplicatedJob { .. } => BTreeSet::new(),
        };
        desired.extend(self.desired_canary_slots(spec, &desired));
        desired.iter().for_each(|slot| self.tasks.load(*slot));
        self.index.replace(Mark::Desired, desired);
    }

    pub(super) fn is_desired(&self, slot: Slot) -> bool {
        self.index.slots(Mark::Desired).contains(&slot)
    }

    /// Stops the tasks of slots that are no longer desired.
    pub(super) fn stop_undesired_slots(&mut self, spec: &ServiceSpec) {
        let surplus: Vec<TaskId> = self
            .tasks
            .all()
            .filter(|t| t.desired < DesiredState::Remove && !self.is_desired(t.slot))
            .map(|t| t.id)
            .collect();
        for id in surplus {
            let task = &self.tasks[id];
            let keeps_history = matches!(spec.mode, Mode::Global)
                || !task.desired.is_live()
                || self.is_of_rejected_canary(task);
            let desired = if keeps_history {
                DesiredState::Shutdown
            } else {
                DesiredState::Remove
            };
            self.advance_desired_state(id, desired, self.slot_removal_reason(id));
        }
    }

    fn slot_removal_reason(&self, id: TaskId) -> &'static str {
        let task = &self.tasks[id];
        let is_promoted = |r: &Rollout| {
            r.canary
                .as_ref()
                .is_some_and(|canary| canary.phase == CanaryPhase::Promoted)
        };
        let was_promoted = self.rollout.as_ref().is_some_and(is_promoted)
            && !self.stored_rollout.is_some_and(is_promoted);
        match task.slot {
            Slot::Replica(_) if self.is_canary_slot(task.slot) && self.is_outdated(task) => {
                "canary release ended"
            }
            Slot::Replica(_) if was_promoted => "replaced by update",
            Slot::Replica(_) => "scaled down",
            Slot::Node(node) => match self.nodes.get(&node) {
                Some(n) if n.spec.availability == Availability::Drain => "node is drained",
                _ => "node is no longer eligible",
            },
        }
    }

    /// Returns `replicas` slots that are not canary slots. Scaling down keeps the best slots, and
    /// scaling up uses the lowest free numbers.
    fn replica_slots(&self, replicas: u32) -> BTreeSet<Slot> {
        let mut desired = BTreeSet::new();
        desired.extend(
            self.tasks
                .live()
                .map(|t| t.slot)
                .filter(|slot| matches!(slot, Slot::Replica(_))),
        );
        desired.retain(|slot| !self.is_canary_slot(*slot));
        if desired.len() > replicas as usize {
            self.scale_down(&mut desired, replicas);
        }
        let mut number = 1;
        while desired.len() < replicas as usize {
            desired.extend(Some(Slot::Replica(number)).filter(|slot| !self.is_canary_slot(*slot)));
            number += 1;
        }
        desired
    }

    fn scale_down(&self, desired: &mut BTreeSet<Slot>, replicas: u32) {
        let mut slots: BTreeMap<Slot, (bool, Option<NodeId>)> = BTreeMap::new();
        for task in self.tasks.live().filter(|t| desired.contains(&t.slot)) {
            let is_serving = self.is_serving(task);
            let entry = slots.entry(task.slot).or_insert((false, task.node));
            if is_serving && !entry.0 {
                *entry = (true, task.node);
            }
        }
        let with_data: BTreeSet<Slot> = self
            .tasks
            .live()
            .filter(|t| self.is_with_data(t))
            .map(|t| t.slot)
            .collect();
        // If each slot has its own volume, the lowest numbers stay, as in a Kubernetes StatefulSet.
        let claimed: BTreeSet<Vec<String>> = self
            .tasks
            .live()
            .map(|t| self.claims(t).into_iter().map(|claim| claim.name).collect())
            .collect();
        let has_own_volumes = claimed.len() > 1;
        // After a promotion, the former canary slots must stay.
        let has_canary = self
            .rollout
            .as_ref()
            .is_some_and(|rollout| rollout.canary.is_some());
        let is_obsolete = |slot| {
            let revision = self.revision_for_new_tasks(slot);
            has_canary
                && self
                    .tasks
                    .live_in_slot(slot)
                    .all(|task| self.needs_replacement(task, revision))
        };
        // Then remove slots without the bound data first, then those that are not serving, then those
        // on the node with the most tasks of this service, then the highest number.
        let mut by_node: BTreeMap<Option<NodeId>, Vec<_>> = BTreeMap::new();
        for (slot, (is_serving, node)) in slots {
            by_node.entry(node).or_default().push((
                is_obsolete(slot),
                !with_data.contains(&slot),
                !is_serving,
                slot,
            ));
        }
        let mut ranked = Vec::with_capacity(desired.len());
        for (node, mut slots) in by_node {
            slots.sort_unstable();
            // A node loses its slots from the end, so a slot's position is the number of tasks that
            // the node still has when that slot is removed.
            for (position, (is_obsolete, lacks_data, is_idle, slot)) in
                slots.into_iter().enumerate()
            {
                let crowding = node.map_or(usize::MAX, |_| position);
                ranked.push(Reverse((
                    is_obsolete,
                    (!has_own_volumes).then_some((lacks_data, is_idle, crowding)),
                    slot,
                )));
            }
        }
        ranked.sort_unstable();
        for Reverse((.., slot)) in ranked.into_iter().take(desired.len() - replicas as usize) {
            desired.remove(&slot);
        }
    }

    /// Returns a global service's slots: every ready, eligible node, and every node that is not
    /// ready but may keep its existing task.
    pub(super) fn node_slots(&self, spec: &ServiceSpec) -> BTreeSet<Slot> {
        // A node that accepts no new tasks (paused, engine unreachable) has a slot only if it
        // already has a task.
        let ready = |id: &NodeId| self.nodes.get(id).is_some_and(NodeInfo::is_ready);
        let mut desired: BTreeSet<Slot> = self
            .scheduler()
            .eligible_nodes(spec)
            .into_iter()
            .filter(ready)
            .map(Slot::Node)
            .collect();
        for task in self.tasks.live() {
            let Slot::Node(node) = task.slot else {
                continue;
            };
            let Some(info) = self.nodes.get(&node) else {
                continue;
            };
            let drained = info.spec.availability == Availability::Drain || info.spec.removed;
            let absent = info.liveness != Liveness::Alive
                || !matches!(info.description.engine, EngineState::Ready);
            if !drained && (absent || self.scheduler().check_running_task(node, spec).is_ok()) {
                desired.insert(task.slot);
            }
        }
        desired
    }

    /// Returns each loaded slot that is desired, with its live tasks grouped by role.
    pub(super) fn slot_tasks(&self, soft_state: &SoftState) -> Vec<(Slot, SlotTasks)> {
        let desired = self
            .tasks
            .slots()
            .into_iter()
            .filter(|slot| self.is_desired(*slot));
        desired
            .map(|slot| (slot, self.assign_roles(slot, soft_state)))
            .collect()
    }

    /// Groups the live tasks of a loaded slot by role.
    pub(super) fn assign_roles(&self, slot: Slot, soft_state: &SoftState) -> SlotTasks {
        let tasks: Vec<&Task> = self.tasks.live_in_slot(slot).collect();
        if let [only] = tasks[..] {
            return SlotTasks {
                current: Some(only.id),
                ..SlotTasks::default()
            };
        }
        // Order of preference: serving, on a reachable node, desired to run, up to date, created by a
        // leader, oldest.
        let is_up_to_date = |t: &Task| !self.is_outdated(t);
        let lost = |t: &Task| t.node.is_some_and(|n| self.is_lost(n, soft_state));
        let mut ranked: Vec<&Task> = tasks.clone();
        ranked.sort_by_key(|t| {
            let age = (t.is_provisional, t.created, t.id);
            (
                !self.is_serving(t),
                lost(t),
                t.desired != DesiredState::Running,
                !is_up_to_date(t),
                age,
            )
        });
        let is_successor_of = |t: &Task, current: &Task| t.replaces == Some(current.id);
        // A successor does not become the current task while the task that it replaces is still
        // live.
        let replaces_live_task = |t: &Task| tasks.iter().any(|other| is_successor_of(t, other));
        let Some(current) = ranked
            .iter()
            .find(|t| !replaces_live_task(t))
            .or(ranked.first())
            .copied()
        else {
            return SlotTasks::default();
        };
        let successor = ranked.iter().find(|t| is_successor_of(t, current)).copied();
        let surplus = ranked
            .iter()
            .filter(|t| t.id != current.id && successor.is_none_or(|s| s.id != t.id));
        SlotTasks {
            current: Some(current.id),
            successor: successor.map(|t| t.id),
            surplus: surplus.map(|t| t.id).collect(),
        }
    }

    /// Returns whether the task's spec differs from its slot's revision in a way that requires
    /// replacement.
    pub(super) fn is_outdated(&self, task: &Task) -> bool {
        self.needs_replacement(task, self.slot_revision(task.slot))
    }

    /// Returns whether the task must be replaced in order to run `target`.
    pub(super) fn needs_replacement(&self, task: &Task, target: RevisionId) -> bool {
        let compare = || match (self.specs.get(&target), self.specs.get(&task.revision)) {
            (Some(target_spec), Some(task_spec)) => target_spec.needs_replacement(task_spec),
            _ => true,
        };
        task.revision != target
            && *self
                .needs_replacement
                .borrow_mut()
                .entry((target, task.revision))
                .or_insert_with(compare)
    }
}

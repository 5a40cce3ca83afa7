//! Slots: the set that a service should have, and the role of each task within a slot.

use super::ServiceReconciler;
use super::soft_state::SoftState;
use peer_model::ids::{NodeId, TaskId};
use peer_model::node::{Availability, EngineState, Liveness};
use peer_model::spec::{Mode, ServiceSpec};
use peer_model::task::{DesiredState, Slot, Task};
use peer_scheduler::{NodeInfo, Scheduler};
use std::collections::{BTreeMap, BTreeSet};

/// The slots that a service should have. Live tasks in any other slot are stopped.
pub(super) struct DesiredSlots {
    pub(super) desired: BTreeSet<Slot>,
}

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
    pub(super) fn desired_slots(&self, spec: &ServiceSpec, scheduler: &Scheduler) -> DesiredSlots {
        DesiredSlots {
            desired: match spec.mode {
                Mode::Replicated(replicas) => self.replica_slots(replicas),
                Mode::Global | Mode::GlobalJob => self.node_slots(spec, scheduler),
                // The `job` module computes the slots of a replicated job.
                Mode::ReplicatedJob { .. } => BTreeSet::new(),
            },
        }
    }

    /// Stops the tasks of slots that are no longer desired.
    pub(super) fn stop_undesired_slots(&mut self, spec: &ServiceSpec, slots: &DesiredSlots) {
        let surplus: Vec<TaskId> = self
            .tasks
            .all()
            .filter(|t| t.desired < DesiredState::Remove && !slots.desired.contains(&t.slot))
            .map(|t| t.id)
            .collect();
        for id in surplus {
            let keeps_history = matches!(spec.mode, Mode::Global) || !self.tasks[id].desired.is_live();
            let desired = if keeps_history { DesiredState::Shutdown } else { DesiredState::Remove };
            self.advance_desired_state(id, desired, self.slot_removal_reason(id));
        }
    }

    fn slot_removal_reason(&self, id: TaskId) -> &'static str {
        match self.tasks[id].slot {
            Slot::Replica(_) => "scaled down",
            Slot::Node(node) => match self.nodes.get(&node) {
                Some(n) if n.spec.availability == Availability::Drain => "node is drained",
                _ => "node is no longer eligible",
            },
        }
    }

    /// Returns `replicas` slots. Scaling down keeps the best slots, and scaling up uses the lowest
    /// free numbers.
    fn replica_slots(&self, replicas: u32) -> BTreeSet<Slot> {
        let mut desired = BTreeSet::new();
        desired.extend(self.tasks.live().map(|t| t.slot).filter(|slot| matches!(slot, Slot::Replica(_))));
        if desired.len() > replicas as usize {
            self.scale_down(&mut desired, replicas);
        }
        let mut number = 1;
        while desired.len() < replicas as usize {
            desired.insert(Slot::Replica(number));
            number += 1;
        }
        desired
    }

    fn scale_down(&self, desired: &mut BTreeSet<Slot>, replicas: u32) {
        let mut tasks_per_node: BTreeMap<NodeId, u32> = BTreeMap::new();
        let mut slots: BTreeMap<Slot, (bool, Option<NodeId>)> = BTreeMap::new();
        for task in self.tasks.live().filter(|t| matches!(t.slot, Slot::Replica(_))) {
            let is_serving = self.is_serving(task);
            let entry = slots.entry(task.slot).or_insert((false, task.node));
            if is_serving && !entry.0 {
                *entry = (true, task.node);
            }
        }
        for node in slots.values().filter_map(|(_, node)| *node) {
            *tasks_per_node.entry(node).or_default() += 1;
        }
        let with_data: BTreeSet<Slot> = self.tasks.live().filter(|t| self.is_with_data(t)).map(|t| t.slot).collect();
        // If each slot has its own volume, the lowest numbers stay, as in a Kubernetes StatefulSet.
        let claimed: BTreeSet<Vec<String>> =
            self.tasks.live().map(|t| self.claims(t).into_iter().map(|claim| claim.name).collect()).collect();
        let has_own_volumes = claimed.len() > 1;
        while desired.len() > replicas as usize {
            // Remove slots without the bound data first, then those that are not serving, then those
            // on the node with the most tasks of this service, then the highest number.
            let worst = desired.iter().max_by_key(|slot| {
                let (is_serving, node) = slots[slot];
                let crowding = node.and_then(|n| tasks_per_node.get(&n)).copied().unwrap_or(u32::MAX);
                ((!has_own_volumes).then_some((!with_data.contains(slot), !is_serving, crowding)), **slot)
            });
            let Some(worst) = worst.copied() else { break };
            desired.remove(&worst);
            if let Some(count) = slots[&worst].1.and_then(|n| tasks_per_node.get_mut(&n)) {
                *count -= 1;
            }
        }
    }

    /// Returns a global service's slots: every ready, eligible node, and every node that is not
    /// ready but may keep its existing task.
    fn node_slots(&self, spec: &ServiceSpec, scheduler: &Scheduler) -> BTreeSet<Slot> {
        // A node that accepts no new tasks (paused, engine unreachable) has a slot only if it
        // already has a task.
        let ready = |id: &NodeId| self.nodes.get(id).is_some_and(NodeInfo::is_ready);
        let mut desired: BTreeSet<Slot> =
            scheduler.eligible_nodes(spec).into_iter().filter(ready).map(Slot::Node).collect();
        for task in self.tasks.live() {
            let Slot::Node(node) = task.slot else { continue };
            let Some(info) = self.nodes.get(&node) else { continue };
            let drained = info.spec.availability == Availability::Drain || info.spec.removed;
            let absent = info.liveness != Liveness::Alive || !matches!(info.description.engine, EngineState::Ready);
            if !drained && (absent || scheduler.check_running_task(node, spec).is_ok()) {
                desired.insert(task.slot);
            }
        }
        desired
    }

    /// Returns each desired slot with its live tasks, grouped by role.
    pub(super) fn slot_tasks(&self, slots: &DesiredSlots, soft_state: &SoftState) -> Vec<(Slot, SlotTasks)> {
        let mut live = Vec::with_capacity(2 * slots.desired.len());
        live.extend(self.tasks.live());
        live.sort_unstable_by_key(|task| task.slot);
        let mut filled = live.chunk_by(|first, next| first.slot == next.slot).peekable();
        let with_tasks = |slot: &Slot| {
            while filled.next_if(|tasks| tasks[0].slot < *slot).is_some() {}
            let tasks = filled.next_if(|tasks| tasks[0].slot == *slot).unwrap_or_default();
            (*slot, self.assign_roles(tasks, soft_state))
        };
        slots.desired.iter().map(with_tasks).collect()
    }

    fn assign_roles(&self, tasks: &[&Task], soft_state: &SoftState) -> SlotTasks {
        if let [only] = tasks {
            return SlotTasks { current: Some(only.id), ..SlotTasks::default() };
        }
        // Order of preference: serving, on a reachable node, desired to run, up to date, created by a
        // leader, oldest.
        let is_up_to_date = |t: &Task| !self.is_outdated(t);
        let lost = |t: &Task| t.node.is_some_and(|n| self.is_lost(n, soft_state));
        let mut ranked: Vec<&Task> = tasks.to_vec();
        ranked.sort_by_key(|t| {
            let age = (t.is_provisional, t.created, t.id);
            (!self.is_serving(t), lost(t), t.desired != DesiredState::Running, !is_up_to_date(t), age)
        });
        let is_successor_of = |t: &Task, current: &Task| t.replaces == Some(current.id);
        // A successor does not become the current task while the task that it replaces is still
        // live.
        let replaces_live_task = |t: &Task| tasks.iter().any(|other| is_successor_of(t, other));
        let Some(current) = ranked.iter().find(|t| !replaces_live_task(t)).or(ranked.first()).copied() else {
            return SlotTasks::default();
        };
        let successor = ranked.iter().find(|t| is_successor_of(t, current)).copied();
        let surplus = ranked.iter().filter(|t| t.id != current.id && successor.is_none_or(|s| s.id != t.id));
        SlotTasks {
            current: Some(current.id),
            successor: successor.map(|t| t.id),
            surplus: surplus.map(|t| t.id).collect(),
        }
    }

    /// Returns whether the task's spec differs from the target revision in a way that requires
    /// replacement.
    pub(super) fn is_outdated(&self, task: &Task) -> bool {
        let target = self.target_revision();
        if task.revision == target {
            return false;
        }
        match (self.specs.get(&target), self.specs.get(&task.revision)) {
            (Some(target_spec), Some(task_spec)) => target_spec.needs_replacement(task_spec),
            _ => true,
        }
    }
}

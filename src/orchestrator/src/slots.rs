//! Slots: the set that a service should have, and the role of each task within a slot.

use super::*;
use peer_model::spec::Mode;

/// The slots that a service should have. Live tasks in any other slot are stopped.
pub(super) struct Slots {
    pub(super) wanted: BTreeSet<Slot>,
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

impl ServicePlan<'_> {
    pub(super) fn wanted_slots(&self, spec: &ServiceSpec, placer: &Placer) -> Slots {
        Slots {
            wanted: match spec.mode {
                Mode::Replicated(replicas) => self.replica_slots(replicas),
                Mode::Global | Mode::GlobalJob => self.node_slots(spec, placer),
                // The `job` module computes the slots of a replicated job.
                Mode::ReplicatedJob { .. } => BTreeSet::new(),
            },
        }
    }

    /// Stops the tasks of slots that are no longer desired.
    pub(super) fn let_go(&mut self, spec: &ServiceSpec, slots: &Slots) {
        let surplus: Vec<TaskId> = self
            .tasks
            .all()
            .filter(|t| t.desired < Desired::Remove && !slots.wanted.contains(&t.slot))
            .map(|t| t.id)
            .collect();
        for id in surplus {
            let keeps_history = matches!(spec.mode, Mode::Global) || !self.tasks[id].desired.is_live();
            let desired = if keeps_history { Desired::Shutdown } else { Desired::Remove };
            self.raise(id, desired, self.why_not_wanted(id));
        }
    }

    fn why_not_wanted(&self, id: TaskId) -> &'static str {
        match self.tasks[id].slot {
            Slot::Replica(_) => "scaled down",
            Slot::Node(node) => match self.nodes.get(&node) {
                Some(n) if n.policy.availability == Availability::Drain => "node is drained",
                _ => "node is no longer eligible",
            },
        }
    }

    /// Returns `replicas` slots. Scaling down keeps the best slots, and scaling up uses the lowest
    /// free numbers.
    fn replica_slots(&self, replicas: u32) -> BTreeSet<Slot> {
        let mut wanted = BTreeSet::new();
        wanted.extend(self.tasks.live().map(|t| t.slot).filter(|slot| matches!(slot, Slot::Replica(_))));
        if wanted.len() > replicas as usize {
            self.drop_the_worst(&mut wanted, replicas);
        }
        let mut number = 1;
        while wanted.len() < replicas as usize {
            wanted.insert(Slot::Replica(number));
            number += 1;
        }
        wanted
    }

    fn drop_the_worst(&self, wanted: &mut BTreeSet<Slot>, replicas: u32) {
        let mut on_node: BTreeMap<NodeId, u32> = BTreeMap::new();
        let mut slots: BTreeMap<Slot, (bool, Option<NodeId>)> = BTreeMap::new();
        for task in self.tasks.live().filter(|t| matches!(t.slot, Slot::Replica(_))) {
            let serves = self.serves(task);
            let entry = slots.entry(task.slot).or_insert((false, task.node));
            if serves && !entry.0 {
                *entry = (true, task.node);
            }
        }
        for node in slots.values().filter_map(|(_, node)| *node) {
            *on_node.entry(node).or_default() += 1;
        }
        while wanted.len() > replicas as usize {
            // Remove slots that are not serving first, then those on the node with the most tasks
            // of this service, then the highest number.
            let worst = wanted.iter().max_by_key(|slot| {
                let (serves, node) = slots[slot];
                (!serves, node.and_then(|n| on_node.get(&n)).copied().unwrap_or(u32::MAX), **slot)
            });
            let Some(worst) = worst.copied() else { break };
            wanted.remove(&worst);
            if let Some(count) = slots[&worst].1.and_then(|n| on_node.get_mut(&n)) {
                *count -= 1;
            }
        }
    }

    /// Returns a global service's slots: every ready, eligible node, and down or paused nodes that
    /// already have a task.
    fn node_slots(&self, spec: &ServiceSpec, placer: &Placer) -> BTreeSet<Slot> {
        // A node that accepts no new tasks (paused, engine unreachable) has a slot only if it
        // already has a task.
        let ready = |id: &NodeId| self.nodes.get(id).is_some_and(NodeInfo::is_ready);
        let mut wanted: BTreeSet<Slot> = placer.eligible(spec).into_iter().filter(ready).map(Slot::Node).collect();
        for task in self.tasks.live() {
            let Slot::Node(node) = task.slot else { continue };
            let Some(info) = self.nodes.get(&node) else { continue };
            let drained = info.policy.availability == Availability::Drain || info.policy.removed;
            let absent = info.liveness != Liveness::Alive || !matches!(info.fact.engine, EngineState::Ready);
            if !drained && (absent || placer.check(node, spec).is_ok()) {
                wanted.insert(task.slot);
            }
        }
        wanted
    }

    /// Returns each desired slot with its live tasks, grouped by role.
    pub(super) fn slot_tasks(&self, slots: &Slots, memory: &Memory) -> Vec<(Slot, SlotTasks)> {
        let mut live = Vec::with_capacity(2 * slots.wanted.len());
        live.extend(self.tasks.live());
        live.sort_unstable_by_key(|task| task.slot);
        let mut filled = live.chunk_by(|one, next| one.slot == next.slot).peekable();
        let with_tasks = |slot: &Slot| {
            while filled.next_if(|tasks| tasks[0].slot < *slot).is_some() {}
            let tasks = filled.next_if(|tasks| tasks[0].slot == *slot).unwrap_or_default();
            (*slot, self.cast(tasks, memory))
        };
        slots.wanted.iter().map(with_tasks).collect()
    }

    fn cast(&self, tasks: &[&Task], memory: &Memory) -> SlotTasks {
        if let [only] = tasks {
            return SlotTasks { current: Some(only.id), ..SlotTasks::default() };
        }
        // Order of preference: serving, on a reachable node, desired to run, up to date, oldest.
        let clean = |t: &Task| !self.is_dirty(t);
        let lost = |t: &Task| t.node.is_some_and(|n| self.is_lost(n, memory));
        let mut ranked: Vec<&Task> = tasks.to_vec();
        ranked.sort_by_key(|t| (!self.serves(t), lost(t), t.desired != Desired::Running, !clean(t), t.created, t.id));
        let is_successor_of = |t: &Task, current: &Task| t.replaces == Some(current.id);
        // A successor does not become the current task while the task that it replaces is still
        // live.
        let replaced_live = |t: &Task| tasks.iter().any(|o| is_successor_of(t, o));
        let Some(current) = ranked.iter().find(|t| !replaced_live(t)).or(ranked.first()).copied() else {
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
    pub(super) fn is_dirty(&self, task: &Task) -> bool {
        let target = self.target();
        if task.revision == target {
            return false;
        }
        match (self.specs.get(&target), self.specs.get(&task.revision)) {
            (Some(wanted), Some(has)) => wanted.needs_replacement(has),
            _ => true,
        }
    }
}

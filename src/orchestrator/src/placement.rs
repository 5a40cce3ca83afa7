//! Assignment of tasks to nodes through the scheduler.
//!
//! If no node is suitable, the reason is stored in the task's message.

use super::*;

/// How long a node is still avoided after a task that failed there has recovered.
const AVOIDED_FOR: Duration = Duration::from_secs(10 * 60);

impl ServicePlan<'_> {
    pub(super) fn place(&self, task: &mut Task, placer: &mut Placer) {
        let Some(spec) = self.specs.get(&task.revision) else { return };
        match self.find_place(task, spec, placer) {
            Ok(node) => {
                task.node = Some(node);
                task.message.clear();
                let old = task.replaces.and_then(|id| self.tasks.get(id));
                let is_there = |old: &Task| old.node == Some(node) && self.takes_room(old);
                match task.desired == Desired::Ready && old.is_some_and(is_there) {
                    true => placer.occupy_in_turn(node, task.service, spec),
                    false => placer.occupy(node, task.service, spec),
                }
            }
            Err(why) => task.message = why,
        }
    }

    fn find_place(&self, task: &Task, spec: &ServiceSpec, placer: &Placer) -> Result<NodeId, String> {
        let avoid = self.failures_by_node(task.revision);
        let old = task.replaces.and_then(|id| self.tasks.get(id)).filter(|t| t.desired.is_live() && self.takes_room(t));
        // The old task's spec may be unavailable, if it belonged to a removed service with the same
        // name.
        let frees = old.filter(|_| task.desired == Desired::Ready).and_then(|t| self.specs.get(&t.revision));
        let instead_of = old.and_then(|t| t.node).map(|node| Vacating { node, frees: frees.map(Arc::as_ref) });
        let demand = Demand { service: task.service, spec, avoid: &avoid, instead_of };
        match task.slot {
            Slot::Node(node) => placer.admit(node, &demand).map(|()| node).map_err(|unfit| unfit.to_string()),
            Slot::Replica(_) => placer.place(&demand).map_err(|no_fit| no_fit.to_string()),
        }
    }

    /// Returns whether some node has capacity for the successor while the old task keeps running.
    pub(super) fn starts_beside(&self, successor: &Task, placer: &Placer) -> bool {
        self.fits_as(Desired::Running, successor, placer)
    }

    /// Returns whether an unplaced start-first successor should use stop-first instead.
    ///
    /// This is the case if the successor fits only by reusing the old task's reservation, and the
    /// old task is failing and has a different spec. Stopping that task first costs no
    /// availability. Without the fallback, the update that fixes the failure might never be placed.
    /// An identical spec is excluded because running it again on the same node would fix nothing.
    pub(super) fn takes_the_old_ones_room(&self, successor: &Task, placer: &Placer) -> bool {
        if successor.node.is_some() || successor.desired != Desired::Running {
            return false;
        }
        let Some(old) = successor.replaces.and_then(|id| self.tasks.get(id)) else { return false };
        let Some(spec) = self.specs.get(&successor.revision) else { return false };
        let fails = !self.serves(old) && self.tasks.status(old.id).is_some_and(|s| s.ever_failed());
        fails
            && self.asks_for_other_than(old, spec)
            && !self.fits_as(Desired::Running, successor, placer)
            && self.fits_as(Desired::Ready, successor, placer)
    }

    /// Returns whether `old` must be replaced in order to run `spec`.
    pub(super) fn asks_for_other_than(&self, old: &Task, spec: &ServiceSpec) -> bool {
        self.specs.get(&old.revision).is_some_and(|has| spec.needs_replacement(has))
    }

    fn fits_as(&self, desired: Desired, successor: &Task, placer: &Placer) -> bool {
        let task = Task { desired, ..successor.clone() };
        self.specs.get(&task.revision).is_some_and(|spec| self.find_place(&task, spec, placer).is_ok())
    }

    fn takes_room(&self, task: &Task) -> bool {
        takes_room(task, self.tasks.status(task.id))
    }

    /// Counts the tasks of `revision` that failed on each node. Tasks that recovered long ago are
    /// ignored, so that other nodes are not overloaded.
    pub(super) fn failures_by_node(&self, revision: RevisionId) -> BTreeMap<NodeId, u32> {
        let mut failures = BTreeMap::new();
        for (task, status) in self.tasks.failed().filter(|(task, _)| task.revision == revision) {
            if let Some(node) = task.node
                && (status.phase >= TaskPhase::Failed || self.now.wall.since(status.since) < AVOIDED_FOR)
            {
                *failures.entry(node).or_default() += 1;
            }
        }
        failures
    }

    /// Shuts down rejected tasks whose host port is used by a serving task of another slot.
    ///
    /// Leaders that had not seen each other's writes can assign one host port to two slots. The
    /// engine would reject the second task forever, and its reservation would block updates of the
    /// first. After the shutdown, its slot waits for a suitable node instead.
    pub(super) fn give_up_crowded_out(&mut self) {
        let ports = |task: &Task| {
            let ports = self.specs.get(&task.revision).into_iter().flat_map(|spec| spec.host_ports());
            ports.filter(|port| port.published != 0).map(|port| (port.protocol, port.published))
        };
        let is_crowded_out = |task: &Task| {
            let beside = || self.tasks.live().filter(|t| t.node == task.node && t.slot != task.slot && self.serves(t));
            ports(task).any(|port| beside().flat_map(ports).any(|taken| taken == port))
        };
        let refused = self.tasks.failed().filter(|(t, s)| t.desired.is_live() && s.phase == TaskPhase::Rejected);
        let out: Vec<TaskId> = refused.filter(|(task, _)| is_crowded_out(task)).map(|(task, _)| task.id).collect();
        for id in out {
            self.raise(id, Desired::Shutdown, "host port is in use by another task on this node");
        }
    }

    pub(super) fn place_waiting(&mut self, placer: &mut Placer) {
        let waiting: Vec<TaskId> =
            self.tasks.all().filter(|t| t.node.is_none() && t.desired.is_live()).map(|t| t.id).collect();
        for id in waiting {
            let mut task = self.tasks[id].clone();
            self.place(&mut task, placer);
            self.tasks.put(task);
        }
    }
}

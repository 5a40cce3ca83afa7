//! The desired slots of a global service, which has one slot for each suitable node.

use crate::ServiceReconciler;
use peer_model::ids::NodeId;
use peer_model::nodes::{Availability, EngineState, Liveness};
use peer_model::spec::ServiceSpec;
use peer_model::tasks::{Slot, Task};
use peer_scheduler::NodeInfo;
use std::collections::BTreeSet;

impl ServiceReconciler<'_> {
    /// Returns a global service's slots: every ready, eligible node, and every node that is not
    /// ready but may keep its existing task.
    pub(crate) fn node_slots(&self, spec: &ServiceSpec) -> BTreeSet<Slot> {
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
    pub(crate) fn slots_of_ready_nodes(&self, spec: &ServiceSpec) -> BTreeSet<Slot> {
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
}

//! The repair of a host port that was assigned to two tasks on one node.

use crate::ServiceReconciler;
use crate::slot_index::Mark;
use peer_model::probes;
use peer_model::spec::Protocol;
use peer_model::tasks::{Task, TaskPhase};
use std::collections::BTreeSet;

impl ServiceReconciler<'_> {
    /// Shuts down rejected tasks whose host port is used by a serving task of another slot.
    ///
    /// Leaders that had not seen each other's writes can assign one host port to two slots, even
    /// of different services. The engine would reject the second task forever, and its reservation
    /// would block updates of the first. After the shutdown, its slot waits for a suitable node.
    pub(crate) fn stop_tasks_with_port_conflict(&mut self) {
        let mut conflicting = Vec::new();
        for task in self.tasks.live() {
            let is_rejected = self.tasks.status(task.id).is_some_and(|status| {
                status.phase == TaskPhase::Rejected && status.crash_count() > 0
            });
            if !is_rejected {
                continue;
            }

            let rivals = self.port_rivals(task);
            if rivals.iter().any(|rival| self.is_serving(rival)) {
                conflicting.push(task.id);
            }

            // The result depends on the status of tasks in other slots.
            if !rivals.is_empty() {
                self.index.set(Mark::Blocked, task.slot, true);
            }
        }

        for id in conflicting {
            probes::hit("a task was stopped because another slot had its host port");
            self.shut_down(id, "host port is in use by another task on this node");
        }
    }

    /// Returns the live tasks of other slots or services that need one of the task's host ports on
    /// its node.
    fn port_rivals(&self, task: &Task) -> Vec<&Task> {
        let Some(node) = task.node else {
            return Vec::new();
        };
        let ports = self.fixed_host_ports(task);
        if ports.is_empty() {
            return Vec::new();
        }

        let of_own_service = self
            .tasks
            .on_node(node)
            .filter(|other| other.slot != task.slot);
        let on_node = self.input.records.tasks(crate::TaskFilter::Node(node));
        let of_other_services = on_node.filter(|other| other.service != task.service);

        of_own_service
            .chain(of_other_services)
            .filter(|other| other.desired.is_live())
            .filter(|other| !self.fixed_host_ports(other).is_disjoint(&ports))
            .collect()
    }

    /// Returns the task's host ports, except for those whose number the engine chooses.
    fn fixed_host_ports(&self, task: &Task) -> BTreeSet<(Protocol, u16)> {
        let Some(spec) = self.specs.get(&task.revision) else {
            return BTreeSet::new();
        };

        spec.host_ports()
            .filter(|port| port.published != 0)
            .map(|port| (port.protocol, port.published))
            .collect()
    }
}

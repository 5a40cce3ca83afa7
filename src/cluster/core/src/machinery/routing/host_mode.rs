//! Tracks the host-mode ports of this node's tasks. The engine publishes these ports itself, and
//! the route table lists them so that the machine's firewall applies to them too.

use crate::state::cluster::ClusterState;
use peer_model::ids::{NodeId, TaskId};
use peer_model::spec::ServiceSpec;
use peer_model::tasks::{Task, TaskStatus};
use peer_routing::Port;
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};

/// Tracks the ports from a task's assignment until its container has ended.
pub struct HostModePorts {
    me: NodeId,
    /// The local tasks that have such ports.
    by_task: BTreeMap<TaskId, Vec<Port>>,
    /// The tasks whose ports must be recomputed.
    dirty: BTreeSet<TaskId>,
}

impl HostModePorts {
    /// Creates the state of the local node `me`.
    pub fn new(me: NodeId) -> Self {
        Self {
            me,
            by_task: BTreeMap::new(),
            dirty: BTreeSet::new(),
        }
    }

    /// Marks a task whose record or status has changed.
    pub fn mark_task(&mut self, id: TaskId, store: &Store) {
        let node = store.task(id).and_then(|task| task.node);
        if node == Some(self.me) || self.by_task.contains_key(&id) {
            self.dirty.insert(id);
        }
    }

    /// Recomputes the marked tasks. Returns all ports, or `None` if no task was marked.
    pub fn update(&mut self, cluster: &ClusterState) -> Option<BTreeSet<Port>> {
        if self.dirty.is_empty() {
            return None;
        }

        for id in std::mem::take(&mut self.dirty) {
            self.by_task.remove(&id);
            let Some(task) = cluster.store.task(id) else {
                continue;
            };
            let status = cluster.store.status_of(task);
            if !self.may_have_container(task, status) {
                continue;
            }

            // A task can arrive before its revision.
            let Some(spec) = cluster.specs.get(task.revision) else {
                self.dirty.insert(id);
                continue;
            };

            let ports = ports_of(spec, status);
            if !ports.is_empty() {
                self.by_task.insert(id, ports);
            }
        }

        Some(self.by_task.values().flatten().copied().collect())
    }

    fn may_have_container(&self, task: &Task, status: Option<&TaskStatus>) -> bool {
        if task.node != Some(self.me) {
            return false;
        }

        !task.must_stop() || status.is_some_and(|status| !status.has_ended())
    }
}

/// Returns a task's ports, including those whose number the engine has chosen.
fn ports_of(spec: &ServiceSpec, status: Option<&TaskStatus>) -> Vec<Port> {
    // The status lists the chosen numbers in the order of the spec's ports that have none.
    let mut chosen = status.iter().flat_map(|status| &status.chosen_ports);

    let mut ports = Vec::new();
    for port in spec.host_ports() {
        if port.published != 0 {
            ports.push((port.protocol, port.published));
        } else if let Some(number) = chosen.next() {
            ports.push((port.protocol, *number));
        }
    }
    ports
}

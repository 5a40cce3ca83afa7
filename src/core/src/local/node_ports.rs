//! Allocator of node ports, through which the kernels of other nodes reach this node's tasks.
//!
//! Each published target port of each task has its own node port, so deregistering a backend
//! affects exactly one replica.
//!
//! Invariants:
//!
//! - A node port belongs to one target at a time.
//! - A task keeps its ports while it runs, even across agent restarts.
//! - A freed port is reused as late as possible, because another node may still have a stale route
//!   to it.

use peer_model::ids::{ServiceId, TaskId};
use peer_model::limits::NODE_PORT_RANGE;
use peer_model::spec::Protocol;
use peer_model::task::{NodePort, StatusDetail, TaskStatus};
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};

/// The protocol and number of a port inside a container.
pub type Target = (Protocol, u16);

/// The node ports allocated on this node.
#[derive(Default)]
pub struct NodePortAllocator {
    /// True if this node's data plane supports node ports.
    enabled: bool,
    allocated: BTreeMap<(TaskId, Target), u16>,
    used: BTreeSet<u16>,
    /// The offset in the port range at which the next search starts.
    cursor: usize,
}

impl NodePortAllocator {
    /// Creates an empty allocator. `seed` selects the first port to allocate.
    pub fn new(enabled: bool, seed: u64) -> Self {
        Self { enabled, cursor: seed as usize % NODE_PORT_RANGE.len(), ..Self::default() }
    }

    /// Restores the ports that an earlier generation recorded in a task's status.
    pub fn restore(&mut self, status: &TaskStatus) {
        for node_port in status.node_ports().iter().filter(|_| self.enabled) {
            let is_available = NODE_PORT_RANGE.contains(&node_port.port) && self.used.insert(node_port.port);
            if is_available {
                self.allocated.insert((status.task, (node_port.protocol, node_port.target)), node_port.port);
            }
        }
    }

    /// Allocates a port for the task's target, unless it already has one or none is free.
    pub fn allocate(&mut self, task: TaskId, target: Target) {
        if !self.enabled || self.allocated.contains_key(&(task, target)) {
            return;
        }
        let count = NODE_PORT_RANGE.len();
        let candidates = (0..count).map(|n| NODE_PORT_RANGE.start() + ((self.cursor + n) % count) as u16);
        if let Some(port) = candidates.into_iter().find(|port| !self.used.contains(port)) {
            self.cursor = usize::from(port - NODE_PORT_RANGE.start()) + 1;
            self.used.insert(port);
            self.allocated.insert((task, target), port);
        }
    }

    /// Frees all ports of a task.
    pub fn release(&mut self, task: TaskId) {
        let used = &mut self.used;
        self.allocated.retain(|(owner, _), port| {
            let keep = *owner != task;
            if !keep {
                used.remove(port);
            }
            keep
        });
    }

    /// Returns the ports allocated to the given targets of a task.
    pub fn ports_of(&self, task: TaskId, targets: &[Target]) -> Vec<NodePort> {
        let port = |target: &Target| self.allocated.get(&(task, *target)).copied();
        let node_port_for =
            |target: &Target| Some(NodePort { protocol: target.0, target: target.1, port: port(target)? });
        targets.iter().filter_map(node_port_for).collect()
    }

    /// Returns the node port information for the status of a running task.
    pub fn status_detail(&self, task: TaskId, targets: &[Target]) -> StatusDetail {
        let node_ports = self.ports_of(task, targets);
        if node_ports.is_empty() { StatusDetail::Empty } else { StatusDetail::NodePorts(node_ports) }
    }
}

/// Returns the container ports to which the routing mesh forwards a service's traffic.
pub fn targets(store: &Store, service: ServiceId) -> Vec<Target> {
    let ports = store.service(service).map(|s| s.ports.as_slice()).unwrap_or_default();
    let routed = ports.iter().filter(|p| peer_routing::is_routed(p)).map(|p| (p.protocol, p.target));
    routed.collect::<BTreeSet<Target>>().into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::NodeId;

    fn task(n: u128) -> TaskId {
        TaskId::from_u128(n)
    }

    const WEB: Target = (Protocol::Tcp, 80);

    #[test]
    fn ports_are_stable_exclusive_and_reused_late() {
        let mut allocator = NodePortAllocator::new(true, 3_998);
        for n in 1..=4 {
            allocator.allocate(task(n), WEB);
            allocator.allocate(task(n), WEB);
        }
        let ports = |allocator: &NodePortAllocator, n| {
            allocator.ports_of(task(n), &[WEB]).iter().map(|p| p.port).collect::<Vec<_>>()
        };
        assert_eq!([1, 2, 3, 4].map(|n| ports(&allocator, n)[0]), [64_998, 64_999, 61_000, 61_001]);
        allocator.release(task(2));
        allocator.allocate(task(5), WEB);
        assert_eq!((ports(&allocator, 2), ports(&allocator, 5)), (vec![], vec![61_002]));

        let mut status = TaskStatus::new(task(3), NodeId::from_u128(1), peer_model::time::WallTime(0));
        status.detail = StatusDetail::NodePorts(allocator.ports_of(task(3), &[WEB]));
        let mut restarted = NodePortAllocator::new(true, 0);
        restarted.restore(&status);
        restarted.allocate(task(9), WEB);
        assert_eq!((ports(&restarted, 3), ports(&restarted, 9)), (vec![61_000], vec![61_001]));
        let mut disabled = NodePortAllocator::new(false, 0);
        disabled.restore(&status);
        disabled.allocate(task(9), WEB);
        assert!(disabled.allocated.is_empty());
    }

    #[test]
    fn allocation_yields_no_port_when_range_is_exhausted() {
        let mut allocator = NodePortAllocator::new(true, 0);
        let count = NODE_PORT_RANGE.len() as u128;
        for n in 0..=count {
            allocator.allocate(task(n), WEB);
        }
        assert_eq!(allocator.used.len() as u128, count);
        assert!(allocator.ports_of(task(count), &[WEB]).is_empty());
    }
}

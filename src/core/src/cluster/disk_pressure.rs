//! The rules for reading disk pressure records in a cluster with older agents.
//!
//! An agent of protocol version 1 cannot delete a record that it wrote before a downgrade. As a full
//! node, it also refuses the record from a worker, which would block the worker's later records.
//! A record is therefore written and obeyed only while its node can also delete it.

use super::{ClusterState, StoreExt};
use peer_model::disk::{DISK_PRESSURE, DiskSpace};
use peer_model::ids::NodeId;
use peer_model::record::{Key, Value};

impl ClusterState {
    /// Returns the measurement with which a node's disk pressure started, if it is in effect.
    pub fn disk_pressure(&self, node: NodeId) -> Option<DiskSpace> {
        let Value::DiskPressure(space) = self.store.get(&Key::DiskPressure(node))? else {
            return None;
        };
        self.can_report_disk_pressure(node).then_some(*space)
    }

    /// Returns whether the node supports the record, and all nodes accept it from that node.
    pub fn can_report_disk_pressure(&self, node: NodeId) -> bool {
        let supports = |node| {
            self.store
                .description(node)
                .map(|d| d.protocol.max >= DISK_PRESSURE.since)
        };
        // A full node without a description has not started yet.
        let all_accept = || {
            self.full_nodes()
                .into_iter()
                .all(|full_node| supports(full_node) != Some(false))
        };
        supports(node) == Some(true) && (!self.is_worker(node) || all_accept())
    }
}

//! The rules for reading disk pressure records in a cluster with older agents.
//!
//! An agent of protocol version 1 does not support the record. After a downgrade, it cannot delete
//! the record that it wrote earlier. As a full node, it also refuses the record from a worker,
//! which would block the worker's later records.
//!
//! Invariant: a record is written and obeyed only while its node can also delete it.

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
        if self.supports_disk_pressure(node) != Some(true) {
            return false;
        }

        // Records from full nodes are not filtered, so every node accepts them.
        if !self.is_worker(node) {
            return true;
        }

        // A full node without a description has not started yet, so it refuses nothing.
        self.full_nodes()
            .into_iter()
            .all(|full_node| self.supports_disk_pressure(full_node) != Some(false))
    }

    /// Returns whether the node's agent supports the record, or `None` if it has no description.
    fn supports_disk_pressure(&self, node: NodeId) -> Option<bool> {
        let description = self.store.description(node)?;
        Some(description.protocol.max >= DISK_PRESSURE.since)
    }
}

//! Futures that complete when a later route table requires a connection to end.
//!
//! Besides the backends, the route table lists the nodes that are down, and the clients that each
//! port admits.

use super::RoutingState;
use peer_model::ids::TaskId;
use peer_routing::{Backend, BackendAddress, Port};
use std::net::IpAddr;

impl RoutingState {
    /// Completes when the node of a remote `backend` is considered down. Never completes for a
    /// local backend.
    pub async fn wait_for_node_down(&self, backend: &Backend) {
        // Do not subscribe for a local backend: that takes a lock which all requests share.
        if matches!(backend.address, BackendAddress::Local(_)) {
            return std::future::pending().await;
        }

        loop {
            // Subscribe before reading the table, so that no update is missed.
            let table_changed = self.next_table_change();
            if self.table.load().down_nodes.contains(&backend.node) {
                return;
            }
            table_changed.await;
        }
    }

    /// Completes when `target` of the local `task` is no longer in the table, for example because
    /// its container has stopped.
    pub async fn wait_for_local_removal(&self, task: TaskId, target: Port) {
        let key = (task, target);
        loop {
            // Subscribe before reading the table, so that no update is missed.
            let table_changed = self.next_table_change();
            if !self.lock().table.local_targets.contains_key(&key) {
                return;
            }
            table_changed.await;
        }
    }

    /// Completes when [`Self::admits`] no longer holds.
    pub async fn wait_until_denied(&self, port: Port, client: IpAddr, local: IpAddr) {
        loop {
            // Subscribe before reading the table, so that no update is missed.
            let access_changed = self.access_changed.notified();
            if !self.admits(port, client, local) {
                return;
            }
            access_changed.await;
        }
    }
}

//! This node's knowledge of the cluster: the records, the members, the lease and the log.
//!
//! Almost every component reads this state. A function that only reads takes `&ClusterState`. A
//! function that writes takes the parts that it needs, or documents which parts it writes.
//!
//! Invariant: a removal is final. A node that was removed never counts as a member again.

mod addresses;
mod discarded;
pub mod keys;
mod members;
mod quorum;
pub mod references;
mod seed;
mod specs;
pub mod standby_reports;

pub use discarded::DiscardedChanges;
pub use members::Members;
pub use specs::SpecCache;

use crate::state::io::{RequestError, ResourceKind};
use keys::ClusterKeys;
use peer_command_log::Log;
use peer_lease::Lease;
use peer_model::ids::{ClusterId, NodeId};
use peer_model::limits::MAX_MESSAGE_BYTES;
use peer_model::nodes::disk::DiskSpace;
use peer_model::record::{Key, Record, Value};
use peer_model::time::MonoTime;
use peer_model::trust::Role;
use peer_model::wire::codec;
use peer_store::Store;
use standby_reports::StandbyReports;
use std::collections::BTreeSet;

/// Records to write (`Some`) or delete (`None`).
pub type Changes = Vec<(Key, Option<Value>)>;

/// The state that this node shares with the other members.
pub struct ClusterState {
    /// The cluster's id.
    pub id: ClusterId,
    /// The role with which this node joined.
    pub initial_role: Role,
    /// The replicated records.
    pub store: Store,
    /// The parsed specs of the revisions in `store`.
    pub specs: SpecCache,
    /// The cluster keys that this node has.
    pub keys: ClusterKeys,
    /// The members and their liveness.
    pub members: Members,
    /// This node's part in the election of a leader.
    pub lease: Lease,
    /// The command log, from which the ordered records in `store` come.
    pub log: Log,
    /// The changes that this node dropped when it rejoined a recovered cluster.
    pub discarded: DiscardedChanges,
    /// The member that an operator has told this worker to trust as a full node. See [`seed`].
    pub vouched_node: Option<NodeId>,
    /// The latest reports about the standbys of volumes.
    pub standby_reports: StandbyReports,
}

impl ClusterState {
    /// Returns this node's id.
    pub fn me(&self) -> NodeId {
        self.members.me()
    }

    /// Returns true if the node has a record and has not been removed.
    pub fn is_member(&self, node: NodeId) -> bool {
        let keys = [
            Key::Admission(node),
            Key::NodeDescription(node),
            Key::NodeSpec(node),
        ];
        let has_record = keys.iter().any(|key| self.store.get(key).is_some());
        has_record && !self.members.is_removed(node)
    }

    /// Returns a node's role. Another node whose admission has not arrived counts as a full node,
    /// because the transport does not connect to a worker before its admission has arrived.
    pub fn role(&self, node: NodeId) -> Role {
        match self.store.admission(node) {
            Some(admission) => admission.role,
            None if node == self.me() => self.initial_role,
            // The node was admitted in a history that a forced recovery has discarded.
            None if self.members.detector.is_worker(node) => Role::Worker,
            None => Role::Full,
        }
    }

    /// Returns true if the node has the worker role.
    pub fn is_worker(&self, node: NodeId) -> bool {
        self.role(node) == Role::Worker
    }

    /// Returns the measurement with which a node's disk pressure started, if it is in effect.
    pub fn disk_pressure(&self, node: NodeId) -> Option<DiskSpace> {
        match self.store.get(&Key::DiskPressure(node))? {
            Value::DiskPressure(space) => Some(*space),
            _ => None,
        }
    }

    /// Returns true if at least one member is a worker.
    pub fn has_workers(&self) -> bool {
        self.members.detector.worker_count() > 0
    }

    /// Returns the full nodes that have not been removed, including this node if it is one.
    pub fn full_nodes(&self) -> BTreeSet<NodeId> {
        let admitted = self.store.admissions().map(|admission| admission.node);
        let nodes = admitted.chain(self.members.ids());
        nodes
            .filter(|node| !self.members.is_removed(*node) && !self.is_worker(*node))
            .collect()
    }

    /// Passes a node's role to the failure detector, the lease and the store. Returns true if the
    /// role has changed.
    pub fn update_role(&mut self, node: NodeId, now: MonoTime) -> bool {
        if self.members.is_removed(node) {
            return false;
        }

        members::update_eligibility(node, &self.store, &mut self.lease);

        let is_worker = self.is_worker(node);
        let has_changed = self.members.set_worker(node, is_worker);
        if !has_changed {
            return false;
        }

        self.lease.set_worker(node, is_worker, now);
        if node == self.me() {
            // A worker passes on only its own records, because other nodes accept no others from
            // it.
            self.store.set_relaying(!is_worker);
        }
        true
    }

    /// Removes another node from the members, the store's peers and the voters. Returns false if it
    /// was already removed.
    pub fn remove_node(&mut self, node: NodeId, now: MonoTime) -> bool {
        let is_newly_removed = self.members.remove(node);
        if !is_newly_removed {
            return false;
        }

        self.store.forget_peer(node);
        self.lease.forget_voter(node, now);
        true
    }

    /// Returns true if `bytes` is a record that removes this node, and its sender is a member.
    ///
    /// `from` must be a full node. Trusting it adds no risk, because it could write that record.
    pub fn is_own_removal_record(&self, from: NodeId, bytes: &[u8]) -> bool {
        let me = self.me();
        let Ok(record) = codec::decode::<Record>(bytes, MAX_MESSAGE_BYTES) else {
            return false;
        };

        let removes_me =
            matches!(&record.value, Some(Value::NodeSpec(spec)) if spec.id == me && spec.removed);
        removes_me && record.key == Key::NodeSpec(me) && !self.members.is_removed(from)
    }
}

/// Checks that the node is a member of the cluster.
pub fn check_node_exists(id: NodeId, cluster: &ClusterState) -> Result<(), RequestError> {
    if cluster.is_member(id) {
        Ok(())
    } else {
        Err(RequestError::not_found(ResourceKind::Node, id))
    }
}

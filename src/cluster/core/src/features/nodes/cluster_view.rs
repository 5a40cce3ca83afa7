//! The query for the cluster-wide settings and state.
//!
//! Only `peer cluster recover` increases the epoch of the voter set.

use crate::features::trust::autolock::Autolock;
use crate::machinery::query::Query;
use crate::machinery::query::view::StartTime;
use peer_model::ids::{ClusterId, NodeId};
use peer_model::record::{Hlc, Key, SwarmSettings, Term, Value};
use peer_model::services::rebalance::RebalancePolicy;
use peer_model::time::WallTime;
use peer_model::trust::Role;

/// Cluster-wide settings and state, as this node sees them.
#[derive(Debug, Clone)]
pub struct ClusterView {
    /// The cluster's id.
    pub id: ClusterId,
    /// The local node's id.
    pub node: NodeId,
    /// When the cluster was created. Zero until the cluster's settings have arrived.
    pub created: WallTime,
    /// The generation of the current cluster key, or 0 until its record has arrived.
    pub key_generation: u64,
    /// The certificate of the API's CA, as PEM. Empty until it has arrived.
    pub trust_root: String,
    /// Docker's `Version.Index` of the cluster's settings.
    pub index: Hlc,
    /// The settings of Docker's `/swarm`. `None` until an operator changes them.
    pub swarm_settings: Option<SwarmSettings>,
    /// The autolock setting.
    pub autolock: Autolock,
    /// The local node's role.
    pub role: Role,
    /// The current voters.
    pub voters: Vec<NodeId>,
    /// The epoch of the voter set. Only `peer cluster recover` increases it.
    pub voter_set_epoch: u32,
    /// The leader and its term, if known to this node.
    pub leader: Option<(NodeId, Term)>,
    /// Since when `leader` has held the lease.
    pub leader_since: Option<StartTime>,
    /// True if this node considers a majority of the voters alive.
    pub has_quorum: bool,
    /// How many finished tasks each slot keeps.
    pub task_history: usize,
    /// When the leader rebalances services by itself.
    pub rebalance_policy: RebalancePolicy,
    /// The number of records in the local store, excluding tombstones.
    pub records: usize,
    /// The number of tombstones in the local store.
    pub tombstones: usize,
    /// The number of records whose kind a later release has introduced.
    pub unknown_records: usize,
    /// The error message while disk writes are failing.
    pub disk_error: Option<String>,
    /// The number of received records that the store has rejected.
    pub rejected_records: u64,
}

impl Query<'_> {
    /// Returns the cluster-wide settings and state.
    pub fn cluster(&self) -> ClusterView {
        let cluster = self.cluster;
        let store = &cluster.store;
        let voter_set = cluster.lease.voter_set();
        let leader = cluster.leader(self.now.mono);
        let swarm_settings = match store.get(&Key::SwarmSettings) {
            Some(Value::SwarmSettings(settings)) => Some(settings.clone()),
            _ => None,
        };

        ClusterView {
            id: cluster.id,
            node: cluster.me(),
            created: self.cluster_created(),
            key_generation: self.key_generation(),
            index: store.swarm_index(),
            trust_root: store
                .api_ca()
                .map(|ca| ca.cert_pem.clone())
                .unwrap_or_default(),
            autolock: self.autolock(),
            swarm_settings,
            role: cluster.role(cluster.me()),
            voters: voter_set.voters.iter().copied().collect(),
            voter_set_epoch: voter_set.id.epoch.number,
            leader,
            leader_since: leader.and_then(|(_, term)| self.leader_since(term)),
            has_quorum: cluster.has_quorum(),
            task_history: store.task_history(),
            rebalance_policy: store.rebalance_policy(),
            records: store.len() - store.tombstone_count(),
            tombstones: store.tombstone_count(),
            unknown_records: store.unknown_count(),
            disk_error: self.outbox.disk_error().map(str::to_owned),
            rejected_records: store.rejected_count(),
        }
    }

    /// Returns when `term` began. A new leader first rewrites the voter set, so that record has the
    /// time. If it was overwritten since, falls back to when this node first saw the leader.
    fn leader_since(&self, term: Term) -> Option<StartTime> {
        match self.cluster.store.lease_acquired_at(term) {
            Some(at) => Some(StartTime { at, is_exact: true }),
            None => self.changes.leader_since(term),
        }
    }
}

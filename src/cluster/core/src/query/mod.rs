//! Read-only queries that the API uses. Their result types are in [`view`]. Each feature's
//! `queries` module adds its methods to [`Query`].
//!
//! A query shows this node's own records, which may lag behind those of the leader. It runs on the
//! event loop, so it only copies data, and the API renders the response elsewhere.
//!
//! The *voters* are the nodes that elect the *leader*, by granting it a *lease* for a few seconds.
//! A *term* identifies one leadership. The *epoch* of the voter set is a separate counter, which
//! only `peer cluster recover` increases. [`ClusterView`] documents the other reported values.

mod audit;
pub(crate) mod describe;
mod status_ages;
pub mod view;

pub use describe::list as list_names;
pub use status_ages::StatusAges;

use crate::cluster::{ClusterState, StoreExt};
use crate::cluster_events::ChangeTracker;
use crate::io::PersistId;
use crate::outbox::Outbox;
use crate::requests::queue::RequestQueue;
use crate::routing::Routes;
use peer_executor::Executor;
use peer_model::https::AcmeJob;
use peer_model::ids::ID_TEXT_LEN;
use peer_model::record::{Hlc, Key, Term, Value};
use peer_model::time::{Now, WallTime};
use view::{ClusterView, StartTime};

/// A read-only view of the cluster as this node sees it, returned by [`crate::Core::query`].
#[derive(Clone, Copy)]
pub struct Query<'a> {
    pub(crate) cluster: &'a ClusterState,
    pub(crate) routes: &'a Routes,
    pub(crate) executor: &'a Executor,
    pub(crate) binding_check: &'a crate::local::BindingCheck,
    pub(crate) disk_space: Option<peer_model::nodes::disk::DiskSpace>,
    pub(crate) outbox: &'a Outbox,
    pub(crate) queue: &'a RequestQueue,
    pub(crate) changes: &'a ChangeTracker,
    pub(crate) status_ages: &'a StatusAges,
    pub(crate) acme_jobs: &'a [AcmeJob],
    /// The time of the core's latest event.
    pub(crate) now: Now,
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

    /// Returns the id of this node's latest disk write. What a query shows now survives a power
    /// failure once that write [is durable](Self::is_durable).
    pub fn latest_write(&self) -> PersistId {
        self.outbox.last_persist()
    }

    /// Returns true if this disk write and all earlier ones are durable.
    pub fn is_durable(&self, write: PersistId) -> bool {
        self.outbox.is_durable(write)
    }

    /// Returns when the cluster was created, or zero until its settings have arrived.
    pub(crate) fn cluster_created(&self) -> WallTime {
        let settings = self.cluster.store.cluster_settings();
        settings.map_or(WallTime(0), |settings| settings.created)
    }

    /// Returns when `term` began. A new leader first rewrites the voter set, so that record has the
    /// time. If it was overwritten since, falls back to when this node first saw the leader.
    fn leader_since(&self, term: Term) -> Option<StartTime> {
        match self.cluster.store.lease_acquired_at(term) {
            Some(at) => Some(StartTime { at, is_exact: true }),
            None => self.changes.leader_since(term),
        }
    }

    /// Returns the ids and names of all nodes and services, and of this node's tasks.
    ///
    /// The agent uses them to show names in its log. For a node, the name is its hostname.
    pub fn names(&self) -> Vec<(String, String)> {
        let store = &self.cluster.store;
        let mut names = Vec::new();

        for node in store.nodes() {
            if let Some(description) = store.description(node) {
                names.push((node.to_string(), description.hostname.clone()));
            }
        }

        // A service has an internal id and the id that clients see.
        for service in store.services() {
            names.push((service.id.to_string(), service.name.clone()));
            names.push((service.public_id().to_string(), service.name.clone()));
        }

        for task in store.tasks_on(self.cluster.me()) {
            if let Some(name) = self.task_name(task.id) {
                names.push((task.id.to_string(), name));
            }
        }
        names
    }

    /// Returns Docker's `Version.Index` of a record, or zero if there is none. It is a timestamp of
    /// the hybrid logical clock.
    pub(crate) fn index(&self, key: &Key) -> Hlc {
        self.cluster.store.index(key).unwrap_or_default()
    }
}

/// Returns true if `text` can be the start of an id, but is not a whole id.
pub(crate) fn is_id_prefix(text: &str) -> bool {
    let is_id_char = |byte: u8| byte.is_ascii_digit() || byte.is_ascii_lowercase();
    (1..ID_TEXT_LEN).contains(&text.len()) && text.bytes().all(is_id_char)
}

//! Read-only queries that the API uses. Their result types are in [`view`].

mod access;
mod audit;
mod canary;
mod disk;
mod images;
mod keys;
mod networks;
mod nodes;
mod services;
mod tasks;
mod trust;
pub mod view;
mod volumes;

use crate::cluster::sealing;
use crate::cluster::{ClusterState, StoreExt};
use crate::cluster_events::ChangeTracker;
use crate::outbox::Outbox;
use crate::routing::Routes;
use peer_executor::Worker;
use peer_model::ids::{ID_TEXT_LEN, NodeId};
use peer_model::object::{Object, ObjectKind};
use peer_model::record::{Key, Term, Value};
use peer_model::task::Task;
use peer_model::time::{Now, WallTime};
use view::{ClusterView, ObjectView, StartTime};

/// A read-only view of the cluster as this node sees it, returned by [`crate::Core::query`].
#[derive(Clone, Copy)]
pub struct Query<'a> {
    pub(crate) cluster: &'a ClusterState,
    pub(crate) routes: &'a Routes,
    pub(crate) worker: &'a Worker,
    pub(crate) disk_space: Option<peer_model::disk::DiskSpace>,
    pub(crate) outbox: &'a Outbox,
    pub(crate) changes: &'a ChangeTracker,
    /// True if this node holds the lease and has caught up.
    pub(crate) is_leading: bool,
    /// The time of the core's latest event.
    pub(crate) now: Now,
}

impl Query<'_> {
    /// Returns the cluster-wide settings and state.
    pub fn cluster(&self) -> ClusterView {
        let settings = self.cluster.store.cluster_settings();
        let voter_set = self.cluster.lease.voter_set();
        let leader = self.cluster.leader(self.now.mono);
        ClusterView {
            id: self.cluster.id,
            node: self.cluster.me(),
            created: settings.map_or(WallTime(0), |settings| settings.created),
            key_generation: self.key_generation(),
            index: self.cluster.store.swarm_index(),
            trust_root: self
                .cluster
                .store
                .api_ca()
                .map(|ca| ca.cert_pem.clone())
                .unwrap_or_default(),
            autolock: self.autolock(),
            swarm_settings: match self.cluster.store.get(&Key::SwarmSettings) {
                Some(Value::SwarmSettings(settings)) => Some(settings.clone()),
                _ => None,
            },
            role: self.cluster.role(self.cluster.me()),
            role_warning: self.role_warning(),
            voters: voter_set.voters.iter().copied().collect(),
            voter_set_epoch: voter_set.id.epoch,
            leader,
            leader_since: leader.and_then(|(_, term)| self.leader_since(term)),
            has_quorum: self.cluster.has_quorum(),
            task_history: self.cluster.store.task_history(),
            rebalance_policy: self.cluster.store.rebalance_policy(),
            records: self.cluster.store.len() - self.cluster.store.tombstone_count(),
            tombstones: self.cluster.store.tombstone_count(),
            unknown_records: self.cluster.store.unknown_count(),
            disk_error: self.outbox.disk_error().map(str::to_owned),
            conflicts: self.cluster.conflicts.messages(self.now.mono),
            rejected_records: self.cluster.store.rejected_count(),
        }
    }

    /// Returns when `term` began, according to the leader's first voter set record. Falls back to
    /// when this node first saw the leader.
    fn leader_since(&self, term: Term) -> Option<StartTime> {
        let observed = || self.changes.leader_since(term);
        self.cluster
            .store
            .lease_acquired_at(term)
            .map(|at| StartTime { at, is_exact: true })
            .or_else(observed)
    }

    /// Returns the ids and names of all nodes and services, and of this node's tasks.
    pub fn names(&self) -> Vec<(String, String)> {
        let store = &self.cluster.store;
        let hostname =
            |node: NodeId| Some((node.to_string(), store.description(node)?.hostname.clone()));
        let services = store.services().flat_map(|service| {
            [service.id.to_string(), service.public_id().to_string()]
                .map(|id| (id, service.name.clone()))
        });
        let task_name = |task: &Task| Some((task.id.to_string(), self.task_name(task.id)?));
        let tasks = store.tasks_on(self.cluster.me()).filter_map(task_name);
        store
            .nodes()
            .into_iter()
            .filter_map(hostname)
            .chain(services)
            .chain(tasks)
            .collect()
    }

    /// Returns all objects of one kind.
    pub fn objects(&self, kind: ObjectKind) -> Vec<ObjectView> {
        let store = &self.cluster.store;
        let view = |object: &Object| ObjectView {
            object: Object {
                data: sealing::open_content(object, self.cluster.keys.keyring())
                    .unwrap_or_default(),
                ..object.clone()
            },
            index: store
                .index(&Key::Object(object.kind, object.id))
                .unwrap_or_default(),
        };
        store.objects(kind).map(view).collect()
    }
}

/// Returns true if `text` can be the start of an id, but is not a whole id.
fn is_id_prefix(text: &str) -> bool {
    (1..ID_TEXT_LEN).contains(&text.len())
        && text
            .bytes()
            .all(|c| c.is_ascii_digit() || c.is_ascii_lowercase())
}

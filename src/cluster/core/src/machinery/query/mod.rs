//! Read-only queries that the API uses. Their result types are in [`view`]. Each feature's
//! `queries` module adds its methods to [`Query`].
//!
//! A query shows this node's own records, which may lag behind those of the leader. It runs on the
//! event loop, so it only copies data, and the API renders the response elsewhere.

mod audit;
pub(crate) mod describe;
mod permissions;
mod status_ages;
pub mod view;

pub use describe::list as list_names;
pub use status_ages::StatusAges;

use crate::machinery::cluster_events::ChangeTracker;
use crate::machinery::queue::RequestQueue;
use crate::machinery::routing::Routes;
use crate::state::binding_check::BindingCheck;
use crate::state::cluster::ClusterState;
use crate::state::io::PersistId;
use crate::state::outbox::Outbox;
use peer_executor::Executor;
use peer_model::https::AcmeJob;
use peer_model::ids::ID_TEXT_LEN;
use peer_model::record::{Hlc, Key};
use peer_model::time::{Now, WallTime};

/// A read-only view of the cluster as this node sees it, returned by [`crate::Core::query`].
#[derive(Clone, Copy)]
pub struct Query<'a> {
    pub(crate) cluster: &'a ClusterState,
    pub(crate) routes: &'a Routes,
    pub(crate) executor: &'a Executor,
    pub(crate) binding_check: &'a BindingCheck,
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

//! The driver's state for managing bridges.
//!
//! It has two locks. A [`ChangeGuard`] is held across calls to the engine, and a function that
//! needs one takes it as a parameter. The lock of the [`Records`] is held only within a method of
//! this module.

use super::{Bridge, EngineNetwork, Router};
use parking_lot::Mutex;
use peer_model::ids::ObjectId;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

/// How many removed bridges [`NetworkState::look_up`] still recognizes. The engine keeps this many
/// events.
const MAX_REMOVED_BRIDGES: usize = 256;

/// The state that all operations on one engine's networks share.
#[derive(Default)]
pub(in crate::docker) struct NetworkState {
    changes: tokio::sync::Mutex<()>,
    records: Mutex<Records>,
}

/// The exclusive right to create and remove networks.
pub(super) struct ChangeGuard<'a> {
    _guard: tokio::sync::MutexGuard<'a, ()>,
}

#[derive(Default)]
struct Records {
    router: Option<Arc<Router>>,
    /// The networks of containers that are being created, once for each container.
    reserved: Vec<String>,
    /// The latest bridges that were removed, oldest first.
    removed: VecDeque<Bridge>,
    /// The ids of the engine's networks in the last listing. A bridge has its cluster network,
    /// which never changes.
    listed: HashMap<String, Option<ObjectId>>,
}

/// What the records contain about the id of one of the engine's networks.
pub(super) enum Lookup {
    /// It is, or recently was, the bridge of this cluster network.
    Bridge(ObjectId),
    /// It is no bridge.
    OtherNetwork,
    /// The id is new.
    Unknown,
}

impl NetworkState {
    /// Waits until no other operation creates or removes networks.
    pub(super) async fn lock_changes(&self) -> ChangeGuard<'_> {
        ChangeGuard {
            _guard: self.changes.lock().await,
        }
    }

    pub(super) fn router(&self) -> Option<Arc<Router>> {
        self.records.lock().router.clone()
    }

    pub(super) fn set_router(&self, router: Option<Router>) {
        self.records.lock().router = router.map(Arc::new);
    }

    /// Keeps the network `name` from being removed as unused before its container is attached.
    pub(super) fn reserve(&self, _: &ChangeGuard<'_>, name: String) {
        self.records.lock().reserved.push(name);
    }

    /// Undoes one call of [`Self::reserve`].
    pub(super) fn release(&self, name: &str) {
        let reserved = &mut self.records.lock().reserved;
        if let Some(index) = reserved.iter().position(|other| other == name) {
            reserved.swap_remove(index);
        }
    }

    /// Returns true if `name` is reserved. No reservation is added while the guard exists.
    pub(super) fn is_reserved(&self, _: &ChangeGuard<'_>, name: &str) -> bool {
        let records = self.records.lock();
        records.reserved.iter().any(|other| other == name)
    }

    /// Remembers a bridge before its removal, because the engine's events about it have no labels.
    pub(super) fn record_removal(&self, network: &EngineNetwork) {
        let removed = &mut self.records.lock().removed;
        removed.extend(network.bridge());
        if removed.len() > MAX_REMOVED_BRIDGES {
            removed.pop_front();
        }
    }

    /// Looks for the engine's network `id` in the last listing and among the removed bridges.
    pub(super) fn look_up(&self, id: &str) -> Lookup {
        let records = self.records.lock();

        match records.listed.get(id) {
            Some(Some(network)) => Lookup::Bridge(*network),
            Some(None) => Lookup::OtherNetwork,
            None => records
                .network_of_removed(id)
                .map_or(Lookup::Unknown, Lookup::Bridge),
        }
    }

    /// Replaces the last listing with `networks`, and returns the cluster network of `id`. That id
    /// is recorded even if it is missing, so that it causes no further listing.
    pub(super) fn record_listing(
        &self,
        networks: Vec<EngineNetwork>,
        id: &str,
    ) -> Option<ObjectId> {
        let mut listed = HashMap::new();
        for network in networks {
            let cluster_network = network.bridge().map(|bridge| bridge.network);
            listed.insert(network.id, cluster_network);
        }

        // A bridge is recorded before it is removed, so it is in at least one of the two lists.
        let mut records = self.records.lock();
        let network = *listed
            .entry(id.to_owned())
            .or_insert_with(|| records.network_of_removed(id));
        records.listed = listed;
        network
    }
}

impl Records {
    fn network_of_removed(&self, id: &str) -> Option<ObjectId> {
        let bridge = self.removed.iter().find(|bridge| bridge.id == id)?;
        Some(bridge.network)
    }
}

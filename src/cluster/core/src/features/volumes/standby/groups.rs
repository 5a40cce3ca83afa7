//! The storage that the services' current specs request for each bound volume.
//!
//! A *group* has the volumes that must share a snapshot: those that one replica of a labelled
//! service writes to. Groups with a common volume are merged.

use crate::state::cluster::SpecCache;
use peer_model::jobs::PreStartState;
use peer_model::record::RevisionId;
use peer_model::services::Service;
use peer_model::spec::{Mode, ServiceSpec, StandbyMode};
use peer_model::tasks::Slot;
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The storage that the services request for a bound volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestedStorage {
    /// The volume must be in one set with all volumes of its group.
    Standby {
        /// The names of the group's volumes, including this one.
        group: BTreeSet<String>,
    },
    /// The volume must be in the engine's own storage.
    Plain,
    /// No service writes to the volume, so it stays as it is.
    Unchanged,
}

/// The services that write to each bound volume.
pub struct Writers<'a> {
    by_volume: BTreeMap<String, Vec<Writer<'a>>>,
}

/// One replica of a service.
struct Writer<'a> {
    revision: RevisionId,
    spec: &'a ServiceSpec,
    /// True if the revision has added or removed the label, and its pre-start hook has not passed.
    awaits_hook: bool,
    /// The bound volumes to which the replica writes.
    volumes: Arc<[String]>,
}

impl<'a> Writers<'a> {
    /// Reads the current spec of every service.
    pub fn new(store: &'a Store, specs: &'a SpecCache) -> Self {
        let mut by_volume: BTreeMap<String, Vec<Writer<'a>>> = BTreeMap::new();

        for service in store.listed_services() {
            let Some(spec) = specs.get(service.current) else {
                continue;
            };

            for volumes in volumes_by_replica(service, spec, store) {
                for name in volumes.iter() {
                    by_volume.entry(name.clone()).or_default().push(Writer {
                        revision: service.current,
                        spec,
                        awaits_hook: awaits_hook(service, spec, store, specs),
                        volumes: volumes.clone(),
                    });
                }
            }
        }

        Self { by_volume }
    }

    fn of(&self, volume: &str) -> &[Writer<'a>] {
        self.by_volume.get(volume).map_or(&[], Vec::as_slice)
    }

    /// Returns the storage that the writers of `volume` request. One label suffices for a standby.
    pub fn storage(&self, volume: &str) -> RequestedStorage {
        if self.of(volume).is_empty() {
            return RequestedStorage::Unchanged;
        }

        match self.mode(volume) {
            Some(_) => RequestedStorage::Standby {
                group: self.group(volume),
            },
            None => RequestedStorage::Plain,
        }
    }

    /// Like [`Self::storage`], but a change waits for its pre-start hook. A conversion would have to
    /// stop that hook, and a failed one would only cause a second conversion.
    pub fn due_storage(&self, volume: &str) -> RequestedStorage {
        if self.of(volume).iter().any(|writer| writer.awaits_hook) {
            return RequestedStorage::Unchanged;
        }
        self.storage(volume)
    }

    /// Returns the most cautious mode among the labelled writers of `volume`, if it has one.
    pub fn mode(&self, volume: &str) -> Option<StandbyMode> {
        self.specs(volume).filter_map(ServiceSpec::standby).min()
    }

    /// Iterates over the specs of the writers of `volume`.
    pub fn specs(&self, volume: &str) -> impl Iterator<Item = &'a ServiceSpec> {
        self.of(volume).iter().map(|writer| writer.spec)
    }

    /// Returns the latest revision among the writers of `volume`. It changes with each deploy.
    pub fn revision(&self, volume: &str) -> Option<RevisionId> {
        self.of(volume).iter().map(|writer| writer.revision).max()
    }

    fn group(&self, volume: &str) -> BTreeSet<String> {
        let mut group = BTreeSet::new();
        let mut unvisited = vec![volume];

        while let Some(name) = unvisited.pop() {
            let is_new = group.insert(name.to_owned());
            if !is_new {
                continue;
            }

            for writer in self.of(name) {
                if writer.spec.standby().is_some() {
                    unvisited.extend(writer.volumes.iter().map(String::as_str));
                }
            }
        }
        group
    }
}

/// Returns the value of [`Writer::awaits_hook`] for a service whose current spec is `spec`.
fn awaits_hook(service: &Service, spec: &ServiceSpec, store: &Store, specs: &SpecCache) -> bool {
    // After an automatic rollback, the hook is that of the rejected revision.
    if service.rejection.is_some() {
        return false;
    }

    let previous = service.previous.and_then(|revision| specs.get(revision));
    let had_label = previous.is_some_and(|previous| previous.standby().is_some());
    had_label != spec.standby().is_some()
        && !matches!(store.requested_hook_state(service), PreStartState::Passed)
}

/// Returns the bound volumes to which each replica of a service writes. Replicas with the same
/// volumes count once, and the first one stands for a service that is scaled to zero.
pub fn volumes_by_replica(
    service: &Service,
    spec: &ServiceSpec,
    store: &Store,
) -> Vec<Arc<[String]>> {
    let replicas = match spec.mode {
        Mode::Replicated(replicas) => replicas.max(1),
        Mode::ReplicatedJob { .. } | Mode::Global | Mode::GlobalJob => 1,
    };

    let mut lists: Vec<Arc<[String]>> = Vec::new();
    for replica in 1..=replicas {
        let claims = spec.claims_of_slot(service.public_id(), Slot::Replica(replica), store);
        if claims.is_empty() {
            break;
        }

        let written = claims.into_iter().filter(|claim| claim.binds());
        let names = written.map(|claim| claim.name).filter(|name| {
            let binding = store.volume(name);
            binding.is_some_and(|binding| binding.applies_to(service.id))
        });

        let names: Arc<[String]> = names.collect();
        if !names.is_empty() && lists.last() != Some(&names) {
            lists.push(names);
        }
    }
    lists
}

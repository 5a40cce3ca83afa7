//! Cache of parsed service specs.
//!
//! A revision's spec never changes, so a cached spec never becomes stale. The specs are in their
//! stored form, with a placeholder instead of the environment.
//!
//! The environment is stored apart from the spec, in encrypted form (see
//! [`crate::features::trust::sealing`]).

use crate::state::outbox::Outbox;
use peer_model::ids::{ClusterId, ServiceId};
use peer_model::record::RevisionId;
use peer_model::services::Revision;
use peer_model::spec::{self, ServiceSpec, VolumeClaim};
use peer_model::tasks::Task;
use peer_store::Store;
use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::Arc;

/// The parsed spec of each revision. A spec is loaded as soon as its record arrives.
#[derive(Default)]
pub struct SpecCache {
    specs: BTreeMap<RevisionId, Arc<ServiceSpec>>,
    /// The revisions that were deleted since the last [`SpecCache::prune`].
    deleted: Vec<(ServiceId, RevisionId)>,
    /// For each service that has routes with `forward-auth`, the services and ports that they name.
    auth_targets: BTreeMap<ServiceId, BTreeSet<(ServiceId, u16)>>,
}

impl SpecCache {
    /// Returns the parsed spec of a revision, or `None` if its record is missing or invalid.
    pub fn get(&self, id: RevisionId) -> Option<&Arc<ServiceSpec>> {
        self.specs.get(&id)
    }

    /// Returns all loaded specs.
    pub fn all(&self) -> &BTreeMap<RevisionId, Arc<ServiceSpec>> {
        &self.specs
    }

    /// Parses the spec of a new revision, or marks that of a deleted one for [`SpecCache::prune`].
    ///
    /// Specs are validated before they are written, so an invalid spec comes from a newer version
    /// or a malicious node. The service of such a spec is left unchanged.
    pub fn revision_changed(
        &mut self,
        service: ServiceId,
        id: RevisionId,
        store: &Store,
        outbox: &mut Outbox,
    ) {
        let Some(revision) = store.revision(service, id) else {
            self.deleted.push((service, id));
            return;
        };
        let Entry::Vacant(entry) = self.specs.entry(id) else {
            return;
        };

        match spec::parse(&revision.spec_json) {
            Ok(spec) => {
                entry.insert(Arc::new(spec));
            }
            Err(error) => outbox.warn(format!(
                "cannot parse a revision of service {service}: {error}"
            )),
        }
    }

    /// Parses the spec of a revision that is not committed. Returns true if it has added the spec,
    /// which the caller must then remove with [`SpecCache::unstage`].
    pub fn stage(&mut self, revision: &Revision) -> bool {
        let Entry::Vacant(entry) = self.specs.entry(revision.id) else {
            return false;
        };
        let Ok(spec) = spec::parse(&revision.spec_json) else {
            return false;
        };

        entry.insert(Arc::new(spec));
        true
    }

    /// Removes a spec that [`SpecCache::stage`] has added.
    pub fn unstage(&mut self, id: RevisionId) {
        self.specs.remove(&id);
    }

    /// Returns the name of a task's service. Once the service is removed, only the spec has it.
    pub fn service_name<'a>(
        &'a self,
        service: ServiceId,
        revision: RevisionId,
        store: &'a Store,
    ) -> Option<&'a str> {
        match store.service(service) {
            Some(service) => Some(&service.name),
            None => Some(&self.get(revision)?.name),
        }
    }

    /// Returns the volumes whose binding determines a task's node.
    pub fn claims(&self, task: &Task, store: &Store) -> Vec<VolumeClaim> {
        let mut claims = self.slot_volumes(task, store);
        claims.retain(|claim| {
            let binding = store.volume(&claim.name);
            binding.is_none_or(|binding| binding.applies_to(task.service))
        });
        claims
    }

    /// Returns the claims of a task, even if the binding of that name is another service's. See
    /// [`ServiceSpec::all_claims`].
    pub fn slot_volumes(&self, task: &Task, store: &Store) -> Vec<VolumeClaim> {
        let Some(spec) = self.get(task.revision) else {
            return Vec::new();
        };
        let status = store.status_of(task);

        spec.all_claims(
            self.current(task.service, store).unwrap_or(spec),
            store.public_service_id(task),
            task.slot,
            store,
            status.map_or(&[], |status| &status.anonymous_volumes),
        )
    }

    /// Returns the spec that a service should run.
    pub fn current(&self, service: ServiceId, store: &Store) -> Option<&Arc<ServiceSpec>> {
        self.get(store.service(service)?.current)
    }

    /// Reads the `forward-auth` options of a service that has changed. Returns the services whose
    /// [`Self::auth_ports`] may differ now.
    pub fn update_auth_targets(
        &mut self,
        id: ServiceId,
        cluster: ClusterId,
        store: &Store,
    ) -> BTreeSet<ServiceId> {
        let routes = match (store.service(id), self.current(id, store)) {
            (None, _) => &[][..],
            (Some(_), Some(spec)) => &spec.routes,
            // The earlier routes are served until the spec arrives.
            (Some(_), None) => return BTreeSet::new(),
        };

        let options = routes.iter().flat_map(|route| &route.rules.forward_auth);
        let new = options.map(|it| (ServiceId::from_name(cluster, &it.service), it.port));
        let new = BTreeSet::from_iter(new);

        let old = self.auth_targets.remove(&id).unwrap_or_default();
        let changed = old
            .symmetric_difference(&new)
            .map(|(service, _)| *service)
            .collect();
        if !new.is_empty() {
            self.auth_targets.insert(id, new);
        }
        changed
    }

    /// Returns the ports of a service that routes have in their `forward-auth`.
    pub fn auth_ports(&self, id: ServiceId) -> BTreeSet<u16> {
        let targets = self.auth_targets.values().flatten();
        targets
            .filter(|(service, _)| *service == id)
            .map(|(_, port)| *port)
            .collect()
    }

    /// Drops the specs whose revisions were deleted. The specs of a removed service stay until its
    /// revisions are deleted, because its tasks reserve resources until they have stopped.
    pub fn prune(&mut self, store: &Store) {
        for (service, id) in std::mem::take(&mut self.deleted) {
            if store.revision(service, id).is_none() {
                self.specs.remove(&id);
            }
        }
    }
}

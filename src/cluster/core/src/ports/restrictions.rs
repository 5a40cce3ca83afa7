//! Detection of the changes that restrict a service's published ports.
//!
//! [`Restriction`] defines *restriction*. Only the ports of the routing mesh count. A port in
//! host mode changes together with its task.

use crate::cluster::{SpecCache, StoreExt};
use peer_model::record::RevisionId;
use peer_model::services::{Restriction, Service};
use peer_model::spec::{PortAccess, PublishedPort, ServiceSpec};
use peer_routing::Port;
use peer_store::Store;
use std::collections::BTreeMap;

/// The ports that the routing mesh opens for a service, each with its `listen` and `allow`.
#[derive(Default)]
pub struct Exposure(BTreeMap<Port, PortAccess>);

impl Exposure {
    /// Returns the exposure of `spec`, whose ports with their assigned numbers are `ports`.
    pub fn new(spec: &ServiceSpec, ports: &[PublishedPort]) -> Self {
        let routed = ports.iter().filter(|port| peer_routing::is_routed(port));
        let entries = routed.map(|port| ((port.protocol, port.published), spec.port_access(port)));
        Self(entries.collect())
    }

    /// Returns the ports that a change from `self` to `after` restricts or removes.
    pub fn restricted_ports(&self, after: &Self) -> Vec<Port> {
        let mut ports = Vec::new();

        // A new private port counts too, because a node may still have it open for another service.
        for (port, access) in &after.0 {
            if access.is_private() && self.0.get(port) != Some(access) {
                ports.push(*port);
            }
        }

        let removed = self.0.keys().filter(|port| !after.0.contains_key(*port));
        ports.extend(removed.copied());
        ports
    }
}

impl SpecCache {
    /// Returns the exposure of one of the service's revisions. It is empty without the spec.
    pub fn exposure(&self, service: &Service, revision: RevisionId) -> Exposure {
        match self.get(revision) {
            Some(spec) => Exposure::new(spec, &self.ports_of(service, revision)),
            None => Exposure::default(),
        }
    }

    /// Returns the service's latest restriction, which may be an automatic rollback.
    pub fn effective_restriction(&self, service: &Service, store: &Store) -> Option<Restriction> {
        let effective = store.effective_revision(service);
        if effective == service.current {
            return service.restriction.clone();
        }

        // An automatic rollback does not rewrite the record, so every node derives the same id.
        let rejected = self.exposure(service, service.current);
        let ports = rejected.restricted_ports(&self.exposure(service, effective));
        let recorded = service.restriction.as_ref();
        Restriction::after(recorded, ports, service.updated).or_else(|| recorded.cloned())
    }
}

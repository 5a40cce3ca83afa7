//! Detection of the changes that restrict a service's published ports.
//!
//! A `Restriction` is a change that removes a port, or that limits who can reach it with the
//! options `listen` and `allow`. Only the ports of the routing mesh, which every node opens, count.
//! A port in host mode changes together with its task.

use crate::state::cluster::SpecCache;
use peer_model::record::RevisionId;
use peer_model::services::Service;
use peer_model::spec::{PortAccess, PublishedPort, ServiceSpec};
use peer_routing::Port;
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
}

//! Tracking of the restrictions of published ports, until every node has applied them.
//!
//! A *restriction* ([`peer_model::services::Restriction`]) is a change that removes a published
//! port or limits the access to it. A node lists a restriction's id in its description once it
//! forwards traffic by a route table that includes the change.

use crate::state::cluster::ClusterState;
use peer_model::ids::{NodeId, ServiceId};
use peer_model::services::RestrictionId;
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};

/// The restrictions in this node's route table, and the nodes that report others.
#[derive(Default)]
pub struct Restrictions {
    /// The latest restriction of each service that has one.
    latest: BTreeMap<ServiceId, RestrictionId>,
    /// The version of the first route table that includes `latest`. `None` until it is published.
    first_version: Option<u64>,
    /// The nodes whose description differs from `latest`. A query visits only these.
    differing: BTreeSet<NodeId>,
}

impl Restrictions {
    /// Reads a service's restriction from the records. Returns true if it has changed, in which
    /// case the caller must publish a route table.
    pub(super) fn update_service(&mut self, id: ServiceId, cluster: &ClusterState) -> bool {
        let restriction = routed_restriction(id, cluster);
        let old = match restriction {
            Some(restriction) => self.latest.insert(id, restriction),
            None => self.latest.remove(&id),
        };
        if old == restriction {
            return false;
        }

        self.first_version = None;
        true
    }

    /// Records that a route table was published.
    pub(super) fn record_table(&mut self, version: u64, store: &Store) {
        if self.first_version.is_some() {
            return;
        }

        self.first_version = Some(version);
        for node in store.nodes() {
            self.compare_node(node, store);
        }
    }

    /// Records whether a node's description has the same restrictions as this node's route table.
    pub(super) fn compare_node(&mut self, node: NodeId, store: &Store) {
        // A node without a description has never run, and so has no rules.
        let description = store.description(node);
        if description.is_some_and(|description| description.restrictions != self.latest) {
            self.differing.insert(node);
        } else {
            self.differing.remove(&node);
        }
    }

    /// Returns the latest restrictions, if the route table with this version includes them.
    pub fn applied(&self, version: u64) -> Option<&BTreeMap<ServiceId, RestrictionId>> {
        (version >= self.first_version?).then_some(&self.latest)
    }

    /// Returns the members that have not reported the service's latest restriction.
    pub fn pending_nodes(&self, service: ServiceId, cluster: &ClusterState) -> Vec<NodeId> {
        let ClusterState { store, members, .. } = cluster;
        let Some(latest) = self.latest.get(&service) else {
            return Vec::new();
        };

        let mut pending = Vec::new();
        for &node in &self.differing {
            // A removed node's description stays for a while.
            if node != members.me() && members.detector.member(node).is_none() {
                continue;
            }

            let description = store.description(node);
            let reported = description.and_then(|own| own.restrictions.get(&service));
            if reported != Some(latest) {
                pending.push(node);
            }
        }
        pending
    }
}

/// Returns the restriction that the route table has for a service.
fn routed_restriction(id: ServiceId, cluster: &ClusterState) -> Option<RestrictionId> {
    let ClusterState { store, specs, .. } = cluster;
    let service = store.service(id)?;

    // Without the spec, the table keeps the service's earlier ports.
    specs.get(service.current)?;

    let restriction = service.restriction.as_ref()?;
    Some(restriction.id)
}

//! The network table's entries for services: their DNS names and virtual IPs on each network.

use super::{NetworkRoutes, peer_group, stack_of};
use crate::state::cluster::ClusterState;
use crate::state::cluster::references::Resolver;
use peer_model::ids::{NodeId, ObjectId, ServiceId};
use peer_model::problem::{ConditionKind, NodeProblem};
use peer_model::record::{Hlc, RevisionId};
use peer_network::builder::ServiceInput;
use peer_network::table::AmbiguousName;
use std::collections::{BTreeMap, BTreeSet};

impl NetworkRoutes {
    /// Recomputes a service's names and virtual IPs.
    pub(super) fn update_names(&mut self, id: ServiceId, cluster: &ClusterState) {
        let names = self.names_by_network(id, cluster);

        for network in self.named_networks.remove(&id).unwrap_or_default() {
            self.network_users.remove((network, id));
        }
        for &network in names.keys() {
            self.network_users.insert((network, id));
            self.named_networks.entry(id).or_default().push(network);
        }

        let virtual_ips = cluster
            .store
            .virtual_ips(id)
            .map(|record| &record.addresses);
        let revision = cluster.store.service(id).map(|service| service.current);
        let spec = revision.and_then(|revision| cluster.specs.get(revision));

        let input = ServiceInput {
            names,
            virtual_ips,
            stack: spec.and_then(|spec| stack_of(spec)),
            peer_group: spec.map(|spec| peer_group(spec)).unwrap_or_default(),
        };
        self.builder.update_service(id, &input);
    }

    /// Returns a service's name and aliases on each of its networks.
    fn names_by_network<'a>(
        &self,
        id: ServiceId,
        cluster: &'a ClusterState,
    ) -> BTreeMap<ObjectId, Vec<&'a str>> {
        let Some(service) = cluster.store.service(id) else {
            return BTreeMap::new();
        };

        // The names of an old revision resolve until its last task has been replaced.
        let mut revisions = self.live_revisions_of(id);
        revisions.insert(service.current);
        let specs = revisions
            .into_iter()
            .filter_map(|revision| cluster.specs.get(revision));

        let resolver = Resolver::new(cluster.id, &cluster.store);
        let mut by_network: BTreeMap<ObjectId, Vec<&str>> = BTreeMap::new();
        for reference in specs.flat_map(|spec| &spec.task.container.networks) {
            let network = resolver.network_id(reference);

            // A job that belongs to another service, such as a hook, has no DNS name. The empty
            // entry still makes a change of the network recompute its tasks.
            if service.owner.is_some() {
                by_network.entry(network).or_default();
                continue;
            }

            let names = by_network
                .entry(network)
                .or_insert_with(|| vec![&service.name]);
            names.extend(reference.aliases.iter().map(String::as_str));
        }
        by_network
    }

    /// Returns the revisions of a service's live tasks that have addresses.
    fn live_revisions_of(&self, service: ServiceId) -> BTreeSet<RevisionId> {
        let lowest = RevisionId {
            hlc: Hlc(0),
            author: NodeId::from_u128(0),
        };
        self.live_revisions
            .counts_from((service, lowest))
            .map(|(entry, _count)| *entry)
            .take_while(|(other, _)| *other == service)
            .map(|(_, revision)| revision)
            .collect()
    }
}

/// Describes a name that a container on this node has resolved although it is ambiguous.
pub fn ambiguous_name_problem(name: &AmbiguousName) -> NodeProblem {
    let stacks: Vec<&str> = name.stacks.iter().map(String::as_str).collect();
    let cause = format!(
        "a container resolved the name {}, which has several meanings on its networks; it is used \
         in these stacks: {}",
        name.text,
        stacks.join(", ")
    );
    let fix = "use the service's full name, as `peer service ls` shows it";
    NodeProblem::warning(ConditionKind::NameAmbiguous, cause, fix)
}

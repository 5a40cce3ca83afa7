//! Queries for cluster networks.

use crate::machinery::query::Query;
use crate::machinery::query::view::{NetworkStatusView, NetworkView, ServiceView, TaskView};
use crate::state::cluster::references::Resolver;
use peer_model::ids::ObjectId;
use peer_model::networks::{INGRESS_NETWORK, NetworkSupport, OverlayAttachment, Subnet};
use peer_model::record::Key;
use peer_model::secrets::{Object, ObjectKind};
use peer_network::NetworkTable;
use peer_network::allocator::SubnetPlan;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

impl<'a> Query<'a> {
    /// Returns all cluster networks. The ingress network comes first, unless it was removed.
    pub fn networks(&self) -> Vec<NetworkView> {
        self.network_views(self.cluster.store.objects(ObjectKind::Network))
    }

    /// Returns the ingress network and the networks that these services and tasks use.
    pub fn networks_of(&self, services: &[ServiceView], tasks: &[TaskView]) -> Vec<NetworkView> {
        let store = &self.cluster.store;
        let mut ids = BTreeSet::new();

        // The networks on which they have addresses.
        for service in services {
            ids.extend(service.virtual_ips.keys().copied());
        }
        for view in tasks {
            ids.extend(view.task.addresses.keys().copied());
        }

        // The networks that their specs name. The tasks of one revision share a spec.
        let task_specs: BTreeMap<_, _> = tasks
            .iter()
            .filter_map(|view| Some((view.task.revision, view.spec.as_ref()?)))
            .collect();
        let service_specs = services.iter().map(|service| &service.spec);
        let resolver = Resolver::new(self.cluster.id, store);
        for spec in service_specs.chain(task_specs.into_values()) {
            for reference in &spec.task.container.networks {
                ids.insert(resolver.network_id(reference));
            }
        }

        let networks = ids
            .into_iter()
            .filter_map(|id| store.object(ObjectKind::Network, id));
        self.network_views(networks)
    }

    /// Returns the views of the ingress network, unless it was removed, and of `networks`.
    fn network_views(&self, networks: impl Iterator<Item = &'a Object>) -> Vec<NetworkView> {
        let store = &self.cluster.store;
        let node_blocks: Vec<_> = store.all_node_blocks().collect();

        // The allocator's errors are not stored. They are computed if a network has no subnet.
        let subnet_errors =
            LazyCell::new(|| SubnetPlan::new(&self.cluster.allocator_input()).errors);

        let mut views = Vec::new();
        for object in self.ingress_network().into_iter().chain(networks.cloned()) {
            let subnet = self.subnet_of(&object).cloned();
            let subnet_error = match subnet {
                Some(_) => None,
                None => subnet_errors.get(&object.id).map(ToString::to_string),
            };

            let mut blocks = BTreeMap::new();
            for record in &node_blocks {
                if let Some(Some(block)) = record.blocks.get(&object.id) {
                    blocks.insert(record.node, *block);
                }
            }

            views.push(NetworkView {
                index: self.index(&Key::Object(object.kind, object.id)),
                is_ingress: object.id == ObjectId::ingress(self.cluster.id),
                object,
                subnet,
                subnet_error,
                blocks,
            });
        }
        views
    }

    /// Returns a network's subnet, if the leader has allocated one.
    fn subnet_of(&self, network: &Object) -> Option<&'a Subnet> {
        let subnet = self.cluster.store.subnet(network.id)?;

        // The subnet may belong to a removed network of the same name. Only the ingress network
        // keeps its subnet when it is created again.
        let is_ingress = network.id == ObjectId::ingress(self.cluster.id);
        (is_ingress || subnet.network_created == network.created).then_some(subnet)
    }

    /// Returns the ingress network, unless it was removed.
    fn ingress_network(&self) -> Option<Object> {
        let store = &self.cluster.store;
        if store.is_ingress_removed() {
            return None;
        }
        if let Some(custom) = store.custom_ingress() {
            return Some(custom.clone());
        }

        // The built-in network has no record.
        let created = self.cluster_created();
        Some(Object {
            id: ObjectId::ingress(self.cluster.id),
            kind: ObjectKind::Network,
            name: INGRESS_NETWORK.to_owned(),
            labels: BTreeMap::new(),
            spec_json: format!(
                r#"{{"Name":"{INGRESS_NETWORK}","Driver":"overlay","Ingress":true}}"#
            ),
            data: Vec::new(),
            created,
            updated: created,
        })
    }

    /// Returns how a standalone container on this node joins an attachable network. Returns `None`
    /// until the leader has responded to this node's [`crate::state::io::Event::Attachments`].
    pub fn standalone_attachment(&self, network: ObjectId) -> Option<OverlayAttachment> {
        let resolver = Resolver::new(self.cluster.id, &self.cluster.store);
        resolver.overlay(network, self.cluster.me(), None)
    }

    /// Returns the state of the cluster network on this node.
    pub fn network_status(&self) -> NetworkStatusView {
        let support = self
            .cluster
            .store
            .description(self.cluster.me())
            .map(|description| description.network.clone());

        NetworkStatusView {
            ingress: ObjectId::ingress(self.cluster.id),
            settings: self.cluster.store.network_settings(),
            support: support.unwrap_or(NetworkSupport::Unavailable(String::new())),
            unreachable: self
                .routes
                .unreachable
                .iter()
                .copied()
                .filter(|node| self.cluster.members.is_present(*node))
                .collect(),
            failure: self.routes.network_failure.clone(),
        }
    }

    /// Returns this node's network table, if it takes part in the cluster network.
    pub fn network_table(&self) -> Option<&'a NetworkTable> {
        self.routes.network_table()
    }
}

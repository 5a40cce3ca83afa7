//! Queries for cluster networks.

use super::Query;
use super::view::{NetworkStatusView, NetworkView, ServiceView, TaskView};
use crate::cluster::StoreExt;
use crate::cluster::references::Resolver;
use peer_model::ids::ObjectId;
use peer_model::network::{INGRESS_NETWORK, NetworkSupport, OverlayAttachment};
use peer_model::object::{Object, ObjectKind};
use peer_model::record::Key;
use peer_model::time::WallTime;
use peer_network::NetworkTable;
use peer_network::allocator::SubnetPlan;
use std::collections::{BTreeMap, BTreeSet};

impl<'a> Query<'a> {
    /// Returns all cluster networks. The ingress network comes first, unless it was removed.
    pub fn networks(&self) -> Vec<NetworkView> {
        self.network_views(self.cluster.store.objects(ObjectKind::Network))
    }

    /// Returns the ingress network and the networks that these services and tasks use.
    pub fn networks_of(&self, services: &[ServiceView], tasks: &[TaskView]) -> Vec<NetworkView> {
        let store = &self.cluster.store;
        let resolver = Resolver::new(self.cluster.id, store);
        let task_specs: BTreeMap<_, _> = tasks
            .iter()
            .filter_map(|t| Some((t.task.revision, t.spec.as_ref()?)))
            .collect();
        let specs = services
            .iter()
            .map(|view| &view.spec)
            .chain(task_specs.into_values());
        let named = specs
            .flat_map(|spec| &spec.task.container.networks)
            .map(|network| resolver.network_id(network));
        let addresses = services
            .iter()
            .map(|view| &view.virtual_ips)
            .chain(tasks.iter().map(|t| &t.task.addresses));
        let ids: BTreeSet<ObjectId> = addresses
            .flat_map(|addresses| addresses.keys().copied())
            .chain(named)
            .collect();
        self.network_views(
            ids.into_iter()
                .filter_map(|id| store.object(ObjectKind::Network, id)),
        )
    }

    fn network_views(&self, networks: impl Iterator<Item = &'a Object>) -> Vec<NetworkView> {
        let (store, ingress_id) = (&self.cluster.store, ObjectId::ingress(self.cluster.id));
        let subnet_of = |object: &Object| {
            let is_current = |created| object.id == ingress_id || created == object.created;
            store
                .subnet(object.id)
                .filter(|subnet| is_current(subnet.network_created))
                .cloned()
        };
        let errors =
            std::cell::LazyCell::new(|| SubnetPlan::new(&self.cluster.allocator_input()).errors);
        let blocks: Vec<_> = store.all_node_blocks().collect();
        let view = |object: &Object| {
            let subnet = subnet_of(object);
            NetworkView {
                object: object.clone(),
                index: store
                    .index(&Key::Object(object.kind, object.id))
                    .unwrap_or_default(),
                subnet_error: subnet
                    .is_none()
                    .then(|| errors.get(&object.id).map(ToString::to_string))
                    .flatten(),
                subnet,
                blocks: blocks
                    .iter()
                    .filter_map(|b| Some((b.node, (*b.blocks.get(&object.id)?)?)))
                    .collect(),
                is_ingress: object.id == ingress_id,
            }
        };
        let created = store
            .cluster_settings()
            .map_or(WallTime(0), |settings| settings.created);
        let built_in = Object {
            id: ingress_id,
            kind: ObjectKind::Network,
            name: INGRESS_NETWORK.to_owned(),
            labels: BTreeMap::new(),
            spec_json: format!(
                r#"{{"Name":"{INGRESS_NETWORK}","Driver":"overlay","Ingress":true}}"#
            ),
            data: Vec::new(),
            created,
            updated: created,
        };
        let ingress =
            (!store.is_ingress_removed()).then(|| store.custom_ingress().unwrap_or(&built_in));
        ingress
            .map(&view)
            .into_iter()
            .chain(networks.map(&view))
            .collect()
    }

    /// Returns how a standalone container on this node joins an attachable network. Returns `None`
    /// until the leader has responded to this node's [`crate::io::Event::Attachments`].
    pub fn standalone_attachment(&self, network: ObjectId) -> Option<OverlayAttachment> {
        Resolver::new(self.cluster.id, &self.cluster.store).overlay(
            network,
            self.cluster.me(),
            None,
        )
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
            direct_port_warnings: self.routes.direct_port_warnings(self.cluster),
        }
    }

    /// Returns this node's network table, if it takes part in the cluster network.
    pub fn network_table(&self) -> Option<&'a NetworkTable> {
        self.routes.network_table()
    }
}

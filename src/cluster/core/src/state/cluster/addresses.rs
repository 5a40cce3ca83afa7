//! The records about the addresses on cluster networks, in the forms that the components read.

use super::ClusterState;
use peer_model::ids::{NodeId, ObjectId};
use peer_model::networks::{NetworkSpec, is_node_local, route_conflicts};
use peer_model::record::Value;
use peer_model::secrets::ObjectKind;
use peer_network::allocator::{AllocatorInput, NodeInput};
use peer_network::table::Ingress;
use std::collections::BTreeMap;

impl ClusterState {
    /// Returns a node's addresses on the ingress network, or `None` if it cannot use that network.
    pub fn ingress_of(&self, node: NodeId) -> Option<Ingress> {
        let id = ObjectId::ingress(self.id);
        let description = self.store.description(node)?;
        let network = description.network.available()?;
        let subnet = self.store.subnet(id)?.prefix;
        let block = (*self.store.node_blocks(node)?.blocks.get(&id)?)?;

        // The block may still belong to an earlier subnet.
        if !subnet.contains(&block) {
            return None;
        }

        // The machine already uses these addresses for something else.
        let machine = NodeInput {
            hostname: description.hostname.as_str(),
            address: description.addr.ip(),
            network: Some(network),
            attachments: None,
        };
        if machine.routes().any(|route| route_conflicts(route, subnet)) {
            return None;
        }

        Some(Ingress::new(subnet, block))
    }

    /// Returns the records that the address allocator reads.
    pub fn allocator_input(&self) -> AllocatorInput<'_> {
        let store = &self.store;

        let mut blocks = BTreeMap::new();
        let mut virtual_ips = BTreeMap::new();
        for value in store.address_values() {
            match value {
                Value::NodeBlocks(record) => {
                    blocks.insert(record.node, record);
                }
                Value::VirtualIps(record) => {
                    virtual_ips.insert(record.service, record);
                }
                _ => {}
            }
        }

        let ingress_subnet = store
            .custom_ingress()
            .and_then(|ingress| NetworkSpec::parse(&ingress.spec_json).ok()?.subnet);
        let networks = store
            .objects(ObjectKind::Network)
            .filter(|network| !is_node_local(&network.spec_json))
            .collect();
        let subnets = store
            .subnets()
            .map(|subnet| (subnet.network, subnet))
            .collect();
        let nodes = store
            .nodes()
            .into_iter()
            .filter_map(|node| Some((node, self.allocator_node(node)?)))
            .collect();

        AllocatorInput {
            ingress: ObjectId::ingress(self.id),
            ingress_subnet,
            settings: store.network_settings(),
            networks,
            subnets,
            nodes,
            blocks,
            virtual_ips,
        }
    }

    /// Returns the allocator's view of a node, or `None` if it was removed or has no description.
    fn allocator_node(&self, node: NodeId) -> Option<NodeInput<'_>> {
        if self.members.is_removed(node) {
            return None;
        }

        let description = self.store.description(node)?;
        Some(NodeInput {
            hostname: description.hostname.as_str(),
            address: description.addr.ip(),
            network: description.network.available(),
            attachments: self.store.attachments(node),
        })
    }
}

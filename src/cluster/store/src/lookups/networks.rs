//! Lookups of networks and their addresses.

use crate::Store;
use peer_model::ids::{NodeId, ObjectId, ServiceId};
use peer_model::networks::{Attachments, NetworkSettings, NodeBlocks, Subnet, VirtualIps};
use peer_model::record::{Key, Value};
use peer_model::secrets::Object;

impl Store {
    /// Returns the network settings, or the defaults if there is no record.
    pub fn network_settings(&self) -> NetworkSettings {
        match self.get(&Key::NetworkSettings) {
            Some(Value::NetworkSettings(settings)) => settings.clone(),
            _ => NetworkSettings::default(),
        }
    }

    /// Returns a network's subnet, if the leader has allocated one.
    pub fn subnet(&self, network: ObjectId) -> Option<&Subnet> {
        if let Value::Subnet(subnet) = self.get(&Key::Subnet(network))? {
            Some(subnet)
        } else {
            None
        }
    }

    /// Returns a service's virtual IPs, if it has any.
    pub fn virtual_ips(&self, service: ServiceId) -> Option<&VirtualIps> {
        if let Value::VirtualIps(virtual_ips) = self.get(&Key::VirtualIps(service))? {
            Some(virtual_ips)
        } else {
            None
        }
    }

    /// Returns a node's address blocks, if it has any.
    pub fn node_blocks(&self, node: NodeId) -> Option<&NodeBlocks> {
        if let Value::NodeBlocks(node_blocks) = self.get(&Key::NodeBlocks(node))? {
            Some(node_blocks)
        } else {
            None
        }
    }

    /// Returns a node's standalone containers, if it has reported any.
    pub fn attachments(&self, node: NodeId) -> Option<&Attachments> {
        if let Value::Attachments(attachments) = self.get(&Key::Attachments(node))? {
            Some(attachments)
        } else {
            None
        }
    }

    /// Returns the network that has replaced the built-in ingress network.
    pub fn custom_ingress(&self) -> Option<&Object> {
        if let Value::IngressNetwork(network) = self.get(&Key::IngressNetwork)? {
            network.as_ref()
        } else {
            None
        }
    }

    /// Returns true if the ingress network was removed and not created again.
    pub fn is_ingress_removed(&self) -> bool {
        matches!(
            self.get(&Key::IngressNetwork),
            Some(Value::IngressNetwork(None))
        )
    }
}

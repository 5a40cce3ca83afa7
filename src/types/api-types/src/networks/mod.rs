//! Networks: `/networks`.

pub mod cluster_network;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::serde_support::{empty_as_null, lossless_struct, null_as_default, string_enum};
use crate::{StringMap, Version, Warning};

/// A network of the cluster or of the node's engine.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Network {
    /// The name.
    pub name: String,
    /// The unique ID.
    pub id: String,
    /// The creation time, in RFC 3339 format.
    pub created: String,
    /// Whether the network belongs to the cluster or to one node.
    pub scope: Scope,
    /// The driver, such as `overlay`.
    pub driver: String,
    /// Whether containers get IPv4 addresses.
    #[serde(rename = "EnableIPv4")]
    pub enable_ipv4: bool,
    /// Whether containers get IPv6 addresses.
    #[serde(rename = "EnableIPv6")]
    pub enable_ipv6: bool,
    /// The address management settings.
    #[serde(rename = "IPAM")]
    pub ipam: Ipam,
    /// Whether external traffic is blocked.
    pub internal: bool,
    /// Whether standalone containers may attach.
    pub attachable: bool,
    /// Whether this network carries the traffic of published ports between nodes.
    pub ingress: bool,
    /// The network from which the settings are copied.
    pub config_from: NetworkConfigReference,
    /// Whether the network only holds settings for other networks.
    pub config_only: bool,
    /// This node's attached containers. It is `null` for a cluster network in a list, and for one
    /// that this node does not use.
    pub containers: Value,
    /// Driver-specific options.
    pub options: Option<StringMap>,
    /// The labels of the network.
    #[serde(deserialize_with = "null_as_default", serialize_with = "empty_as_null")]
    pub labels: StringMap,
    /// The nodes that run tasks on a cluster network. Present only if `containers` is.
    #[serde(
        deserialize_with = "null_as_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub peers: Vec<NetworkPeer>,
    /// Why a cluster network has no subnet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_subnet_error: Option<String>,
    /// Fields that this type does not declare.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
}

/// A node that runs tasks on a network.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkPeer {
    /// The hostname.
    pub name: String,
    /// The node's address.
    #[serde(rename = "IP")]
    pub ip: String,
}

/// A task's connection to a network.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkAttachment {
    /// The network.
    pub network: SwarmNetwork,
    /// The task's addresses, in CIDR notation. Empty on a node-local network.
    #[serde(
        deserialize_with = "null_as_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub addresses: Vec<String>,
}

/// A cluster network in the form in which a task embeds it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmNetwork {
    /// The unique ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The version of the network.
    pub version: Version,
    /// The creation time, in RFC 3339 format.
    pub created_at: String,
    /// The time of the last change, in RFC 3339 format.
    pub updated_at: String,
    /// The requested settings.
    pub spec: SwarmNetworkSpec,
    /// The driver in use.
    pub driver_state: NetworkDriver,
    /// The allocated subnets.
    #[serde(rename = "IPAMOptions")]
    pub ipam_options: IpamOptions,
}

/// The requested settings of a [`SwarmNetwork`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmNetworkSpec {
    /// The name.
    pub name: String,
    /// The labels of the network.
    #[serde(deserialize_with = "null_as_default")]
    pub labels: StringMap,
    /// The requested driver.
    pub driver_configuration: NetworkDriver,
    /// Whether external traffic is blocked.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub internal: bool,
    /// Whether standalone containers may attach.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub attachable: bool,
    /// Whether this is the ingress network.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ingress: bool,
    /// The network from which each node copies the settings.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub config_from: Option<NetworkConfigReference>,
    /// The requested subnets, if the request had IPAM settings.
    #[serde(rename = "IPAMOptions", skip_serializing_if = "Option::is_none")]
    pub ipam_options: Option<IpamOptions>,
    /// Always `swarm`.
    pub scope: Scope,
}

/// A network driver or an IPAM driver, with its options.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkDriver {
    /// The name of the driver.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Driver-specific options.
    #[serde(
        deserialize_with = "null_as_default",
        skip_serializing_if = "StringMap::is_empty"
    )]
    pub options: StringMap,
}

/// The address management settings of a [`SwarmNetwork`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct IpamOptions {
    /// The IPAM driver.
    pub driver: NetworkDriver,
    /// The subnets.
    #[serde(
        deserialize_with = "null_as_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub configs: Vec<SwarmIpamConfig>,
}

/// One subnet of a [`SwarmNetwork`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SwarmIpamConfig {
    /// The subnet, in CIDR notation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subnet: Option<String>,
    /// The part of the subnet from which addresses are allocated, in CIDR notation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub range: Option<String>,
    /// The address of the gateway.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gateway: Option<String>,
}

string_enum! {
    /// Whether a network or an event belongs to the cluster or to one node.
    pub enum Scope {
        /// One node's engine.
        Local = "local",
        /// The cluster.
        Swarm = "swarm",
    }
}

lossless_struct! {
    /// The body of `POST /networks/create`.
    pub struct NetworkCreateRequest {
        /// The name.
        pub name: Option<String> = "Name",
        /// The driver. Only `overlay` connects containers on different nodes.
        pub driver: Option<String> = "Driver",
        /// Whether the network belongs to the cluster or to one node.
        pub scope: Option<Scope> = "Scope",
        /// Whether containers get IPv4 addresses.
        pub enable_ipv4: Option<bool> = "EnableIPv4",
        /// Whether containers get IPv6 addresses.
        pub enable_ipv6: Option<bool> = "EnableIPv6",
        /// The address management settings.
        pub ipam: Option<Ipam> = "IPAM",
        /// Whether external traffic is blocked.
        pub internal: Option<bool> = "Internal",
        /// Whether standalone containers may attach.
        pub attachable: Option<bool> = "Attachable",
        /// Whether to create the ingress network, after the previous one was removed.
        pub ingress: Option<bool> = "Ingress",
        /// Whether the network only holds settings. Such a network belongs to one node.
        pub config_only: Option<bool> = "ConfigOnly",
        /// The network from which to copy the settings on each node.
        pub config_from: Option<NetworkConfigReference> = "ConfigFrom",
        /// Driver-specific options.
        pub options: Option<StringMap> = "Options",
        /// The labels of the network.
        pub labels: Option<StringMap> = "Labels",
    }
}

/// The response of `POST /networks/create`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkCreateResponse {
    /// The ID of the new network.
    pub id: String,
    /// The texts of all warnings, joined with `; `.
    pub warning: String,
    /// The same warnings with their codes.
    #[serde(
        deserialize_with = "null_as_default",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub peer_warnings: Vec<Warning>,
}

/// The response of `POST /networks/prune`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkPruneResponse {
    /// The names of the removed networks.
    pub networks_deleted: Option<Vec<String>>,
}

/// A reference to a network that only holds settings.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkConfigReference {
    /// The name of the network, or `""`.
    pub network: String,
}

lossless_struct! {
    /// The IP address management (IPAM) settings of a network.
    pub struct Ipam {
        /// The subnets.
        pub config: Option<Vec<IpamConfig>> = "Config",
        /// The IPAM driver. An overlay always uses `default`.
        pub driver: Option<String> = "Driver",
        /// Driver-specific options.
        pub options: Option<StringMap> = "Options",
    }
}

impl Ipam {
    /// Returns the settings that Docker reports for a network that was created without any.
    pub fn docker_default() -> Self {
        let extra = Map::from_iter([("Options".to_owned(), Value::Null)]);
        Self {
            config: Some(Vec::new()),
            driver: Some("default".to_owned()),
            options: None,
            extra,
        }
    }
}

lossless_struct! {
    /// One subnet of a network.
    pub struct IpamConfig {
        /// The subnet, in CIDR notation.
        pub subnet: Option<String> = "Subnet",
        /// The part of the subnet from which containers get addresses, in CIDR notation.
        pub ip_range: Option<String> = "IPRange",
        /// The address of the gateway.
        pub gateway: Option<String> = "Gateway",
        /// The addresses that are never allocated, by name.
        pub auxiliary_addresses: Option<StringMap> = "AuxiliaryAddresses",
    }
}

impl IpamConfig {
    /// Returns whether the subnet is an IPv6 prefix.
    pub fn is_ipv6(&self) -> bool {
        self.subnet
            .as_ref()
            .is_some_and(|subnet| subnet.contains(':'))
    }

    /// Sets the addresses that are never allocated, by name. An empty map changes nothing.
    pub fn set_auxiliary_addresses(&mut self, addresses: StringMap) {
        if !addresses.is_empty() {
            self.auxiliary_addresses = Some(addresses);
        }
    }
}

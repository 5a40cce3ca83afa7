//! Networks: `/networks`.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::serde_support::{lossless_struct, null_as_default, string_enum};
use crate::{StringMap, Warning};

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
    /// Whether this is Swarm's routing mesh network.
    pub ingress: bool,
    /// The network from which the settings are copied.
    pub config_from: NetworkConfigReference,
    /// Whether the network only holds settings for other networks.
    pub config_only: bool,
    /// The attached containers. It is `null` for a cluster network.
    pub containers: Value,
    /// Driver-specific options.
    #[serde(deserialize_with = "null_as_default")]
    pub options: StringMap,
    /// The labels of the network.
    #[serde(deserialize_with = "null_as_default")]
    pub labels: StringMap,
    /// Fields that this type does not declare.
    #[serde(flatten)]
    pub extra: Map<String, Value>,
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
        /// The driver. A cluster network needs `overlay`.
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
        /// Whether this is Swarm's routing mesh network. Not supported.
        pub ingress: Option<bool> = "Ingress",
        /// Whether the network only holds settings. Not supported.
        pub config_only: Option<bool> = "ConfigOnly",
        /// The network from which to copy the settings. Not supported.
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
    #[serde(deserialize_with = "null_as_default", skip_serializing_if = "Vec::is_empty")]
    pub peer_warnings: Vec<Warning>,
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
        /// The IPAM driver. Only `default` is supported.
        pub driver: Option<String> = "Driver",
        /// Driver-specific options.
        pub options: Option<StringMap> = "Options",
    }
}

impl Ipam {
    /// Returns the settings that Docker reports for a network that was created without any.
    pub fn docker_default() -> Self {
        let extra = Map::from_iter([("Options".to_owned(), Value::Null)]);
        Self { config: Some(Vec::new()), driver: Some("default".to_owned()), options: None, extra }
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
    }
}

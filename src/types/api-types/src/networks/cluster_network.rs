//! The cluster network as a whole: `/peer/network`, and its section of `/peer/status`.

use serde::{Deserialize, Serialize};

use crate::NodeSummary;
use crate::serde_support::string_enum;

/// The response of `GET /peer/network/settings`, which has every field, and the body of `POST
/// /peer/network/settings`, where an absent field keeps its value.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
pub struct ClusterNetworkSettings {
    /// The ranges from which subnets are allocated, in CIDR notation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub default_addr_pool: Option<Vec<String>>,
    /// The prefix length of an allocated subnet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subnet_size: Option<u32>,
    /// Whether the traffic between nodes is encrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encrypted: Option<bool>,
    /// Whether nodes forward published ports to each other's addresses, and not over the ingress
    /// network. Requires that encryption is off.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub direct_ports: Option<bool>,
}

/// The state of the cluster network on one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkStatus {
    /// Whether the cluster encrypts the traffic between nodes.
    pub encrypted: bool,
    /// The tunnel in use: `wireguard`, `wireguard-userspace` or `vxlan`. Empty if there is none.
    pub tunnel: String,
    /// Why this node does not take part in the cluster network.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unavailable: Option<String>,
    /// Why this node's router cannot apply its configuration.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
    /// The nodes that are not down but do not respond through the tunnel.
    pub unreachable: Vec<NodeSummary>,
}

/// The response of `GET /peer/network/check`: the result of probing every pair of nodes.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkCheck {
    /// Whether every node takes part in the cluster network, forwards its containers' packets and
    /// reaches every other node.
    pub healthy: bool,
    /// Whether the cluster encrypts the traffic between nodes.
    pub encrypted: bool,
    /// All nodes.
    pub nodes: Vec<CheckedNode>,
    /// The number of pairs of nodes that reach each other through the tunnel.
    pub working_pairs: usize,
    /// The number of pairs whose probes failed.
    pub blocked_pairs: usize,
    /// The number of pairs that take part in the cluster network but could not be probed.
    pub untested_pairs: usize,
    /// The longest round trip through the tunnel, in nanoseconds.
    pub max_round_trip: u64,
    /// The pairs that are blocked, followed by those with a reduced MTU. At most 10,000 are listed.
    pub paths: Vec<CheckedPath>,
}

/// One node in a [`NetworkCheck`].
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CheckedNode {
    /// The ID of the node.
    #[serde(rename = "ID")]
    pub id: String,
    /// The hostname, or `""` if it is not known.
    pub hostname: String,
    /// The UDP address of the agent and the tunnel, as `IP:PORT`, or `""` if it is not known.
    pub addr: String,
    /// Why the node does not take part in the cluster network.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unavailable: Option<String>,
    /// Why the node did not run its probes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Why traffic does not reach the node's containers, and what to do about it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub not_forwarding: Option<String>,
}

/// A pair of nodes that is blocked or has a reduced MTU.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct CheckedPath {
    /// The IDs of the two nodes.
    #[serde(rename = "NodeIDs")]
    pub node_ids: [String; 2],
    /// What the probes found.
    pub state: PathState,
    /// The size of the largest packet that passes through the tunnel, in bytes.
    #[serde(rename = "MTU", skip_serializing_if = "Option::is_none")]
    pub mtu: Option<u16>,
}

string_enum! {
    /// The problem on the path between two nodes, most serious first.
    pub enum PathState {
        /// Neither the agents' connection nor the tunnel works.
        Blocked = "blocked",
        /// The agents' connection works, but the tunnel does not.
        TunnelBlocked = "tunnel_blocked",
        /// The tunnel works, but only with smaller packets. The routers adapt to this.
        ReducedMtu = "reduced_mtu",
    }
}

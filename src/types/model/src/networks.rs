//! Records and settings of the cluster network, which connects the containers of all nodes.
//!
//! On each node, a network is a bridge. The node's router connects those bridges to other nodes. A
//! *standalone container* is one that is not a task. It gets its address from a *block*: a small
//! part of the subnet that one node may use without the leader.
//!
//! Operators create networks, which are [`Object`]s, and set the [`NetworkSettings`]. The leader
//! allocates a [`Subnet`] to each network, [`VirtualIps`] to each service, [`NodeBlocks`] to each
//! node and [`Task::addresses`] to each task. Each node reports its [`NetworkSupport`] and its
//! [`Attachments`].
//!
//! The cluster network carries IPv4 only.
//!
//! [`Object`]: crate::secrets::Object
//! [`Task::addresses`]: crate::tasks::Task::addresses

mod container;
pub mod request;
mod settings;
mod spec;

pub use container::{manages_own_network, outside_dns_servers};
pub use ipnet::Ipv4Net;
pub use settings::{NetworkSettings, NetworkSettingsChange};
pub use spec::NetworkSpec;

use crate::ids::{ClusterId, NodeId, ObjectId, ServiceId};
use crate::secrets::ObjectKind;
use crate::time::WallTime;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::ops::RangeInclusive;

/// Name of the built-in network that carries the traffic of published ports between nodes.
pub const INGRESS_NETWORK: &str = "ingress";
/// The driver of the networks that span nodes.
pub const OVERLAY: &str = "overlay";
/// The interface in a node's own network namespace that leads to the ingress network.
pub const INGRESS_INTERFACE: &str = "peer-ingress";
/// Prefix of the names of the bridges that represent cluster networks on a node.
pub const BRIDGE_PREFIX: &str = "pb-";
/// The MTU of cluster networks. It leaves room for the tunnel's headers in a 1,500-byte packet.
pub const NETWORK_MTU: u16 = 1_400;
/// Valid prefix lengths of a subnet. A /29 has room for four tasks or virtual IPs.
pub const SUBNET_PREFIX_LENGTHS: RangeInclusive<u8> = 8..=29;

/// Swarm's default address pool, which `docker swarm init` also selects in peer.
pub const SWARM_POOL: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 0, 0, 0), 8);
/// The part of [`SWARM_POOL`] that is used first. Machines often have addresses in the lower parts.
pub const PREFERRED_POOL: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(10, 192, 0, 0), 10);

/// One address on each of some networks.
pub type Addresses = BTreeMap<ObjectId, Ipv4Addr>;

/// A WireGuard public key (Curve25519).
pub type PublicKey = [u8; 32];

/// Service label with a comma-separated list of addresses. Each becomes the service's virtual IP on
/// the network that has it as an auxiliary address. `peer deploy` sets it for `ipv4_address`.
pub const FIXED_ADDRESSES_LABEL: &str = "com.peer.stack.addresses";

/// The addresses of a network, which are the same on every node. The leader writes this record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subnet {
    /// The network.
    pub network: ObjectId,
    /// The network's name.
    pub name: String,
    /// When the network was created. A recreated network has the same id but a later time.
    pub network_created: WallTime,
    /// All addresses of the network.
    pub prefix: Ipv4Net,
    /// The part of `prefix` from which addresses are allocated.
    pub range: Ipv4Net,
    /// The address of each node's bridge, through which containers reach the outside.
    pub gateway: Ipv4Addr,
    /// The address of each node's router, which is also the DNS server.
    pub router: Ipv4Addr,
    /// Further addresses that are never allocated.
    pub reserved: BTreeSet<Ipv4Addr>,
    /// True if the network gives no access to the outside.
    pub internal: bool,
    /// True if standalone containers may attach.
    pub attachable: bool,
}

impl Subnet {
    /// Returns true if the prefix is usable and contains the other addresses.
    pub fn is_valid(&self) -> bool {
        check_prefix(self.prefix).is_ok()
            && self.prefix.contains(&self.range)
            && is_host_address(self.prefix, self.gateway)
            && is_host_address(self.prefix, self.router)
    }
}

/// The virtual IPs of a service. The leader writes this record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VirtualIps {
    /// The service.
    pub service: ServiceId,
    /// The virtual IP on each of the service's networks, including the ingress network.
    pub addresses: Addresses,
}

/// The address blocks that belong to a node. The leader writes this record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeBlocks {
    /// The node.
    pub node: NodeId,
    /// The node's block on each network, or `None` if the network had no room for one.
    ///
    /// On an attachable network, the engine gives these addresses to standalone containers. On the
    /// ingress network, the block has two addresses: the node's own, followed by its router's.
    pub blocks: BTreeMap<ObjectId, Option<Ipv4Net>>,
}

/// Whether a node takes part in the cluster network. It is part of the node's description.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NetworkSupport {
    /// The node runs a router.
    Available(NodeNetwork),
    /// The node's networks are local bridges that do not reach other nodes. Holds the reason.
    Unavailable(String),
}

impl NetworkSupport {
    /// Returns the node's parameters if it takes part in the cluster network.
    pub fn available(&self) -> Option<&NodeNetwork> {
        match self {
            Self::Available(network) => Some(network),
            Self::Unavailable(_) => None,
        }
    }
}

/// The parameters of a node that takes part in the cluster network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeNetwork {
    /// The node's WireGuard key.
    pub public_key: PublicKey,
    /// True if the node's kernel forwards traffic from the ingress network to its replicas.
    /// Otherwise other nodes reach its published ports through its agent.
    pub accepts_ingress: bool,
    /// The destinations of the node's own routes, except the default route and the routes of
    /// cluster networks. There are at most [`crate::limits::MAX_NODE_ROUTES`].
    pub routes: Vec<Ipv4Net>,
}

/// A node's standalone containers on attachable networks. That node writes this record.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Attachments {
    /// The networks that standalone containers use or are about to use.
    pub networks: BTreeSet<ObjectId>,
    /// The networks on which a container is starting, or to which one is being connected.
    pub starting: BTreeSet<ObjectId>,
    /// The running containers. There are at most [`crate::limits::MAX_STANDALONE_CONTAINERS`].
    pub containers: Vec<StandaloneContainer>,
}

/// A running container that is not a task, but is attached to cluster networks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandaloneContainer {
    /// The container's name.
    pub name: String,
    /// Its address and its further DNS names on each cluster network.
    pub networks: BTreeMap<ObjectId, (Ipv4Addr, Vec<String>)>,
    /// True if the cluster's DNS server resolves outside names for this container. False if the
    /// container has its own DNS servers, or only internal networks.
    pub forwards_dns: bool,
    /// True if the container has its own DNS servers, which the engine queries.
    pub has_own_dns: bool,
}

/// How a container joins a network that spans the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OverlayAttachment {
    /// The network's addresses.
    pub subnet: Subnet,
    /// The addresses that this node's engine may give to standalone containers.
    pub block: Option<Ipv4Net>,
    /// The task's address. `None` for a standalone container.
    pub address: Option<Ipv4Addr>,
}

/// An invalid field in a network's spec or in the [`NetworkSettings`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[error("{field}: {reason}")]
pub struct NetworkSpecError {
    /// The JSON path of the field.
    pub field: String,
    /// What is wrong with it.
    pub reason: String,
}

impl ObjectId {
    /// Returns the id of the ingress network. That network has a [`Subnet`] but no object record.
    pub fn ingress(cluster: ClusterId) -> Self {
        Self::from_name(cluster, ObjectKind::Network, INGRESS_NETWORK)
    }
}

/// Returns the name of the Linux bridge that represents `network` on every node. It has 15
/// characters, which is the limit for an interface name.
pub fn bridge_name(network: ObjectId) -> String {
    let id = network.to_string();
    format!("{BRIDGE_PREFIX}{}", &id[id.len() - 12..])
}

/// Returns true if a network's spec names a driver other than [`OVERLAY`], such as `macvlan`.
///
/// The leader allocates nothing for such a network. Each node creates it on its own engine when a
/// container needs it, and that engine assigns the addresses.
pub fn is_node_local(spec_json: &str) -> bool {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct SpecFields {
        driver: Option<String>,
    }

    let Ok(fields) = serde_json::from_str::<SpecFields>(spec_json) else {
        return false;
    };
    fields
        .driver
        .is_some_and(|driver| !driver.is_empty() && driver != OVERLAY)
}

/// Returns true if the two prefixes have an address in common.
pub fn overlaps(a: Ipv4Net, b: Ipv4Net) -> bool {
    a.contains(&b.network()) || b.contains(&a.network())
}

/// Returns true if a node with this route or address cannot use `subnet`.
///
/// The longest prefix wins, so a route within the subnet takes packets away from it. A broader route
/// does not: the subnet works, and hides only its own addresses behind that route.
pub fn route_conflicts(route: Ipv4Net, subnet: Ipv4Net) -> bool {
    subnet.contains(&route)
}

/// Returns true if `address` is in `subnet` and is neither its first nor its last address.
pub fn is_host_address(subnet: Ipv4Net, address: Ipv4Addr) -> bool {
    subnet.network() < address && address < subnet.broadcast()
}

/// Rejects a prefix that containers cannot use.
fn check_prefix(prefix: Ipv4Net) -> Result<(), String> {
    let (shortest, longest) = SUBNET_PREFIX_LENGTHS.into_inner();
    if !SUBNET_PREFIX_LENGTHS.contains(&prefix.prefix_len()) {
        return Err(format!(
            "{prefix} is not supported: expected a mask length from {shortest} to {longest}"
        ));
    }

    if prefix != prefix.trunc() {
        return Err(format!(
            "invalid subnet {prefix}: it should be {}",
            prefix.trunc()
        ));
    }

    // The first octet selects "this network" (0), loopback (127), or multicast and above.
    let link_local = Ipv4Net::new_assert(Ipv4Addr::new(169, 254, 0, 0), 16);
    if matches!(prefix.addr().octets()[0], 0 | 127 | 224..) || overlaps(prefix, link_local) {
        return Err(format!(
            "{prefix} contains reserved addresses: use a private range such as 10.9.0.0/24"
        ));
    }

    Ok(())
}

/// Returns the valid addresses in a service's [`FIXED_ADDRESSES_LABEL`].
pub fn fixed_addresses(labels: &BTreeMap<String, String>) -> Vec<Ipv4Addr> {
    let list = labels.get(FIXED_ADDRESSES_LABEL).map_or("", String::as_str);
    list.split(',')
        .filter_map(|text| text.parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_server_in_container_or_on_its_subnet_is_not_outside() {
        let subnets: [Ipv4Net; 1] = ["10.0.1.0/24".parse().unwrap()];
        let is_outside = |server: &str| {
            let servers = ["9.9.9.9".to_owned(), server.to_owned()];
            outside_dns_servers(&servers, &subnets).is_some()
        };

        assert!(is_outside("10.0.2.53") && is_outside("2001:db8::1"));
        for server in ["10.0.1.53", "127.0.0.11", "::ffff:127.0.0.1", "0.0.0.0"] {
            assert!(!is_outside(server), "{server}");
        }
    }

    fn parse(config: &str) -> Result<NetworkSpec, NetworkSpecError> {
        NetworkSpec::parse(&format!(
            r#"{{"Name": "n", "Attachable": true, "IPAM": {{"Config": [{config}]}}}}"#
        ))
    }

    #[test]
    fn spec_with_all_address_options_is_parsed() {
        let ipv4 = r#"{"Subnet": "10.9.0.0/16", "IPRange": "10.9.4.0/24", "Gateway": "10.9.0.9",
            "AuxiliaryAddresses": {"printer": "10.9.4.7"}}"#;
        let expected = NetworkSpec {
            internal: false,
            attachable: true,
            subnet: "10.9.0.0/16".parse().ok(),
            range: "10.9.4.0/24".parse().ok(),
            gateway: "10.9.0.9".parse().ok(),
            reserved: BTreeSet::from([Ipv4Addr::new(10, 9, 4, 7)]),
        };
        assert_eq!(
            parse(&format!(
                r#"{{"Subnet": "fd00::/64"}}, {ipv4}, {{"Subnet": "10.8.0.0/24"}}"#
            )),
            Ok(expected)
        );
    }

    #[test]
    fn spec_with_unusable_addresses_is_rejected() {
        for (config, expected) in [
            (r#"{"Subnet": "10.9.0.0"}"#, "expected ADDRESS/BITS"),
            (r#"{"Subnet": "10.9.0.1/24"}"#, "it should be 10.9.0.0/24"),
            (r#"{"Subnet": "10.9.0.0/30"}"#, "from 8 to 29"),
            (r#"{"Subnet": "127.1.0.0/24"}"#, "reserved addresses"),
            (r#"{"Subnet": "169.0.0.0/8"}"#, "reserved addresses"),
            (
                r#"{"Subnet": "10.9.0.0/24", "Gateway": "10.9.0.255"}"#,
                "invalid gateway",
            ),
            (
                r#"{"Subnet": "10.9.0.0/24", "IPRange": "10.9.0.0/16"}"#,
                "invalid IP range",
            ),
            (r#"{"Gateway": "10.9.0.1"}"#, "needs a subnet"),
            (
                r#"{"Subnet": "10.9.0.0/24"}, {"Subnet": "10.8.0.0"}"#,
                "expected ADDRESS/BITS",
            ),
        ] {
            let error = parse(config).unwrap_err().to_string();
            assert!(error.contains(expected), "{config}: {error}");
        }
    }

    #[test]
    fn settings_need_a_pool_that_is_larger_than_a_subnet() {
        let settings = |pool: &str, subnet_prefix_len| NetworkSettings {
            address_pools: vec![pool.parse().unwrap()],
            subnet_prefix_len,
            ..NetworkSettings::default()
        };
        assert_eq!(NetworkSettings::default().validate(), Ok(()));
        assert_eq!(settings("10.20.0.0/16", 24).validate(), Ok(()));
        assert_eq!(
            settings("10.20.0.0/24", 24).validate().unwrap_err().field,
            "DefaultAddrPool"
        );
        assert_eq!(
            settings("10.20.0.0/16", 30).validate().unwrap_err().field,
            "SubnetSize"
        );
    }
}

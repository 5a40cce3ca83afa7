//! Records and settings of the cluster network.
//!
//! Operators create networks, which are [`Object`]s, and set the [`NetworkSettings`]. The leader
//! allocates a [`Subnet`] to each network, [`VirtualIps`] to each service, [`NodeBlocks`] to each
//! node and [`Task::addresses`] to each task. Each node reports its [`NetworkSupport`] and its
//! [`Attachments`].
//!
//! The cluster network carries IPv4 only.
//!
//! A *block* is a small part of a subnet that one node may use without the leader. A *standalone
//! container* is one that is not a task. With *direct ports*, nodes forward published ports to each
//! other's own addresses.
//!
//! The [crate's documentation](crate#terms) defines *cluster network*, *router* and *ingress
//! network*.
//!
//! [`Object`]: crate::secrets::Object
//! [`Task::addresses`]: crate::tasks::Task::addresses

use crate::ids::{ClusterId, NodeId, ObjectId, ServiceId};
use crate::limits::MAX_ADDRESS_POOLS;
use crate::secrets::ObjectKind;
use crate::time::WallTime;
use ipnet::IpNet;
pub use ipnet::Ipv4Net;
use peer_api_types::{ClusterNetworkSettings, NetworkCreateRequest};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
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

/// Returns true if a container with these settings may be a router, a VPN client or a transparent
/// proxy. `sysctls` are the names of its sysctls.
pub fn manages_own_network<'a>(
    is_privileged: bool,
    cap_add: &[String],
    mut sysctls: impl Iterator<Item = &'a String>,
) -> bool {
    const ROUTING_SYSCTLS: [&str; 3] = ["forward", "nonlocal_bind", "route_localnet"];

    let has_capability = cap_add.iter().any(|name| {
        let name = name.to_ascii_uppercase();
        name == "ALL" || name.ends_with("NET_ADMIN")
    });
    let has_sysctl = sysctls.any(|key| ROUTING_SYSCTLS.iter().any(|part| key.contains(part)));

    is_privileged || has_capability || has_sysctl
}

/// Service label with a comma-separated list of addresses. Each becomes the service's virtual IP on
/// the network that has it as an auxiliary address. `peer deploy` sets it for `ipv4_address`.
pub const FIXED_ADDRESSES_LABEL: &str = "com.peer.stack.addresses";

/// Returns the valid addresses in a service's [`FIXED_ADDRESSES_LABEL`].
pub fn fixed_addresses(labels: &BTreeMap<String, String>) -> Vec<Ipv4Addr> {
    let list = labels.get(FIXED_ADDRESSES_LABEL).map_or("", String::as_str);
    list.split(',')
        .filter_map(|text| text.parse().ok())
        .collect()
}

/// Returns the addresses of a container's own DNS `servers`, if its node can query all of them in
/// its place. It cannot query one inside the container, or on one of the container's `subnets`.
pub fn outside_dns_servers(servers: &[String], subnets: &[Ipv4Net]) -> Option<Vec<IpAddr>> {
    let mut addresses = Vec::new();
    for server in servers {
        let address = server.parse::<IpAddr>().ok()?.to_canonical();
        if address.is_loopback() || address.is_unspecified() {
            return None;
        }
        if let IpAddr::V4(address) = address
            && subnets.iter().any(|subnet| subnet.contains(&address))
        {
            return None;
        }

        addresses.push(address);
    }
    Some(addresses)
}

/// Cluster-wide network settings. Operators write them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSettings {
    /// The ranges from which subnets are allocated, in order of preference.
    pub address_pools: Vec<Ipv4Net>,
    /// The prefix length of an allocated subnet.
    pub subnet_prefix_len: u8,
    /// True if nodes are connected with WireGuard, and false for unencrypted VXLAN.
    pub encrypted: bool,
    /// True if nodes forward published ports to each other's addresses, and not over the ingress
    /// network. This is faster, but requires that `encrypted` is false.
    pub direct_ports: bool,
}

impl Default for NetworkSettings {
    /// The second pool is for machines that have a route to all of `10.0.0.0/8`.
    fn default() -> Self {
        let address_pools = vec![
            PREFERRED_POOL,
            Ipv4Net::new_assert(Ipv4Addr::new(172, 24, 0, 0), 13),
        ];
        Self {
            address_pools,
            subnet_prefix_len: 20,
            encrypted: true,
            direct_ports: false,
        }
    }
}

impl NetworkSettings {
    /// Returns the ranges in which the allocator searches for a free subnet, in order.
    pub fn search_ranges(&self) -> impl Iterator<Item = Ipv4Net> {
        self.address_pools.iter().flat_map(|&pool| {
            let preferred = (pool == SWARM_POOL).then_some(PREFERRED_POOL);
            preferred.into_iter().chain([pool])
        })
    }

    /// Checks that each pool is a usable prefix with room for a subnet, and that an encrypted
    /// cluster does not use direct ports.
    ///
    /// # Errors
    ///
    /// Returns the first invalid setting, under its name in Docker's API.
    pub fn validate(&self) -> Result<(), NetworkSpecError> {
        if self.direct_ports && self.encrypted {
            let reason =
                "direct ports are not encrypted: turn off either encryption or direct ports"
                    .to_owned();
            return Err(NetworkSpecError {
                field: "DirectPorts".to_owned(),
                reason,
            });
        }

        check_subnet_size(self.subnet_prefix_len.into())?;

        if !(1..=MAX_ADDRESS_POOLS).contains(&self.address_pools.len()) {
            return Err(invalid_pool(format!(
                "expected 1 to {MAX_ADDRESS_POOLS} pools, found {}",
                self.address_pools.len()
            )));
        }

        for pool in &self.address_pools {
            check_prefix(*pool).map_err(invalid_pool)?;
            if pool.prefix_len() >= self.subnet_prefix_len {
                return Err(invalid_pool(format!(
                    "pool {pool} is too small for the ingress network and a /{} subnet: \
                     use a larger pool or a longer mask",
                    self.subnet_prefix_len
                )));
            }
        }

        Ok(())
    }
}

/// A change of the [`NetworkSettings`]. A field that is `None` keeps its value.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NetworkSettingsChange {
    /// Replaces [`NetworkSettings::address_pools`].
    pub address_pools: Option<Vec<Ipv4Net>>,
    /// Replaces [`NetworkSettings::subnet_prefix_len`].
    pub subnet_prefix_len: Option<u8>,
    /// Replaces [`NetworkSettings::encrypted`].
    pub encrypted: Option<bool>,
    /// Replaces [`NetworkSettings::direct_ports`].
    pub direct_ports: Option<bool>,
}

impl NetworkSettingsChange {
    /// Parses the API's form of a change.
    ///
    /// # Errors
    ///
    /// Fails if a pool is not an IPv4 prefix, or if the mask length is out of range.
    pub fn parse(settings: &ClusterNetworkSettings) -> Result<Self, NetworkSpecError> {
        let address_pools = settings
            .default_addr_pool
            .as_deref()
            .map(parse_pools)
            .transpose()?;

        Ok(Self {
            address_pools,
            subnet_prefix_len: settings.subnet_size.map(check_subnet_size).transpose()?,
            encrypted: settings.encrypted,
            direct_ports: settings.direct_ports,
        })
    }

    /// Returns `settings` with this change applied.
    ///
    /// # Errors
    ///
    /// Fails if the result is invalid. See [`NetworkSettings::validate`].
    pub fn apply_to(&self, settings: NetworkSettings) -> Result<NetworkSettings, NetworkSpecError> {
        let changed = NetworkSettings {
            address_pools: self.address_pools.clone().unwrap_or(settings.address_pools),
            subnet_prefix_len: self.subnet_prefix_len.unwrap_or(settings.subnet_prefix_len),
            encrypted: self.encrypted.unwrap_or(settings.encrypted),
            direct_ports: self.direct_ports.unwrap_or(settings.direct_ports),
        };
        changed.validate()?;
        Ok(changed)
    }
}

fn parse_pools(texts: &[String]) -> Result<Vec<Ipv4Net>, NetworkSpecError> {
    let mut pools = Vec::new();
    for text in texts {
        let Ok(pool) = text.parse() else {
            return Err(invalid_pool(format!(
                "invalid pool {text}: expected an IPv4 prefix, such as 10.20.0.0/16"
            )));
        };
        pools.push(pool);
    }
    Ok(pools)
}

fn invalid_pool(reason: String) -> NetworkSpecError {
    NetworkSpecError {
        field: "DefaultAddrPool".to_owned(),
        reason,
    }
}

/// Returns `size` if it is one of the [`SUBNET_PREFIX_LENGTHS`].
fn check_subnet_size(size: u32) -> Result<u8, NetworkSpecError> {
    if let Ok(prefix_len) = u8::try_from(size)
        && SUBNET_PREFIX_LENGTHS.contains(&prefix_len)
    {
        return Ok(prefix_len);
    }

    let (shortest, longest) = SUBNET_PREFIX_LENGTHS.into_inner();
    Err(NetworkSpecError {
        field: "SubnetSize".to_owned(),
        reason: format!("expected a mask length from {shortest} to {longest}, found {size}"),
    })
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

/// The validated parts of Docker's `POST /networks/create` that affect addresses.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NetworkSpec {
    /// True if the network gives no access to the outside.
    pub internal: bool,
    /// True if standalone containers may attach.
    pub attachable: bool,
    /// The IPv4 subnet that the operator chose. With `None`, the leader allocates one.
    pub subnet: Option<Ipv4Net>,
    /// The part of `subnet` from which addresses are allocated.
    pub range: Option<Ipv4Net>,
    /// The gateway's address within `subnet`.
    pub gateway: Option<Ipv4Addr>,
    /// Addresses within `subnet` that are never allocated (`--aux-address`).
    pub reserved: BTreeSet<Ipv4Addr>,
}

impl NetworkSpec {
    /// The maximum number of auxiliary addresses.
    const MAX_RESERVED: usize = 64;

    /// Parses the body of `POST /networks/create`. Only the first IPv4 subnet is used. The others
    /// are checked for syntax only.
    ///
    /// # Errors
    ///
    /// Fails if an address is malformed or outside its subnet.
    pub fn parse(spec_json: &str) -> Result<Self, NetworkSpecError> {
        let invalid = |reason| NetworkSpecError {
            field: "IPAM.Config".to_owned(),
            reason,
        };
        let request: NetworkCreateRequest =
            serde_json::from_str(spec_json).map_err(|e| invalid(e.to_string()))?;

        let mut spec = Self {
            internal: request.internal == Some(true),
            attachable: request.attachable == Some(true),
            ..Self::default()
        };

        let configs = request
            .ipam
            .and_then(|ipam| ipam.config)
            .unwrap_or_default();
        for config in &configs {
            spec.add_subnet(config).map_err(invalid)?;
        }

        Ok(spec)
    }

    /// Applies one entry of `IPAM.Config`, unless it is for IPv6 or a subnet is already set.
    fn add_subnet(&mut self, config: &peer_api_types::IpamConfig) -> Result<(), String> {
        let range = non_empty(&config.ip_range);
        let gateway = non_empty(&config.gateway);
        let Some(text) = non_empty(&config.subnet) else {
            return match range.or(gateway) {
                Some(setting) => Err(format!("{setting} needs a subnet: set --subnet too")),
                None => Ok(()),
            };
        };

        let subnet = match text.parse() {
            Ok(IpNet::V4(subnet)) if self.subnet.is_none() => subnet,
            Ok(_) => return Ok(()),
            Err(_) => {
                return Err(format!(
                    "invalid subnet {text}: expected ADDRESS/BITS, such as 10.9.0.0/24"
                ));
            }
        };
        check_prefix(subnet)?;
        self.subnet = Some(subnet);

        if let Some(text) = gateway {
            self.gateway = Some(parse_host_address("gateway", text, subnet)?);
        }
        if let Some(text) = range {
            self.range = Some(parse_range(text, subnet)?);
        }
        for text in config.auxiliary_addresses.iter().flat_map(BTreeMap::values) {
            let address = parse_host_address("auxiliary address", text, subnet)?;
            self.reserved.insert(address);
        }

        // The gateway and the router need an address each, and one must remain for allocation.
        let room = subnet
            .hosts()
            .count()
            .saturating_sub(3)
            .min(Self::MAX_RESERVED);
        if self.reserved.len() > room {
            return Err(format!(
                "{subnet} allows at most {room} auxiliary addresses"
            ));
        }

        Ok(())
    }
}

/// Treats an empty string as absent.
fn non_empty(text: &Option<String>) -> Option<&str> {
    text.as_deref().filter(|text| !text.is_empty())
}

/// Parses a host address in `subnet`. `role` is the name of the address in the error.
fn parse_host_address(role: &str, text: &str, subnet: Ipv4Net) -> Result<Ipv4Addr, String> {
    match text.parse() {
        Ok(address) if is_host_address(subnet, address) => Ok(address),
        _ => Err(format!(
            "invalid {role} {text}: expected a host address in {subnet}"
        )),
    }
}

/// Parses a prefix within `subnet`, and clears its host bits.
fn parse_range(text: &str, subnet: Ipv4Net) -> Result<Ipv4Net, String> {
    match text.parse::<Ipv4Net>().map(|range| range.trunc()) {
        Ok(range) if subnet.contains(&range) => Ok(range),
        _ => Err(format!(
            "invalid IP range {text}: expected a part of {subnet}"
        )),
    }
}

/// Returns true if `address` is in `subnet` and is neither its first nor its last address.
pub fn is_host_address(subnet: Ipv4Net, address: Ipv4Addr) -> bool {
    subnet.network() < address && address < subnet.broadcast()
}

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

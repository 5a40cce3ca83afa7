//! The network table, which holds everything that one node's router and DNS server need.
//!
//! The core sends [`Change`]s, so the cost of an update does not depend on the size of the table,
//! or on the number of a service's tasks.

mod changes;
mod events;

pub use changes::Change;
pub(crate) use changes::differences;
pub use events::{AmbiguousName, NetworkEvent};

use ipnet::Ipv4Net;
use peer_model::ids::{NodeId, ObjectId, ServiceId};
use peer_model::networks::{PublicKey, Subnet};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// The state of the cluster network as one node needs it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NetworkTable {
    /// The tunnel between nodes. `None` until this node has the cluster's settings.
    pub transport: Option<Transport>,
    /// This node's addresses on the ingress network, if it can use that network.
    pub ingress: Option<Ingress>,
    /// The other members that take part in the cluster network. Only they may use the tunnel.
    pub peers: BTreeMap<NodeId, Peer>,
    /// The networks that containers on this node use. Their subnets do not overlap.
    pub networks: BTreeMap<ObjectId, Subnet>,
    /// The addresses and blocks in use on those networks and on the ingress network. The longest
    /// matching prefix applies.
    pub addresses: BTreeMap<Ipv4Net, Address>,
    /// The virtual IPs whose backends do not have equal weights, because of a canary release.
    pub splits: BTreeMap<Ipv4Addr, Split>,
    /// The virtual IPs of the services that have starting tasks, but no ready one. A connection to
    /// a closed port of such a task waits instead of being refused.
    pub waiting: BTreeMap<Ipv4Addr, StartingTasks>,
    /// The DNS names on those networks, each with its sorted addresses. A name with no address
    /// exists, but has no ready task.
    pub names: BTreeMap<Name, Vec<Ipv4Addr>>,
}

/// The protocol of the tunnel between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Transport {
    /// Encrypted and authenticated.
    WireGuard,
    /// Unencrypted.
    Vxlan,
}

/// The link between a node's own network namespace and its router.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ingress {
    /// The subnet of the ingress network, which the node routes to its router.
    pub subnet: Ipv4Net,
    /// The node's address. It is the source of the connections that the node forwards.
    pub host: Ipv4Addr,
    /// The router's address. Other nodes probe it.
    pub router: Ipv4Addr,
}

impl Ingress {
    /// Returns the link that uses a node's two-address `block` of `subnet`.
    pub fn new(subnet: Ipv4Net, block: Ipv4Net) -> Self {
        Self {
            subnet,
            host: block.network(),
            router: block.broadcast(),
        }
    }
}

/// Another node that takes part in the cluster network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The UDP address of its agent, which its tunnel shares.
    pub endpoint: SocketAddr,
    /// Its WireGuard key.
    pub public_key: PublicKey,
    /// The address of its router on the ingress network, if both nodes can use that network.
    pub router: Option<Ipv4Addr>,
    /// True if the failure detector considers the node down. Its routes stay, because its
    /// containers may still run.
    pub is_down: bool,
}

/// The use of an address or a block.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Address {
    /// The network that the address is on.
    pub network: ObjectId,
    /// The result of a reverse lookup, such as `web.1.TASK.front`.
    pub name: Option<String>,
    /// Where packets for the address go.
    pub target: Target,
}

/// The destination of the packets for an [`Address`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Target {
    /// A container on this node's bridge.
    Container(DnsClient),
    /// The ingress address of a task on this node. The router passes its packets to
    /// [`Ingress::host`], where the routing mesh forwards them to the container.
    Host,
    /// Another node, through the tunnel. That node may be missing from [`NetworkTable::peers`].
    Node(NodeId),
    /// A virtual IP, balanced per connection over these task addresses. They are sorted.
    Virtual(Vec<Ipv4Addr>),
}

/// The division of a virtual IP's connections between its canary backends and the others.
///
/// A group that receives no connections is absent from [`Target::Virtual`], and needs no split.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Split {
    /// The percentage of the new connections that go to `canary`, from 1 to 99.
    pub percent: u8,
    /// At least one of the virtual IP's backends, but not all. They are sorted.
    pub canary: Vec<Ipv4Addr>,
}

/// The starting tasks behind a virtual IP.
///
/// A task that waits for its health check is no backend. The members of a cluster may need each
/// other to pass that check, so the virtual IP leads the tasks of its peer group to it anyway.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartingTasks {
    /// The service's *peer group*, which is the services of one stack that run the same image.
    pub peer_group: String,
    /// The lowest [`MAX_STARTING_TASKS`] addresses of the tasks, sorted. There is at least one.
    pub addresses: Vec<Ipv4Addr>,
}

/// The maximum number of addresses in [`StartingTasks`].
pub const MAX_STARTING_TASKS: usize = 8;

/// What a local container may resolve.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsClient {
    /// The container's networks, in the order in which they are searched.
    pub networks: Vec<ObjectId>,
    /// True if queries for outside names are forwarded. False if the container has only internal
    /// networks, or its own DNS servers that only the engine can query.
    pub forwards: bool,
    /// The servers that those queries are forwarded to. If empty, they go to the node's servers.
    pub servers: Vec<IpAddr>,
    /// True if the container may have DNS servers of its own, which the engine tries next.
    pub has_own_servers: bool,
    /// The task's stack. See [`Scope::Stack`].
    pub stack: Option<String>,
    /// The task's service. See [`Scope::Members`].
    pub service: Option<ServiceId>,
    /// True if the task has become ready. See [`Scope::ReadyMembers`].
    pub is_ready: bool,
    /// The peer group of a task that has a health check. See [`StartingTasks`].
    pub peer_group: Option<String>,
}

/// The clients for which an entry of [`NetworkTable::names`] applies.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Scope {
    /// All containers on the network.
    Everyone,
    /// The tasks of this stack. The entry has only the stack's own addresses, and replaces the
    /// entry for everyone.
    Stack(String),
    /// The tasks of this service that are not ready. The entry has the service's starting tasks,
    /// which are added to a name that lists its tasks.
    Members(ServiceId),
    /// The ready tasks of this service. The entry has only those tasks of its initial start that
    /// wait for their health check. A task that an update adds would fail a ready task's requests.
    ReadyMembers(ServiceId),
}

/// A DNS name on one network.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Name {
    /// The network on which the name resolves.
    pub network: ObjectId,
    /// The name in lowercase, without a final dot.
    pub text: String,
    /// The clients that see the name.
    pub scope: Scope,
}

impl Name {
    /// Creates a name for everyone from text in any case, with or without a final dot.
    pub fn new(network: ObjectId, text: &str) -> Self {
        Self {
            network,
            text: text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase(),
            scope: Scope::Everyone,
        }
    }

    /// Returns the same name in another scope.
    pub fn in_scope(&self, scope: Scope) -> Self {
        Self {
            network: self.network,
            text: self.text.clone(),
            scope,
        }
    }
}

impl NetworkTable {
    /// Returns the entry for exactly this address, ignoring blocks.
    pub fn address(&self, address: Ipv4Addr) -> Option<&Address> {
        self.addresses.get(&Ipv4Net::from(address))
    }

    /// Returns the starting task that each local container reaches through each virtual IP that has
    /// no backend. The keys are the container's address and the virtual IP.
    pub fn peer_routes(&self) -> BTreeMap<(Ipv4Addr, Ipv4Addr), Ipv4Addr> {
        let mut routes = BTreeMap::new();
        for (virtual_ip, starting) in &self.waiting {
            let Some(entry) = self.address(*virtual_ip) else {
                continue;
            };
            if !matches!(&entry.target, Target::Virtual(backends) if backends.is_empty()) {
                continue;
            }

            for source in self.peer_group_members(entry.network, &starting.peer_group) {
                // A member that looks for the others gains nothing from reaching itself.
                let other = starting.addresses.iter().find(|task| **task != source);
                routes.insert((source, *virtual_ip), other.copied().unwrap_or(source));
            }
        }
        routes
    }

    /// Returns the addresses on `network` of the local containers in a peer group.
    fn peer_group_members(&self, network: ObjectId, group: &str) -> Vec<Ipv4Addr> {
        let Some(subnet) = self.networks.get(&network) else {
            return Vec::new();
        };
        let first = Ipv4Net::from(subnet.prefix.network());
        let last = Ipv4Net::from(subnet.prefix.broadcast());

        let mut members = Vec::new();
        for (prefix, address) in self.addresses.range(first..=last) {
            if let Target::Container(client) = &address.target
                && client.peer_group.as_deref() == Some(group)
            {
                members.push(prefix.addr());
            }
        }
        members
    }

    /// Iterates over the virtual IPs, each with its backends.
    pub fn virtual_ips(&self) -> impl Iterator<Item = (Ipv4Addr, &[Ipv4Addr])> {
        self.addresses
            .iter()
            .filter_map(|(prefix, address)| match &address.target {
                Target::Virtual(backends) => Some((prefix.addr(), backends.as_slice())),
                _ => None,
            })
    }
}

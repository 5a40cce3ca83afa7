//! The network table, which holds everything that one node's router and DNS server need.
//!
//! The core sends [`Change`]s, so the cost of an update does not depend on the size of the table,
//! or on the number of a service's tasks.
//!
//! The *router* is the network namespace that connects a node's bridges to other nodes.
//!
//! The [crate's documentation](crate#terms) defines *tunnel*, *peer*, *ingress network*, *virtual
//! IP*, *backend*, *block* and *split*.

use ipnet::Ipv4Net;
use peer_model::ids::{NodeId, ObjectId, ServiceId, TaskId};
use peer_model::networks::{PublicKey, Subnet};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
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
    /// The ready tasks of this service. The entry has only those first replicas that wait for their
    /// health check. A task that an update adds would fail a ready task's requests.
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

/// A change of one entry of a [`NetworkTable`]. A value of `None` removes the entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    /// Sets [`NetworkTable::transport`].
    Transport(Option<Transport>),
    /// Sets [`NetworkTable::ingress`].
    Ingress(Option<Ingress>),
    /// Changes [`NetworkTable::peers`].
    Peer(NodeId, Option<Peer>),
    /// Changes [`NetworkTable::networks`].
    Network(ObjectId, Option<Subnet>),
    /// Changes [`NetworkTable::addresses`].
    Address(Ipv4Net, Option<Address>),
    /// Changes [`NetworkTable::splits`].
    Split(Ipv4Addr, Option<Split>),
    /// Changes [`NetworkTable::waiting`].
    Waiting(Ipv4Addr, Option<StartingTasks>),
    /// Changes [`NetworkTable::names`].
    Name(Name, Option<Vec<Ipv4Addr>>),
    /// Adds or removes one backend of an existing virtual IP.
    Backend {
        /// The virtual IP.
        virtual_ip: Ipv4Addr,
        /// The task's address.
        backend: Ipv4Addr,
        /// False if the backend is removed.
        is_present: bool,
    },
    /// Adds or removes one address of an existing name.
    NameAddress {
        /// The name.
        name: Name,
        /// The address that the name resolves to.
        address: Ipv4Addr,
        /// False if the address is removed.
        is_present: bool,
    },
}

impl NetworkTable {
    /// Applies `change` and returns its inverse, which holds the entry's previous value.
    pub fn apply(&mut self, change: Change) -> Change {
        match change {
            Change::Transport(transport) => {
                Change::Transport(std::mem::replace(&mut self.transport, transport))
            }
            Change::Ingress(ingress) => {
                Change::Ingress(std::mem::replace(&mut self.ingress, ingress))
            }
            Change::Peer(node, peer) => Change::Peer(node, set(&mut self.peers, &node, peer)),
            Change::Network(id, subnet) => {
                Change::Network(id, set(&mut self.networks, &id, subnet))
            }
            Change::Address(prefix, address) => {
                Change::Address(prefix, set(&mut self.addresses, &prefix, address))
            }
            Change::Split(virtual_ip, split) => {
                Change::Split(virtual_ip, set(&mut self.splits, &virtual_ip, split))
            }
            Change::Waiting(virtual_ip, starting) => {
                Change::Waiting(virtual_ip, set(&mut self.waiting, &virtual_ip, starting))
            }
            Change::Name(name, addresses) => {
                let previous = set(&mut self.names, &name, addresses);
                Change::Name(name, previous)
            }
            Change::Backend {
                virtual_ip,
                backend,
                is_present,
            } => Change::Backend {
                virtual_ip,
                backend,
                is_present: self.set_backend(virtual_ip, backend, is_present),
            },
            Change::NameAddress {
                name,
                address,
                is_present,
            } => {
                let was_present = match self.names.get_mut(&name) {
                    Some(addresses) => set_member(addresses, address, is_present),
                    // The change has no effect, so it is its own inverse.
                    None => is_present,
                };
                Change::NameAddress {
                    name,
                    address,
                    is_present: was_present,
                }
            }
        }
    }

    /// Adds or removes one backend of a virtual IP, and returns whether it was present before. If
    /// the virtual IP does not exist, changes nothing and returns `is_present`.
    fn set_backend(&mut self, virtual_ip: Ipv4Addr, backend: Ipv4Addr, is_present: bool) -> bool {
        if let Some(address) = self.addresses.get_mut(&Ipv4Net::from(virtual_ip))
            && let Target::Virtual(backends) = &mut address.target
        {
            return set_member(backends, backend, is_present);
        }

        is_present
    }

    /// Returns the changes that turn this table into `target`. It visits both tables.
    pub fn changes_to(&self, target: &Self) -> Vec<Change> {
        let mut changes = Vec::new();
        if self.transport != target.transport {
            changes.push(Change::Transport(target.transport));
        }
        if self.ingress != target.ingress {
            changes.push(Change::Ingress(target.ingress));
        }

        for (node, peer) in differences(&self.peers, &target.peers) {
            changes.push(Change::Peer(node, peer));
        }
        for (id, subnet) in differences(&self.networks, &target.networks) {
            changes.push(Change::Network(id, subnet));
        }
        for (prefix, address) in differences(&self.addresses, &target.addresses) {
            changes.push(Change::Address(prefix, address));
        }
        for (virtual_ip, split) in differences(&self.splits, &target.splits) {
            changes.push(Change::Split(virtual_ip, split));
        }
        for (virtual_ip, starting) in differences(&self.waiting, &target.waiting) {
            changes.push(Change::Waiting(virtual_ip, starting));
        }
        for (name, addresses) in differences(&self.names, &target.names) {
            changes.push(Change::Name(name, addresses));
        }

        changes
    }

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

/// Sets or removes the entry for `key`. Returns its previous value.
fn set<K: Ord + Clone, V>(map: &mut BTreeMap<K, V>, key: &K, value: Option<V>) -> Option<V> {
    match value {
        Some(value) => map.insert(key.clone(), value),
        None => map.remove(key),
    }
}

/// Adds `address` to a sorted list, or removes it. Returns whether it was present before.
fn set_member(sorted: &mut Vec<Ipv4Addr>, address: Ipv4Addr, is_present: bool) -> bool {
    let position = sorted.binary_search(&address);
    match position {
        Ok(index) if !is_present => {
            sorted.remove(index);
        }
        Err(index) if is_present => sorted.insert(index, address),
        _ => {}
    }
    position.is_ok()
}

/// Iterates over the keys whose values differ, each with its value in `new`.
pub(crate) fn differences<'a, K: Ord + Clone, V: PartialEq + Clone>(
    old: &'a BTreeMap<K, V>,
    new: &'a BTreeMap<K, V>,
) -> impl Iterator<Item = (K, Option<V>)> + 'a {
    let removed = old
        .keys()
        .filter(|key| !new.contains_key(key))
        .map(|key| (key.clone(), None));
    let changed = new
        .iter()
        .filter(|(key, value)| old.get(key) != Some(value))
        .map(|(key, value)| (key.clone(), Some(value.clone())));
    removed.chain(changed)
}

/// A name that has several meanings for a client that has resolved it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AmbiguousName {
    /// The name in lowercase.
    pub text: String,
    /// The first few stacks that have the name. The client belongs to none of them.
    pub stacks: BTreeSet<String>,
}

/// A report from the node's router.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum NetworkEvent {
    /// All changes up to this version are in effect: no connection attempt to a removed backend is
    /// pending, and no DNS answer with a removed address is still valid.
    Applied {
        /// The version of the last change in effect.
        version: u64,
    },
    /// Every connection through the router to a task is closed or idle.
    Drained {
        /// The drained task.
        task: TaskId,
    },
    /// The peers that do not respond to probes through the tunnel. Replaces the previous report.
    Unreachable(BTreeSet<NodeId>),
    /// The node's own routes, as in [`peer_model::networks::NodeNetwork::routes`].
    Routes(Vec<Ipv4Net>),
    /// The ambiguous names that containers have resolved lately. Replaces the previous report.
    AmbiguousNames(Vec<AmbiguousName>),
    /// Why the router cannot apply the table, or `None` once it has recovered.
    Failure(Option<String>),
    /// Why the node does not forward its containers' packets, or `None` if it does.
    Forwarding(Option<peer_model::problem::NodeProblem>),
}

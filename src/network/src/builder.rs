//! Incremental construction of a node's [`NetworkTable`].
//!
//! Each service and each node contributes entries to the table. An update recomputes the entries of
//! one contributor, and merges only the keys that changed. The resulting table does not depend on
//! the order of the updates.

use crate::table::{Address, Change, DnsClient, Ingress, Name, NetworkTable, Peer, Target, Transport, differences};
use ipnet::Ipv4Net;
use peer_model::ids::{NodeId, ObjectId, ServiceId};
use peer_model::network::{Addresses, Attachments, NodeBlocks, Subnet};
use peer_model::node::Liveness;
use peer_model::task::{DesiredState, Task};
use peer_model::time::WallTime;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// A service as the table needs it. The default value represents a removed service.
#[derive(Debug, Clone, Default)]
pub struct ServiceInput<'a> {
    /// The service's name and aliases on each of its networks. The first entry is its name.
    pub names: BTreeMap<ObjectId, Vec<&'a str>>,
    /// The virtual IPs. On a network without one, the names resolve to the tasks.
    pub virtual_ips: Option<&'a Addresses>,
    /// The tasks that have addresses and have not finished.
    pub tasks: Vec<TaskInput<'a>>,
}

/// A task as the table needs it.
#[derive(Debug, Clone)]
pub struct TaskInput<'a> {
    /// The task's record.
    pub task: &'a Task,
    /// The node that runs the task.
    pub node: NodeId,
    /// The task's name: `service.slot.task`.
    pub name: String,
    /// The container's hostname, if it is known.
    pub hostname: Option<String>,
    /// True if the task is running, is not stopping, and its node is not down.
    pub is_routable: bool,
    /// True if the task would be routable, but is still waiting for its published ports to open.
    pub awaits_ports: bool,
    /// The local view of `node`. A node that the tunnel cannot reach counts as suspect.
    pub liveness: Liveness,
    /// What the task may resolve. Used only for a local task.
    pub dns: DnsClient,
}

/// Maintains a [`NetworkTable`] and collects its changes.
#[derive(Debug)]
pub struct TableBuilder {
    me: NodeId,
    ingress_network: ObjectId,
    table: NetworkTable,
    addresses: Claims<Ipv4Net, (AddressRank, Address)>,
    names: Claims<Name, (NameRank, BTreeSet<Ipv4Addr>)>,
    changes: Vec<Change>,
}

/// The origin of some entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Contributor {
    Service(ServiceId),
    Node(NodeId),
}

/// Decides who gets an address that two leaders allocated twice. The lowest rank wins. The order is
/// the same as in the allocator, which replaces the loser.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AddressRank {
    Block,
    VirtualIp,
    LiveTask { created: WallTime },
    StoppingTask,
    StandaloneContainer,
}

/// Decides what a name with several meanings resolves to. Claims of the lowest rank are combined.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum NameRank {
    Service,
    ReadyContainer,
    /// A task's own names resolve before it is ready, so that its replicas can form a cluster.
    StartingTask,
    /// A service that is not attached to the network yet, or has no ready task on it.
    EmptyService,
}

/// The entries of one contributor.
#[derive(Default)]
struct Entries {
    addresses: BTreeMap<Ipv4Net, (AddressRank, Address)>,
    names: BTreeMap<Name, (NameRank, BTreeSet<Ipv4Addr>)>,
}

impl TableBuilder {
    /// Creates an empty table for the local node `me`.
    pub fn new(me: NodeId, ingress_network: ObjectId) -> Self {
        let (table, changes) = (NetworkTable::default(), Vec::new());
        Self { me, ingress_network, table, addresses: Claims::new(), names: Claims::new(), changes }
    }

    /// Returns the current table.
    pub fn table(&self) -> &NetworkTable {
        &self.table
    }

    /// Returns the changes since the last call, oldest first.
    pub fn take_changes(&mut self) -> Vec<Change> {
        std::mem::take(&mut self.changes)
    }

    /// Sets the protocol of the tunnel.
    pub fn set_transport(&mut self, transport: Option<Transport>) {
        self.change(Change::Transport(transport));
    }

    /// Adds, changes or removes a peer.
    pub fn set_peer(&mut self, node: NodeId, peer: Option<Peer>) {
        self.change(Change::Peer(node, peer));
    }

    /// Sets the networks that this node uses. Returns those that changed. The caller must then
    /// update every service and node that has addresses on one of them.
    pub fn set_networks(
        &mut self,
        ingress: Option<Ingress>,
        networks: &BTreeMap<ObjectId, Subnet>,
    ) -> BTreeSet<ObjectId> {
        let mut changed = BTreeSet::new();
        if ingress != self.table.ingress {
            changed.insert(self.ingress_network);
            self.change(Change::Ingress(ingress));
        }
        for (id, subnet) in differences(&self.table.networks, networks).collect::<Vec<_>>() {
            changed.insert(id);
            self.change(Change::Network(id, subnet));
        }
        changed
    }

    /// Replaces the entries of a service and its tasks.
    pub fn update_service(&mut self, id: ServiceId, service: &ServiceInput<'_>) {
        let mut entries = Entries::default();
        for task in &service.tasks {
            self.add_task(task, &mut entries);
        }
        for (network, names) in &service.names {
            if let Some(subnet) = self.table.networks.get(network) {
                add_service(subnet, names, service, &mut entries);
            }
        }
        self.replace(Contributor::Service(id), entries);
    }

    /// Replaces the entries of a node's blocks and standalone containers.
    pub fn update_node(&mut self, node: NodeId, blocks: Option<&NodeBlocks>, attachments: Option<&Attachments>) {
        let mut entries = Entries::default();
        for (network, block) in blocks.iter().filter(|_| node != self.me).flat_map(|record| &record.blocks) {
            if let Some(block) = block.filter(|block| self.prefix_of(*network).is_some_and(|p| p.contains(block))) {
                let address = Address { network: *network, name: None, target: Target::Node(node) };
                entries.addresses.insert(block, (AddressRank::Block, address));
            }
        }
        for container in attachments.iter().flat_map(|attachments| &attachments.containers) {
            let dns =
                DnsClient { networks: container.networks.keys().copied().collect(), forwards: container.forwards_dns };
            for (network, (ip, aliases)) in &container.networks {
                let Some(subnet) = self.subnet_with(*network, *ip).filter(|subnet| subnet.attachable) else { continue };
                let address = self.container_address(subnet, node, &container.name, &dns);
                entries.addresses.insert((*ip).into(), (AddressRank::StandaloneContainer, address));
                for name in aliases.iter().chain([&container.name]) {
                    entries.add_name(*network, name, NameRank::ReadyContainer, [*ip]);
                }
            }
        }
        self.replace(Contributor::Node(node), entries);
    }

    fn add_task(&self, input: &TaskInput<'_>, entries: &mut Entries) {
        let TaskInput { task, node, .. } = *input;
        let rank = if task.desired.is_live() {
            AddressRank::LiveTask { created: task.created }
        } else {
            AddressRank::StoppingTask
        };
        let name_rank = match task.desired {
            _ if input.is_routable => Some(NameRank::ReadyContainer),
            DesiredState::Running => Some(NameRank::StartingTask),
            _ => None,
        };
        for (network, ip) in &task.addresses {
            let address = if let Some(subnet) = self.subnet_with(*network, *ip) {
                for (name, rank) in
                    input.hostname.iter().chain([&input.name]).filter_map(|name| Some((name, name_rank?)))
                {
                    entries.add_name(*network, name, rank, [*ip]);
                }
                self.container_address(subnet, node, &input.name, &input.dns)
            } else if *network == self.ingress_network && self.prefix_of(*network).is_some_and(|p| p.contains(ip)) {
                let target = if node == self.me { Target::Host } else { Target::Node(node) };
                Address { network: *network, name: None, target }
            } else {
                continue;
            };
            let claim = match entries.addresses.remove(&(*ip).into()) {
                Some(earlier) => contest(earlier, (rank, address)),
                None => (rank, address),
            };
            entries.addresses.insert((*ip).into(), claim);
        }
    }

    fn container_address(&self, subnet: &Subnet, node: NodeId, name: &str, dns: &DnsClient) -> Address {
        let target = if node == self.me { Target::Container(dns.clone()) } else { Target::Node(node) };
        Address { network: subnet.network, name: Some(format!("{name}.{}", subnet.name)), target }
    }

    /// Returns the subnet of `network` if this node uses that network and `ip` is on it.
    fn subnet_with(&self, network: ObjectId, ip: Ipv4Addr) -> Option<&Subnet> {
        self.table.networks.get(&network).filter(|subnet| subnet.prefix.contains(&ip))
    }

    fn prefix_of(&self, network: ObjectId) -> Option<Ipv4Net> {
        if network == self.ingress_network {
            return self.table.ingress.map(|ingress| ingress.subnet);
        }
        self.table.networks.get(&network).map(|subnet| subnet.prefix)
    }

    fn replace(&mut self, contributor: Contributor, entries: Entries) {
        for prefix in self.addresses.replace(contributor, entries.addresses) {
            let winner = self.addresses.of(&prefix).cloned().reduce(contest);
            self.change(Change::Address(prefix, winner.map(|(_, address)| address)));
        }
        for name in self.names.replace(contributor, entries.names) {
            let combine = |best: NameRank| {
                let claims = self.names.of(&name).filter(|(rank, _)| *rank == best);
                claims.flat_map(|(_, addresses)| addresses).copied().collect::<BTreeSet<_>>().into_iter().collect()
            };
            let addresses = self.names.of(&name).map(|(rank, _)| *rank).min().map(combine);
            self.change(Change::Name(name, addresses));
        }
    }

    fn change(&mut self, change: Change) {
        if self.table.apply(change.clone()) != change {
            self.changes.push(change);
        }
    }
}

/// Returns the winner of two claims for one address. If both are local containers, either may be the
/// one that runs, so the address resolves only what both may resolve.
fn contest(first: (AddressRank, Address), second: (AddressRank, Address)) -> (AddressRank, Address) {
    let (mut winner, loser) = if second.0 < first.0 { (second, first) } else { (first, second) };
    if let (Target::Container(client), Target::Container(other)) = (&mut winner.1.target, &loser.1.target) {
        client.networks.retain(|network| other.networks.contains(network));
        client.forwards &= other.forwards;
    }
    winner
}

/// Adds a service's virtual IP and names on one network.
fn add_service(subnet: &Subnet, names: &[&str], service: &ServiceInput<'_>, entries: &mut Entries) {
    let network = subnet.network;
    let on_subnet = |addresses: &Addresses| addresses.get(&network).copied().filter(|ip| subnet.prefix.contains(ip));
    let routable = service.tasks.iter().filter(|task| task.is_routable);
    let ready: Vec<(Liveness, Ipv4Addr)> =
        routable.filter_map(|task| Some((task.liveness, on_subnet(&task.task.addresses)?))).collect();
    // DNS lists all ready tasks, because clients use it to find their peers. An agent that restarts
    // must not change that list.
    let mut listed = healthiest(ready.iter().map(|(liveness, ip)| (*liveness == Liveness::Suspect, *ip)));
    listed.extend(first_replicas(&service.tasks).filter_map(|task| on_subnet(&task.addresses)));
    let virtual_ip = service.virtual_ips.and_then(on_subnet);
    if let Some(ip) = virtual_ip {
        let target = Target::Virtual(healthiest(ready.iter().copied()).into_iter().collect());
        let name = names.first().map(|name| format!("{name}.{}", subnet.name));
        entries.addresses.insert(ip.into(), (AddressRank::VirtualIp, Address { network, name, target }));
    }
    let list_rank = if listed.is_empty() { NameRank::EmptyService } else { NameRank::Service };
    for name in names {
        match virtual_ip {
            Some(ip) => entries.add_name(network, name, NameRank::Service, [ip]),
            None => entries.add_name(network, name, list_rank, listed.iter().copied()),
        }
        entries.add_name(network, &format!("tasks.{name}"), list_rank, listed.iter().copied());
    }
}

/// Returns the tasks that DNS lists although their ports are still closed.
///
/// The replicas of a clustered application may look for each other before they listen. So such a
/// task is listed if it belongs to the service's first replicas. A task that an update or a scale-up
/// adds beside ready tasks is not listed, because it would fail their clients' requests.
fn first_replicas<'a>(tasks: &'a [TaskInput<'a>]) -> impl Iterator<Item = &'a Task> {
    let oldest_ready = tasks.iter().filter(|input| input.is_routable).map(|input| input.task.created).min();
    let waiting = tasks.iter().filter(|input| input.awaits_ports).map(|input| input.task);
    waiting.filter(move |task| oldest_ready.is_none_or(|oldest| task.replaces.is_none() && task.created <= oldest))
}

/// Returns the addresses with the lowest rank. Doubt about a node therefore never empties the set.
fn healthiest<R: Ord + Copy>(ranked: impl Iterator<Item = (R, Ipv4Addr)> + Clone) -> BTreeSet<Ipv4Addr> {
    let best = ranked.clone().map(|(rank, _)| rank).min();
    ranked.filter(|(rank, _)| Some(*rank) == best).map(|(_, ip)| ip).collect()
}

impl Entries {
    fn add_name(
        &mut self,
        network: ObjectId,
        text: &str,
        rank: NameRank,
        addresses: impl IntoIterator<Item = Ipv4Addr>,
    ) {
        let claim = self.names.entry(Name::new(network, text)).or_insert_with(|| (rank, BTreeSet::new()));
        if rank < claim.0 {
            *claim = (rank, BTreeSet::new());
        }
        if rank == claim.0 {
            claim.1.extend(addresses);
        }
    }
}

/// The values that contributors claim for keys, indexed in both directions.
#[derive(Debug)]
struct Claims<K, V> {
    by_contributor: BTreeMap<Contributor, BTreeMap<K, V>>,
    by_key: BTreeSet<(K, Contributor)>,
}

impl<K: Ord + Clone, V: PartialEq + Clone> Claims<K, V> {
    fn new() -> Self {
        Self { by_contributor: BTreeMap::new(), by_key: BTreeSet::new() }
    }

    /// Replaces a contributor's claims, and returns the keys whose claim changed.
    fn replace(&mut self, contributor: Contributor, claims: BTreeMap<K, V>) -> Vec<K> {
        let old = self.by_contributor.remove(&contributor).unwrap_or_default();
        let mut changed = Vec::new();
        for (key, value) in differences(&old, &claims) {
            match value {
                Some(_) => self.by_key.insert((key.clone(), contributor)),
                None => self.by_key.remove(&(key.clone(), contributor)),
            };
            changed.push(key);
        }
        if !claims.is_empty() {
            self.by_contributor.insert(contributor, claims);
        }
        changed
    }

    /// Iterates over the claims for `key`, in the order of their contributors.
    fn of<'a>(&'a self, key: &'a K) -> impl Iterator<Item = &'a V> {
        let first = (key.clone(), Contributor::Service(ServiceId::from_u128(0)));
        let contributors = self.by_key.range(first..).take_while(move |(other, _)| other == key);
        contributors.filter_map(|(key, contributor)| self.by_contributor.get(contributor)?.get(key))
    }
}

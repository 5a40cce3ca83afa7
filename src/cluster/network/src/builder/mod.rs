//! Incremental construction of a node's [`NetworkTable`].
//!
//! Each service, each task and each node contributes entries to the table. An update recomputes the
//! entries of one contributor, and merges only the keys that changed. `replicas` maintains the
//! lists to which all tasks of a service contribute, one address at a time. The resulting table
//! does not depend on the order of the updates.
//!
//! A *contributor* is such a service, task or node, and a *claim* is its entry for one address or
//! name. If several claim the same key, the lowest *rank* wins. A key is *dirty* until its claims
//! have been merged into the table.
//!
//! The [crate's documentation](crate#terms) defines *virtual IP*, *backend*, *block*, *standalone
//! container*, *ingress network*, *liveness* and *canary*.

mod backends;
mod names;
mod ranked_set;
mod replicas;

use crate::table::{
    Address, Change, DnsClient, Ingress, Name, NetworkTable, Peer, Scope, Target, Transport,
    differences,
};
use ipnet::Ipv4Net;
use names::{NameClaims, NameRank};
use peer_model::ids::{NodeId, ObjectId, ServiceId, TaskId};
use peer_model::networks::{Addresses, Attachments, NodeBlocks, Subnet};
use peer_model::nodes::Liveness;
use peer_model::tasks::{DesiredState, Task};
use peer_model::time::WallTime;
use replicas::{Readiness, Replica, Replicas, Seniority};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// A service as the table needs it. The default value represents a removed service.
#[derive(Debug, Clone, Default)]
pub struct ServiceInput<'a> {
    /// The service's name and aliases on each of its networks. The first entry is its name.
    pub names: BTreeMap<ObjectId, Vec<&'a str>>,
    /// The virtual IPs. On a network without one, the names resolve to the tasks.
    pub virtual_ips: Option<&'a Addresses>,
    /// The service's stack.
    pub stack: Option<&'a str>,
    /// The service's peer group. See [`crate::table::StartingTasks`].
    pub peer_group: String,
}

/// A task that has addresses and has not finished, as the table needs it.
#[derive(Debug, Clone)]
pub struct TaskInput<'a> {
    /// The task's record.
    pub task: &'a Task,
    /// The node that runs the task.
    pub node: NodeId,
    /// The task's name: `service.slot.task`.
    pub name: String,
    /// The hostname that the task's spec sets.
    pub hostname: Option<String>,
    /// The container's short id, and its name if that differs from the task's.
    pub container_names: Vec<String>,
    /// The task's stack.
    pub stack: Option<String>,
    /// True if the task is running, is not stopping, and its node is not down.
    pub is_routable: bool,
    /// True if the task would be routable, but is still waiting for its published ports to open.
    pub awaits_ports: bool,
    /// True if the task would be routable, but is still waiting for its health check.
    pub awaits_health: bool,
    /// The canary group's percentage of the traffic, if the task belongs to that group.
    pub canary_percent: Option<u8>,
    /// The local view of `node`. It is at best suspect if the tunnel cannot reach the node. A
    /// routable task counts as down if it is paused, or if its machine shuts down.
    pub liveness: Liveness,
    /// What the task may resolve. Used only for a local task.
    pub dns: DnsClient,
}

impl TaskInput<'_> {
    /// Returns true for a canary task that must receive no traffic.
    fn is_withheld(&self) -> bool {
        self.canary_percent == Some(0)
    }

    /// Returns `None` if the task is neither ready nor starting.
    fn readiness(&self) -> Option<Readiness> {
        if self.is_routable {
            Some(Readiness::Ready)
        } else if self.awaits_ports {
            Some(Readiness::AwaitsPorts)
        } else if self.awaits_health {
            Some(Readiness::AwaitsHealth)
        } else {
            None
        }
    }

    /// Returns the rank of the task's claims for its addresses.
    fn address_rank(&self) -> AddressRank {
        if self.task.desired.is_live() {
            AddressRank::LiveTask {
                created: self.task.created,
            }
        } else {
            AddressRank::StoppingTask
        }
    }

    /// Returns the rank of the task's own names, or `None` if they must not resolve.
    fn name_rank(&self) -> Option<NameRank> {
        if self.is_routable && !self.is_withheld() {
            Some(NameRank::ReadyContainer)
        } else if self.task.desired == DesiredState::Running && !self.task.must_stop() {
            Some(NameRank::StartingTask)
        } else {
            None
        }
    }
}

/// Maintains a [`NetworkTable`] and collects its changes.
#[derive(Debug)]
pub struct TableBuilder {
    me: NodeId,
    ingress_network: ObjectId,
    table: NetworkTable,
    /// The claims of each contributor.
    contributions: BTreeMap<Contributor, Contribution>,
    /// All claims for each address or block. The table has only the winner.
    addresses: BTreeMap<(Ipv4Net, Contributor), AddressClaim>,
    names: NameClaims,
    services: BTreeMap<ServiceId, Replicas>,
    /// The keys of `addresses` that may differ from the table.
    dirty_addresses: BTreeSet<Ipv4Net>,
    /// The services whose virtual IPs may have other backends than in the table.
    dirty_services: BTreeSet<ServiceId>,
    /// The changes since the last [`TableBuilder::take_changes`].
    changes: Vec<Change>,
}

/// The origin of some entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Contributor {
    Service(ServiceId),
    Task(ServiceId, TaskId),
    Node(NodeId),
}

/// Decides which claim gets an address that two leaders allocated twice. The lowest rank wins. The
/// order is the same as in the allocator, which replaces the loser.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum AddressRank {
    Block,
    VirtualIp,
    LiveTask { created: WallTime },
    StoppingTask,
    StandaloneContainer,
}

/// The entries of one contributor.
#[derive(Default)]
struct Entries {
    addresses: BTreeMap<Ipv4Net, AddressClaim>,
    names: Vec<NameClaim>,
}

/// One contributor's entry for an address or a block.
#[derive(Debug, Clone, PartialEq, Eq)]
struct AddressClaim {
    rank: AddressRank,
    address: Address,
}

/// One contributor's entry for a name.
#[derive(Debug, PartialEq, Eq)]
struct NameClaim {
    name: Name,
    rank: NameRank,
    /// `None` only makes the name exist.
    address: Option<Ipv4Addr>,
}

/// What is needed to withdraw the [`Entries`] of one contributor.
#[derive(Debug, Default)]
struct Contribution {
    prefixes: Vec<Ipv4Net>,
    names: Vec<NameClaim>,
}

impl TableBuilder {
    /// Creates an empty table for the local node `me`.
    pub fn new(me: NodeId, ingress_network: ObjectId) -> Self {
        Self {
            me,
            ingress_network,
            table: NetworkTable::default(),
            contributions: BTreeMap::new(),
            addresses: BTreeMap::new(),
            names: NameClaims::default(),
            services: BTreeMap::new(),
            dirty_addresses: BTreeSet::new(),
            dirty_services: BTreeSet::new(),
            changes: Vec::new(),
        }
    }

    /// Returns the table. Its addresses and names are those of the last
    /// [`TableBuilder::take_changes`].
    pub fn table(&self) -> &NetworkTable {
        &self.table
    }

    /// Brings the table up to date. Returns its changes since the last call, oldest first.
    pub fn take_changes(&mut self) -> Vec<Change> {
        self.merge_claims();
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
    /// update every service, task and node that has addresses on one of them.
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

        let changed_networks: Vec<_> = differences(&self.table.networks, networks).collect();
        for (id, subnet) in changed_networks {
            changed.insert(id);
            self.change(Change::Network(id, subnet));
        }

        changed
    }

    /// Replaces a service's names and virtual IPs.
    pub fn update_service(&mut self, id: ServiceId, service: &ServiceInput<'_>) {
        // Visit the service's current networks, and also its earlier ones, to withdraw its names.
        let networks = self.services.entry(id).or_default().networks();
        for network in service.names.keys() {
            networks.entry(*network).or_default();
        }

        let mut entries = Entries::default();
        for (network, replicas) in networks {
            let mut list_names = BTreeSet::new();
            replicas.virtual_ip = None;
            replicas.peer_group.clone_from(&service.peer_group);

            if let Some(subnet) = self.table.networks.get(network)
                && let Some(names) = service.names.get(network)
            {
                let virtual_ip = service.virtual_ips.and_then(|all| all.get(network));
                replicas.virtual_ip = virtual_ip.copied().filter(|ip| subnet.prefix.contains(ip));
                list_names = entries.add_service(subnet, names, service.stack, replicas.virtual_ip);
            }
            replicas.set_list_names(id, list_names, &mut self.names);
        }

        self.dirty_services.insert(id);
        self.replace(Contributor::Service(id), entries);
    }

    /// Replaces or removes the entries of one task.
    pub fn update_task(&mut self, service: ServiceId, id: TaskId, input: Option<&TaskInput<'_>>) {
        let mut entries = Entries::default();
        if let Some(input) = input {
            self.add_task(input, &mut entries);
        }
        self.replace(Contributor::Task(service, id), entries);

        let replica = input.and_then(|input| self.replica_of(input));
        let replicas = self.services.entry(service).or_default();
        replicas.update(id, replica, &mut self.names);
        self.dirty_services.insert(service);
    }

    /// Returns the task as a replica of its service, or `None` if it must not be one.
    fn replica_of(&self, input: &TaskInput<'_>) -> Option<Replica> {
        let readiness = input.readiness()?;
        if input.is_withheld() {
            return None;
        }

        let task = input.task;
        let addresses = task
            .addresses
            .iter()
            .map(|(network, ip)| (*network, *ip))
            .filter(|(network, ip)| self.subnet_with(*network, *ip).is_some())
            .collect();

        Some(Replica {
            readiness,
            liveness: input.liveness,
            canary_percent: input.canary_percent,
            seniority: Seniority {
                is_replacement: task.replaces.is_some(),
                created: task.created,
            },
            addresses,
        })
    }

    /// Replaces the entries of a node's blocks and standalone containers.
    pub fn update_node(
        &mut self,
        node: NodeId,
        blocks: Option<&NodeBlocks>,
        attachments: Option<&Attachments>,
    ) {
        let mut entries = Entries::default();

        // A block is a route through the tunnel, so the local node's blocks need no entry.
        if node != self.me
            && let Some(blocks) = blocks
        {
            self.add_blocks(node, blocks, &mut entries);
        }
        if let Some(attachments) = attachments {
            self.add_standalone_containers(node, attachments, &mut entries);
        }

        self.replace(Contributor::Node(node), entries);
    }

    fn add_blocks(&self, node: NodeId, record: &NodeBlocks, entries: &mut Entries) {
        for (&network, &block) in &record.blocks {
            let Some(block) = block else {
                continue;
            };
            let prefix = self.prefix_of(network);
            if !prefix.is_some_and(|prefix| prefix.contains(&block)) {
                continue;
            }

            let address = Address {
                network,
                name: None,
                target: Target::Node(node),
            };
            entries.add_address(block, AddressRank::Block, address);
        }
    }

    fn add_standalone_containers(
        &self,
        node: NodeId,
        attachments: &Attachments,
        entries: &mut Entries,
    ) {
        for container in &attachments.containers {
            let dns = DnsClient {
                networks: container.networks.keys().copied().collect(),
                forwards: container.forwards_dns,
                has_own_servers: container.has_own_dns,
                ..DnsClient::default()
            };

            for (network, (ip, aliases)) in &container.networks {
                let subnet = self.subnet_with(*network, *ip);
                let Some(subnet) = subnet.filter(|subnet| subnet.attachable) else {
                    continue;
                };

                let address = self.container_address(subnet, node, &container.name, &dns);
                entries.add_address((*ip).into(), AddressRank::StandaloneContainer, address);
                for name in aliases.iter().chain([&container.name]) {
                    entries.add_name(Name::new(*network, name), NameRank::ReadyContainer, *ip);
                }
            }
        }
    }

    /// Adds a task's addresses and its own names on the networks that this node uses.
    fn add_task(&self, input: &TaskInput<'_>, entries: &mut Entries) {
        for (&network, &ip) in &input.task.addresses {
            let Some(subnet) = self.subnet_with(network, ip) else {
                // An address on the ingress network has no names.
                if let Some(address) = self.ingress_address(input.node, network, ip) {
                    entries.add_address(ip.into(), input.address_rank(), address);
                }
                continue;
            };

            let address = self.container_address(subnet, input.node, &input.name, &input.dns);
            entries.add_address(ip.into(), input.address_rank(), address);
            if let Some(rank) = input.name_rank() {
                for text in input.container_names.iter().chain([&input.name]) {
                    entries.add_name(Name::new(network, text), rank, ip);
                }
                if let Some(hostname) = &input.hostname {
                    for name in in_stack_too(network, hostname, input.stack.as_deref()) {
                        entries.add_name(name, rank, ip);
                    }
                }
            }
        }
    }

    /// Returns the entry for the address of a task on `node`, if `ip` is on the ingress network and
    /// this node uses that network.
    fn ingress_address(&self, node: NodeId, network: ObjectId, ip: Ipv4Addr) -> Option<Address> {
        if network != self.ingress_network || !self.prefix_of(network)?.contains(&ip) {
            return None;
        }

        let target = if node == self.me {
            Target::Host
        } else {
            Target::Node(node)
        };
        Some(Address {
            network,
            name: None,
            target,
        })
    }

    /// Returns the entry for the address of the container `name` on `node`.
    fn container_address(
        &self,
        subnet: &Subnet,
        node: NodeId,
        name: &str,
        dns: &DnsClient,
    ) -> Address {
        let target = if node == self.me {
            Target::Container(dns.clone())
        } else {
            Target::Node(node)
        };
        Address {
            network: subnet.network,
            name: Some(format!("{name}.{}", subnet.name)),
            target,
        }
    }

    /// Returns the subnet of `network` if this node uses that network and `ip` is on it.
    fn subnet_with(&self, network: ObjectId, ip: Ipv4Addr) -> Option<&Subnet> {
        self.table
            .networks
            .get(&network)
            .filter(|subnet| subnet.prefix.contains(&ip))
    }

    /// Returns the prefix of `network` if this node uses it. That includes the ingress network.
    fn prefix_of(&self, network: ObjectId) -> Option<Ipv4Net> {
        if network == self.ingress_network {
            return self.table.ingress.map(|ingress| ingress.subnet);
        }

        self.table
            .networks
            .get(&network)
            .map(|subnet| subnet.prefix)
    }

    /// Replaces all claims of `contributor` with `entries`, and marks what has changed as dirty.
    fn replace(&mut self, contributor: Contributor, entries: Entries) {
        let Entries {
            addresses,
            mut names,
        } = entries;
        let old = self.contributions.remove(&contributor).unwrap_or_default();

        for prefix in old.prefixes {
            if !addresses.contains_key(&prefix) {
                self.addresses.remove(&(prefix, contributor));
                self.dirty_addresses.insert(prefix);
            }
        }

        let prefixes: Vec<Ipv4Net> = addresses.keys().copied().collect();
        for (prefix, claim) in addresses {
            if self.addresses.get(&(prefix, contributor)) != Some(&claim) {
                self.addresses.insert((prefix, contributor), claim);
                self.dirty_addresses.insert(prefix);
            }
        }

        if names != old.names {
            // Adding first keeps an unchanged best rank from disappearing in between.
            for claim in &names {
                self.names
                    .update(&claim.name, claim.rank, claim.address, true);
            }
            for claim in &old.names {
                self.names
                    .update(&claim.name, claim.rank, claim.address, false);
            }
        }

        if !prefixes.is_empty() || !names.is_empty() {
            names.shrink_to_fit();
            self.contributions
                .insert(contributor, Contribution { prefixes, names });
        }
    }

    /// Applies the claims that have changed to the table.
    pub(crate) fn merge_claims(&mut self) {
        for prefix in std::mem::take(&mut self.dirty_addresses) {
            self.merge_address(prefix);
        }
        for service in std::mem::take(&mut self.dirty_services) {
            self.merge_backends(service);
        }
        for change in self.names.take_changes(&self.table) {
            self.change(change);
        }
    }

    /// Sets the table's entry for `prefix` to the winning claim, or removes it.
    fn merge_address(&mut self, prefix: Ipv4Net) {
        let (mut address, owner) = self.winner(prefix).unzip();

        // A service's claim is a virtual IP, whose backends are kept separately.
        let mut split = None;
        let mut starting = None;
        if let Some(address) = &mut address
            && let Some(Contributor::Service(service)) = owner
            && let Some(replicas) = self.services.get_mut(&service)
            && let Some(on_network) = replicas.networks().get(&address.network)
        {
            address.target = Target::Virtual(on_network.backends.addresses());
            split = on_network.backends.split();
            starting = on_network.starting_tasks();
        }

        self.change(Change::Address(prefix, address));
        let is_single_address = prefix.prefix_len() == prefix.max_prefix_len();
        if is_single_address {
            self.change(Change::Split(prefix.addr(), split));
            self.change(Change::Waiting(prefix.addr(), starting));
        }
    }

    /// Applies the changed backends of a service's virtual IPs to the table.
    fn merge_backends(&mut self, service: ServiceId) {
        let Some(mut replicas) = self.services.remove(&service) else {
            return;
        };

        for on_network in replicas.networks().values_mut() {
            let changed = on_network.backends.take_changes();
            let Some(virtual_ip) = on_network.virtual_ip else {
                continue;
            };

            // The service may have lost the address to another claim.
            let owner = self.winner(virtual_ip.into()).map(|(_, owner)| owner);
            if owner != Some(Contributor::Service(service)) {
                continue;
            }

            for (backend, is_present) in changed {
                self.change(Change::Backend {
                    virtual_ip,
                    backend,
                    is_present,
                });
            }
            self.change(Change::Split(virtual_ip, on_network.backends.split()));
            self.change(Change::Waiting(virtual_ip, on_network.starting_tasks()));
        }

        replicas.prune();
        if !replicas.is_empty() {
            self.services.insert(service, replicas);
        }
    }

    /// Returns the entry that wins `prefix`, and its contributor. A virtual IP has no backends yet.
    fn winner(&self, prefix: Ipv4Net) -> Option<(Address, Contributor)> {
        let lowest_contributor = Contributor::Service(ServiceId::from_u128(0));
        let claims = self
            .addresses
            .range((prefix, lowest_contributor)..)
            .take_while(|((other, _), _)| *other == prefix);

        // Both lines select the first claim of the lowest rank. `contest` may also limit its DNS.
        let ((_, owner), _) = claims.clone().min_by_key(|(_, claim)| claim.rank)?;
        let winner = claims.map(|(_, claim)| claim.clone()).reduce(contest)?;
        Some((winner.address, *owner))
    }

    /// Applies `change` to the table, and records it unless it had no effect.
    fn change(&mut self, change: Change) {
        let inverse = self.table.apply(change.clone());
        if inverse != change {
            self.changes.push(change);
        }
    }
}

/// Returns the name `text` for everyone, and also for `stack` if there is one.
fn in_stack_too(network: ObjectId, text: &str, stack: Option<&str>) -> Vec<Name> {
    let name = Name::new(network, text);
    match stack {
        Some(stack) => vec![name.in_scope(Scope::Stack(stack.to_owned())), name],
        None => vec![name],
    }
}

/// Returns the winner of two claims for one address.
fn contest(first: AddressClaim, second: AddressClaim) -> AddressClaim {
    let (mut winner, loser) = if second.rank < first.rank {
        (second, first)
    } else {
        (first, second)
    };

    // If both are local containers, either may be the one that runs. The address may then resolve
    // only what both may resolve.
    if let Target::Container(client) = &mut winner.address.target
        && let Target::Container(other) = &loser.address.target
    {
        client
            .networks
            .retain(|network| other.networks.contains(network));
        client.forwards &= other.forwards;
    }

    winner
}

impl Entries {
    fn add_address(&mut self, prefix: Ipv4Net, rank: AddressRank, address: Address) {
        self.addresses
            .insert(prefix, AddressClaim { rank, address });
    }

    fn add_name(&mut self, name: Name, rank: NameRank, address: Ipv4Addr) {
        self.names.push(NameClaim {
            name,
            rank,
            address: Some(address),
        });
    }

    /// Adds a service's virtual IP and names on one network. Returns the names that list its tasks.
    fn add_service(
        &mut self,
        subnet: &Subnet,
        names: &[&str],
        stack: Option<&str>,
        virtual_ip: Option<Ipv4Addr>,
    ) -> BTreeSet<Name> {
        let network = subnet.network;
        let mut list_names: BTreeSet<Name> = names
            .iter()
            .flat_map(|name| in_stack_too(network, &format!("tasks.{name}"), stack))
            .collect();
        let own_names = names
            .iter()
            .flat_map(|name| in_stack_too(network, name, stack));

        if let Some(ip) = virtual_ip {
            let address = Address {
                network,
                name: names.first().map(|name| format!("{name}.{}", subnet.name)),
                target: Target::Virtual(Vec::new()),
            };
            self.add_address(ip.into(), AddressRank::VirtualIp, address);
            for name in own_names {
                self.add_name(name, NameRank::Service, ip);
            }
        } else {
            list_names.extend(own_names);
        }

        // These names exist even while they list no task.
        for name in &list_names {
            self.names.push(NameClaim {
                name: name.clone(),
                rank: NameRank::EmptyService,
                address: None,
            });
        }

        list_names
    }
}

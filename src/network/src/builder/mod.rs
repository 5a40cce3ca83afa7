//! Incremental construction of a node's [`NetworkTable`].
//!
//! Each service, each task and each node contributes entries to the table. An update recomputes the
//! entries of one contributor, and merges only the keys that changed. `replicas` maintains the
//! lists to which all tasks of a service contribute, one address at a time. The resulting table
//! does not depend on the order of the updates.

mod backends;
mod names;
mod ranked_set;
mod replicas;

use crate::table::{
    Address, Change, DnsClient, Ingress, Name, NetworkTable, Peer, Target, Transport, differences,
};
use ipnet::Ipv4Net;
use names::{NameClaims, NameRank};
use peer_model::ids::{NodeId, ObjectId, ServiceId, TaskId};
use peer_model::network::{Addresses, Attachments, NodeBlocks, Subnet};
use peer_model::node::Liveness;
use peer_model::task::{DesiredState, Task};
use peer_model::time::WallTime;
use replicas::{Replica, Replicas, Seniority};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// A service as the table needs it. The default value represents a removed service.
#[derive(Debug, Clone, Default)]
pub struct ServiceInput<'a> {
    /// The service's name and aliases on each of its networks. The first entry is its name.
    pub names: BTreeMap<ObjectId, Vec<&'a str>>,
    /// The virtual IPs. On a network without one, the names resolve to the tasks.
    pub virtual_ips: Option<&'a Addresses>,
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
    /// The container's hostname, if it is known.
    pub hostname: Option<String>,
    /// True if the task is running, is not stopping, and its node is not down.
    pub is_routable: bool,
    /// True if the task would be routable, but is still waiting for its published ports to open.
    pub awaits_ports: bool,
    /// The canary group's percentage of the traffic, if the task belongs to that group.
    pub canary_percent: Option<u8>,
    /// The local view of `node`. A node that the tunnel cannot reach counts as suspect.
    pub liveness: Liveness,
    /// What the task may resolve. Used only for a local task.
    pub dns: DnsClient,
}

impl TaskInput<'_> {
    /// Returns true for a canary task that must receive no traffic.
    fn is_withheld(&self) -> bool {
        self.canary_percent == Some(0)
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
    addresses: BTreeMap<(Ipv4Net, Contributor), (AddressRank, Address)>,
    names: NameClaims,
    services: BTreeMap<ServiceId, Replicas>,
    /// The keys of `addresses` that may differ from the table.
    dirty_addresses: BTreeSet<Ipv4Net>,
    /// The services whose virtual IPs may have other backends than in the table.
    dirty_services: BTreeSet<ServiceId>,
    changes: Vec<Change>,
}

/// The origin of some entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Contributor {
    Service(ServiceId),
    Task(ServiceId, TaskId),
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

/// The entries of one contributor.
#[derive(Default)]
struct Entries {
    addresses: BTreeMap<Ipv4Net, (AddressRank, Address)>,
    names: Vec<NameClaim>,
}

type NameClaim = (Name, NameRank, Option<Ipv4Addr>);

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
        for (id, subnet) in differences(&self.table.networks, networks).collect::<Vec<_>>() {
            changed.insert(id);
            self.change(Change::Network(id, subnet));
        }
        changed
    }

    /// Replaces a service's names and virtual IPs.
    pub fn update_service(&mut self, id: ServiceId, service: &ServiceInput<'_>) {
        let mut entries = Entries::default();
        let networks = self.services.entry(id).or_default().networks();
        service
            .names
            .keys()
            .for_each(|network| _ = networks.entry(*network).or_default());
        for (network, replicas) in networks {
            let mut list_names = BTreeSet::new();
            replicas.virtual_ip = None;
            if let Some((subnet, names)) = self
                .table
                .networks
                .get(network)
                .zip(service.names.get(network))
            {
                let virtual_ip = service
                    .virtual_ips
                    .and_then(|all| all.get(network))
                    .copied();
                replicas.virtual_ip = virtual_ip.filter(|ip| subnet.prefix.contains(ip));
                list_names = entries.add_service(subnet, names, replicas.virtual_ip);
            }
            replicas.set_list_names(list_names, &mut self.names);
        }
        self.dirty_services.insert(id);
        self.replace(Contributor::Service(id), entries);
    }

    /// Replaces or removes the entries of one task.
    pub fn update_task(&mut self, service: ServiceId, id: TaskId, input: Option<&TaskInput<'_>>) {
        let mut entries = Entries::default();
        input
            .into_iter()
            .for_each(|input| self.add_task(input, &mut entries));
        self.replace(Contributor::Task(service, id), entries);
        let input =
            input.filter(|input| (input.is_routable || input.awaits_ports) && !input.is_withheld());
        let replica = input.map(|input| {
            let addresses = input
                .task
                .addresses
                .iter()
                .map(|(network, ip)| (*network, *ip));
            Replica {
                ready_on: input.is_routable.then_some(input.liveness),
                canary_percent: input.canary_percent,
                seniority: Seniority {
                    is_replacement: input.task.replaces.is_some(),
                    created: input.task.created,
                },
                addresses: addresses
                    .filter(|(network, ip)| self.subnet_with(*network, *ip).is_some())
                    .collect(),
            }
        });
        self.services
            .entry(service)
            .or_default()
            .update(id, replica, &mut self.names);
        self.dirty_services.insert(service);
    }

    /// Replaces the entries of a node's blocks and standalone containers.
    pub fn update_node(
        &mut self,
        node: NodeId,
        blocks: Option<&NodeBlocks>,
        attachments: Option<&Attachments>,
    ) {
        let mut entries = Entries::default();
        for (network, block) in blocks
            .iter()
            .filter(|_| node != self.me)
            .flat_map(|record| &record.blocks)
        {
            if let Some(block) =
                block.filter(|block| self.prefix_of(*network).is_some_and(|p| p.contains(block)))
            {
                let address = Address {
                    network: *network,
                    name: None,
                    target: Target::Node(node),
                };
                entries
                    .addresses
                    .insert(block, (AddressRank::Block, address));
            }
        }
        for container in attachments
            .iter()
            .flat_map(|attachments| &attachments.containers)
        {
            let dns = DnsClient {
                networks: container.networks.keys().copied().collect(),
                forwards: container.forwards_dns,
            };
            for (network, (ip, aliases)) in &container.networks {
                let Some(subnet) = self
                    .subnet_with(*network, *ip)
                    .filter(|subnet| subnet.attachable)
                else {
                    continue;
                };
                let address = self.container_address(subnet, node, &container.name, &dns);
                entries
                    .addresses
                    .insert((*ip).into(), (AddressRank::StandaloneContainer, address));
                for name in aliases.iter().chain([&container.name]) {
                    entries.add_name(*network, name, NameRank::ReadyContainer, *ip);
                }
            }
        }
        self.replace(Contributor::Node(node), entries);
    }

    fn add_task(&self, input: &TaskInput<'_>, entries: &mut Entries) {
        let TaskInput { task, node, .. } = *input;
        let rank = if task.desired.is_live() {
            AddressRank::LiveTask {
                created: task.created,
            }
        } else {
            AddressRank::StoppingTask
        };
        let name_rank = match task.desired {
            _ if input.is_routable && !input.is_withheld() => Some(NameRank::ReadyContainer),
            DesiredState::Running => Some(NameRank::StartingTask),
            _ => None,
        };
        for (network, ip) in &task.addresses {
            let address = if let Some(subnet) = self.subnet_with(*network, *ip) {
                for (name, rank) in input
                    .hostname
                    .iter()
                    .chain([&input.name])
                    .filter_map(|name| Some((name, name_rank?)))
                {
                    entries.add_name(*network, name, rank, *ip);
                }
                self.container_address(subnet, node, &input.name, &input.dns)
            } else if *network == self.ingress_network
                && self.prefix_of(*network).is_some_and(|p| p.contains(ip))
            {
                let target = if node == self.me {
                    Target::Host
                } else {
                    Target::Node(node)
                };
                Address {
                    network: *network,
                    name: None,
                    target,
                }
            } else {
                continue;
            };
            entries.addresses.insert((*ip).into(), (rank, address));
        }
    }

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

    fn prefix_of(&self, network: ObjectId) -> Option<Ipv4Net> {
        if network == self.ingress_network {
            return self.table.ingress.map(|ingress| ingress.subnet);
        }
        self.table
            .networks
            .get(&network)
            .map(|subnet| subnet.prefix)
    }

    fn replace(&mut self, contributor: Contributor, entries: Entries) {
        let Entries {
            addresses,
            mut names,
        } = entries;
        let old = self.contributions.remove(&contributor).unwrap_or_default();
        for prefix in old
            .prefixes
            .into_iter()
            .filter(|prefix| !addresses.contains_key(prefix))
        {
            self.addresses.remove(&(prefix, contributor));
            self.dirty_addresses.insert(prefix);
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
            names
                .iter()
                .for_each(|(name, rank, ip)| self.names.update(name, *rank, *ip, true));
            old.names
                .iter()
                .for_each(|(name, rank, ip)| self.names.update(name, *rank, *ip, false));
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
            let ((mut address, owner), mut split) = (self.winner(prefix).unzip(), None);
            if let (Some(address), Some(Contributor::Service(service))) = (&mut address, owner)
                && let Some(replicas) = self
                    .services
                    .get_mut(&service)
                    .and_then(|s| s.networks().get(&address.network))
            {
                address.target = Target::Virtual(replicas.backends.addresses());
                split = replicas.backends.split();
            }
            self.change(Change::Address(prefix, address));
            if prefix.prefix_len() == prefix.max_prefix_len() {
                self.change(Change::Split(prefix.addr(), split));
            }
        }
        for service in std::mem::take(&mut self.dirty_services) {
            let Some(mut replicas) = self.services.remove(&service) else {
                continue;
            };
            for on_network in replicas.networks().values_mut() {
                let changed = on_network.backends.take_changes();
                let owns = |ip: &Ipv4Addr| {
                    self.winner((*ip).into())
                        .is_some_and(|(_, owner)| owner == Contributor::Service(service))
                };
                let Some(virtual_ip) = on_network.virtual_ip.filter(owns) else {
                    continue;
                };
                for (backend, is_present) in changed {
                    self.change(Change::Backend {
                        virtual_ip,
                        backend,
                        is_present,
                    });
                }
                self.change(Change::Split(virtual_ip, on_network.backends.split()));
            }
            if !replicas.prune() {
                self.services.insert(service, replicas);
            }
        }
        for change in self.names.take_changes(&self.table) {
            self.change(change);
        }
    }

    /// Returns the entry that wins `prefix`, and its contributor. A virtual IP has no backends yet.
    fn winner(&self, prefix: Ipv4Net) -> Option<(Address, Contributor)> {
        let claims = self
            .addresses
            .range((prefix, Contributor::Service(ServiceId::from_u128(0)))..);
        let claims = claims.take_while(|((other, _), _)| *other == prefix);
        let ((_, owner), _) = claims.clone().min_by_key(|(_, (rank, _))| *rank)?;
        Some((
            claims.map(|(_, claim)| claim.clone()).reduce(contest)?.1,
            *owner,
        ))
    }

    fn change(&mut self, change: Change) {
        if self.table.apply(change.clone()) != change {
            self.changes.push(change);
        }
    }
}

/// Returns the winner of two claims for one address. If both are local containers, either may be the
/// one that runs, so the address resolves only what both may resolve.
fn contest(
    first: (AddressRank, Address),
    second: (AddressRank, Address),
) -> (AddressRank, Address) {
    let (mut winner, loser) = if second.0 < first.0 {
        (second, first)
    } else {
        (first, second)
    };
    if let (Target::Container(client), Target::Container(other)) =
        (&mut winner.1.target, &loser.1.target)
    {
        client
            .networks
            .retain(|network| other.networks.contains(network));
        client.forwards &= other.forwards;
    }
    winner
}

impl Entries {
    fn add_name(&mut self, network: ObjectId, text: &str, rank: NameRank, address: Ipv4Addr) {
        self.names
            .push((Name::new(network, text), rank, Some(address)));
    }

    /// Adds a service's virtual IP and names on one network. Returns the names that list its tasks.
    fn add_service(
        &mut self,
        subnet: &Subnet,
        names: &[&str],
        virtual_ip: Option<Ipv4Addr>,
    ) -> BTreeSet<Name> {
        let network = subnet.network;
        let mut lists: BTreeSet<Name> = names
            .iter()
            .map(|name| Name::new(network, &format!("tasks.{name}")))
            .collect();
        if let Some(ip) = virtual_ip {
            let name = names.first().map(|name| format!("{name}.{}", subnet.name));
            let address = Address {
                network,
                name,
                target: Target::Virtual(Vec::new()),
            };
            self.addresses
                .insert(ip.into(), (AddressRank::VirtualIp, address));
            names
                .iter()
                .for_each(|name| self.add_name(network, name, NameRank::Service, ip));
        } else {
            lists.extend(names.iter().map(|name| Name::new(network, name)));
        }
        self.names.extend(
            lists
                .iter()
                .map(|name| (name.clone(), NameRank::EmptyService, None)),
        );
        lists
    }
}

//! Incremental construction of a node's [`NetworkTable`].
//!
//! Each service, task and node is a *contributor*, and its entry for one address or name is a
//! *claim*. If several claim the same key, the lowest *rank* wins. An update recomputes the claims
//! of one contributor. It marks the keys that changed as *dirty*, and only those are merged.
//! `replicas` maintains the lists to which all tasks of a service contribute, one address at a
//! time. The resulting table does not depend on the order of the updates.
//!
//! `entries` computes a contributor's entries, and `merge` applies the winning ones to the table.

mod backends;
mod entries;
mod merge;
mod names;
mod ranked_set;
mod replicas;

use crate::table::{
    Address, Change, DnsClient, Ingress, Name, NetworkTable, Peer, Transport, differences,
};
use ipnet::Ipv4Net;
use names::{NameClaims, NameRank};
use peer_model::ids::{NodeId, ObjectId, ServiceId, TaskId};
use peer_model::networks::{Addresses, Attachments, NodeBlocks, Subnet};
use peer_model::nodes::Liveness;
use peer_model::tasks::Task;
use peer_model::time::WallTime;
use replicas::Replicas;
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
    /// Identifies the services of one stack that run the same image, whose tasks may reach each
    /// other before they are ready. See [`crate::table::StartingTasks`].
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

    /// Replaces the entries of a node's blocks (its own parts of subnets) and standalone containers
    /// (those that are not tasks).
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

    /// Applies `change` to the table, and records it unless it had no effect.
    fn change(&mut self, change: Change) {
        let inverse = self.table.apply(change.clone());
        if inverse != change {
            self.changes.push(change);
        }
    }
}

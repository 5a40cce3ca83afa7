//! Incremental maintenance of the network table: the peers, addresses and DNS names that connect
//! this node's containers to other nodes. A change marks the tasks, services and nodes that depend
//! on it as dirty, and [`NetworkRoutes::update`] recomputes only those.
//!
//! This file tracks what is dirty. `nodes`, `task_entries` and `service_names` recompute it.
//! `dns_client` decides what a local task may resolve, and `hostnames` expands hostnames.
//!
//! A *peer* is another node to which the router has a tunnel. [`crate::features::networks`] defines
//! the kinds of networks, standalone containers and blocks.
//!
//! # Invariants
//!
//! - The table has only the networks that a container on this node uses, and the ingress network.
//!   Their subnets do not overlap.
//! - A worker cannot attract another node's traffic. Its standalone containers count only with
//!   addresses in its own blocks, and it is no peer while it reports another node's key or address.
//! - `local_networks`, `live_revisions` and `network_users` count exactly the entries of `tasks`
//!   and `named_networks`.

mod dns_client;
mod hostnames;
mod nodes;
mod service_names;
mod task_entries;

pub use hostnames::hostnames_on_networks;
pub use service_names::ambiguous_name_problem;

use crate::state::cluster::ClusterState;
use crate::state::multiset::Multiset;
use peer_model::canary::Canary;
use peer_model::ids::{NodeId, ObjectId, ServiceId, TaskId};
use peer_model::images::ImageRef;
use peer_model::networks::{Ipv4Net, Subnet, overlaps};
use peer_model::probes;
use peer_model::record::{Key, RevisionId};
use peer_model::spec::{STACK_LABEL, ServiceSpec};
use peer_model::tasks::{DesiredState, Task};
use peer_network::builder::TableBuilder;
use peer_network::table::Transport;
use peer_network::{Change, NetworkTable};
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// The network table of a node that takes part in the cluster network, and its inputs.
pub struct NetworkRoutes {
    me: NodeId,
    /// The id of the ingress network, which carries published ports between nodes.
    ingress: ObjectId,
    builder: TableBuilder,
    /// The nodes whose replicas this node can reach on the ingress network. Includes this node if
    /// its own replicas are reachable there.
    ingress_nodes: BTreeSet<NodeId>,

    /// The tasks that have addresses and have not finished.
    tasks: BTreeMap<TaskId, AddressedTask>,
    /// A copy of the record of each of those tasks that is on this node. It outlives the record
    /// while the container is running, because the leader may give its addresses to another task.
    local_records: BTreeMap<TaskId, Task>,
    /// The local tasks whose container is running.
    running: BTreeSet<TaskId>,
    /// The networks of the unfinished tasks that are on this node.
    local_networks: Multiset<ObjectId>,
    /// The revisions of the live tasks in `tasks`, on any node.
    live_revisions: Multiset<(ServiceId, RevisionId)>,
    /// The services that have names or addresses on each network.
    network_users: Multiset<(ObjectId, ServiceId)>,
    /// The networks on which each service had names when it was last computed.
    named_networks: BTreeMap<ServiceId, Vec<ObjectId>>,
    /// The canary releases that split traffic.
    canaries: BTreeMap<ServiceId, TrafficSplit>,

    /// The services whose names and tasks must be recomputed.
    dirty_services: BTreeSet<ServiceId>,
    /// The services whose names and virtual IPs must be recomputed.
    dirty_names: BTreeSet<ServiceId>,
    dirty_tasks: BTreeSet<(ServiceId, TaskId)>,
    dirty_nodes: BTreeSet<NodeId>,
    /// The workers that are not peers, because another node has their key or their address.
    shadowed: BTreeSet<NodeId>,
    /// True if the settings, or the networks that this node uses, may have changed.
    networks_dirty: bool,
}

/// What a task adds to the multisets of [`NetworkRoutes`].
#[derive(PartialEq)]
struct AddressedTask {
    service: ServiceId,
    networks: Vec<ObjectId>,
    is_local: bool,
    /// The task's revision, if the task is live.
    live_revision: Option<RevisionId>,
}

/// Returns true if the task has addresses and has not finished.
fn holds_addresses(task: &Task, store: &Store) -> bool {
    !task.addresses.is_empty() && !task.is_finished(store.status_of(task))
}

/// A canary release that splits a service's traffic.
struct TrafficSplit {
    canary: Canary,
    /// The share of the traffic that goes to the canary slots.
    percent: u8,
}

/// The result of [`NetworkRoutes::update`].
pub struct NetworkUpdate {
    /// The changes of the table, oldest first.
    pub changes: Vec<Change>,
    /// The nodes whose replicas became reachable or unreachable on the ingress network.
    pub ingress_changed: Vec<NodeId>,
    /// The new [`peer_routing::RouteTable::direct_peers`], if they may have changed.
    pub direct_peers: Option<BTreeSet<Ipv4Addr>>,
}

impl NetworkRoutes {
    /// Creates an empty table for the local node.
    pub fn new(me: NodeId, ingress: ObjectId) -> Self {
        Self {
            me,
            ingress,
            builder: TableBuilder::new(me, ingress),
            ingress_nodes: BTreeSet::new(),
            tasks: BTreeMap::new(),
            local_records: BTreeMap::new(),
            running: BTreeSet::new(),
            local_networks: Multiset::default(),
            live_revisions: Multiset::default(),
            network_users: Multiset::default(),
            named_networks: BTreeMap::new(),
            canaries: BTreeMap::new(),
            dirty_services: BTreeSet::new(),
            dirty_names: BTreeSet::new(),
            dirty_tasks: BTreeSet::new(),
            dirty_nodes: BTreeSet::new(),
            shadowed: BTreeSet::new(),
            networks_dirty: true,
        }
    }

    /// Recomputes the outdated entries. `unreachable` are the nodes that do not respond to probes.
    pub fn update(
        &mut self,
        cluster: &ClusterState,
        unreachable: &BTreeSet<NodeId>,
    ) -> NetworkUpdate {
        let peers_dirty = self.networks_dirty || !self.dirty_nodes.is_empty();

        // Each step can mark entries for the later ones: a changed network marks its nodes and
        // services, and a changed service marks its tasks and names.
        if std::mem::take(&mut self.networks_dirty) {
            self.update_networks(cluster);
        }
        let ingress_changed = self.update_nodes(cluster, unreachable);
        self.expand_dirty_services(&cluster.store);
        self.update_tasks(cluster, unreachable);
        for service in std::mem::take(&mut self.dirty_names) {
            self.update_names(service, cluster);
        }

        NetworkUpdate {
            direct_peers: peers_dirty.then(|| self.direct_peers(cluster)),
            changes: self.builder.take_changes(),
            ingress_changed,
        }
    }

    /// Returns the current table.
    pub fn table(&self) -> &NetworkTable {
        self.builder.table()
    }

    /// Returns a task's ingress address, if this node can reach the task there.
    pub fn ingress_ip(&self, task: &Task) -> Option<Ipv4Addr> {
        let subnet = self.table().ingress?.subnet;
        let address = *task.addresses.get(&self.ingress)?;
        let is_node_reachable = self.ingress_nodes.contains(&task.node?);

        (subnet.contains(&address) && is_node_reachable).then_some(address)
    }

    /// Marks the entries that depend on a record for recomputation.
    pub fn record_changed(&mut self, key: &Key, store: &Store) {
        match *key {
            Key::Task(id) | Key::TaskStatus(id) => self.task_changed(id, store),
            Key::Service(id) | Key::Revision(id, _) => {
                self.dirty_services.insert(id);
            }
            Key::Rollout(id) | Key::CanaryCommand(id) => self.canary_changed(id, store),
            Key::VirtualIps(id) => {
                self.dirty_names.insert(id);
            }
            Key::NodeDescription(node) | Key::NodeBlocks(node) | Key::Attachments(node) => {
                self.dirty_nodes.insert(node);
                self.networks_dirty |= node == self.me;
            }
            Key::Cluster | Key::NetworkSettings | Key::IngressNetwork | Key::Subnet(_) => {
                self.networks_dirty = true
            }
            _ => {}
        }
    }

    /// Records whether the container of a local task is running.
    pub fn set_running(&mut self, id: TaskId, is_running: bool, store: &Store) {
        if is_running {
            self.running.insert(id);
            return;
        }

        self.running.remove(&id);
        // The copy of a deleted record in `local_records` was kept only for the running container.
        if store.task(id).is_none() {
            self.task_changed(id, store);
        }
    }

    /// Marks a service's tasks for recomputation if its canary slots or their share have changed.
    fn canary_changed(&mut self, id: ServiceId, store: &Store) {
        let old = self.canaries.remove(&id);
        let new = traffic_split(id, store);

        let is_unchanged = match (&old, &new) {
            (Some(old), Some(new)) => {
                old.canary.slots == new.canary.slots && old.percent == new.percent
            }
            (None, None) => true,
            _ => false,
        };
        if !is_unchanged {
            self.dirty_services.insert(id);
        }

        if let Some(new) = new {
            self.canaries.insert(id, new);
        }
    }

    /// Marks a task for recomputation, and updates its entries in the multisets.
    fn task_changed(&mut self, id: TaskId, store: &Store) {
        self.update_local_record(id, store);

        let old = self.tasks.remove(&id);
        let new = self.addressed_task(id, store);
        for task in [&old, &new].into_iter().flatten() {
            self.dirty_tasks.insert((task.service, id));
        }

        // Adding comes first, so that no count drops to zero for an entry that both versions have.
        if old != new {
            if let Some(new) = &new {
                self.add_counts_and_mark_dirty(new);
            }
            if let Some(old) = &old {
                self.remove_counts_and_mark_dirty(old);
            }
        }

        if let Some(new) = new {
            self.tasks.insert(id, new);
        }
    }

    /// Updates a task's entry in `local_records`.
    fn update_local_record(&mut self, id: TaskId, store: &Store) {
        match store.task(id) {
            Some(task) if task.node == Some(self.me) && holds_addresses(task, store) => {
                self.local_records.insert(id, task.clone());
            }
            // The record was deleted, but the container still uses its addresses.
            None if self.running.contains(&id) => {
                if let Some(deleted) = self.local_records.get_mut(&id) {
                    probes::hit("a running container lost its task's record");
                    deleted.desired = DesiredState::Remove;
                }
            }
            _ => {
                self.local_records.remove(&id);
            }
        }
    }

    /// Returns a task's entry in `tasks`, or `None` if the task has no address or has finished.
    fn addressed_task(&self, id: TaskId, store: &Store) -> Option<AddressedTask> {
        let task = store.task(id).or_else(|| self.local_records.get(&id))?;
        if !holds_addresses(task, store) {
            return None;
        }

        Some(AddressedTask {
            service: task.service,
            networks: task.addresses.keys().copied().collect(),
            is_local: task.node == Some(self.me),
            live_revision: task.desired.is_live().then_some(task.revision),
        })
    }

    /// Adds a task to the multisets. The first local task on a network changes this node's
    /// networks, and the first live task of a revision changes its service's names.
    fn add_counts_and_mark_dirty(&mut self, task: &AddressedTask) {
        for &network in &task.networks {
            self.network_users.insert((network, task.service));
            if task.is_local {
                let is_first = self.local_networks.insert(network);
                self.networks_dirty |= is_first;
            }
        }

        if let Some(revision) = task.live_revision {
            let is_first = self.live_revisions.insert((task.service, revision));
            if is_first {
                self.dirty_names.insert(task.service);
            }
        }
    }

    /// Reverses [`NetworkRoutes::add_counts_and_mark_dirty`].
    fn remove_counts_and_mark_dirty(&mut self, task: &AddressedTask) {
        for &network in &task.networks {
            self.network_users.remove((network, task.service));
            if task.is_local {
                let was_last = self.local_networks.remove(network);
                self.networks_dirty |= was_last;
            }
        }

        if let Some(revision) = task.live_revision {
            let was_last = self.live_revisions.remove((task.service, revision));
            if was_last {
                self.dirty_names.insert(task.service);
            }
        }
    }

    /// Recomputes the transport and the networks that this node is connected to.
    fn update_networks(&mut self, cluster: &ClusterState) {
        let store = &cluster.store;
        self.builder.set_transport(transport(store));

        let networks = self.connected_networks(store);
        // The ingress network is left out while its subnet overlaps that of another network.
        let ingress = cluster
            .ingress_of(self.me)
            .filter(|ingress| !overlaps_any(ingress.subnet, &networks));
        let changed = self.builder.set_networks(ingress, &networks);
        if changed.is_empty() {
            return;
        }

        // Everything that has an address or a name on a changed network must be recomputed.
        for network in changed {
            let users = self.services_on(network);
            self.dirty_services.extend(users);
        }
        self.dirty_nodes.extend(store.nodes());
    }

    /// Returns the services that have names or addresses on a network.
    fn services_on(&self, network: ObjectId) -> Vec<ServiceId> {
        self.network_users
            // The entries are sorted by network, and 0 is the lowest id of a service.
            .counts_from((network, ServiceId::from_u128(0)))
            .map(|(entry, _count)| *entry)
            .take_while(|(other, _)| *other == network)
            .map(|(_, service)| service)
            .collect()
    }

    /// Returns the networks that this node's tasks and standalone containers use, except for the
    /// ingress network.
    fn connected_networks(&self, store: &Store) -> BTreeMap<ObjectId, Subnet> {
        let mut used: BTreeSet<ObjectId> = self.local_networks.values().copied().collect();
        if let Some(attachments) = store.attachments(self.me) {
            used.extend(&attachments.networks);
        }
        used.remove(&self.ingress);

        // Until the leader repairs overlapping subnets, only the older network is connected.
        let mut subnets: Vec<&Subnet> = used.iter().filter_map(|id| store.subnet(*id)).collect();
        subnets.sort_by_key(|subnet| (subnet.network_created, subnet.network));

        let mut networks = BTreeMap::new();
        for subnet in subnets {
            if !overlaps_any(subnet.prefix, &networks) {
                networks.insert(subnet.network, subnet.clone());
            }
        }
        networks
    }

    /// Marks the tasks and the names of the dirty services.
    fn expand_dirty_services(&mut self, store: &Store) {
        for service in std::mem::take(&mut self.dirty_services) {
            for task in store.tasks_of(service) {
                if self.tasks.contains_key(&task.id) {
                    self.dirty_tasks.insert((service, task.id));
                }
            }
            self.dirty_names.insert(service);
        }
    }
}

fn stack_of(spec: &ServiceSpec) -> Option<&str> {
    spec.labels.get(STACK_LABEL).map(String::as_str)
}

/// Returns a key that is equal for the services of one stack that run any version of one image.
/// Their tasks may reach each other before they are healthy. The group is unrelated to tunnels.
fn peer_group(spec: &ServiceSpec) -> String {
    let stack = stack_of(spec).unwrap_or_default();
    let image = ImageRef::parse(&spec.task.container.image);
    format!("{stack}/{}", image.repository())
}

/// Returns the service's canary release, if it currently splits the traffic.
fn traffic_split(service: ServiceId, store: &Store) -> Option<TrafficSplit> {
    let canary = store.rollout(service)?.canary.as_ref()?;
    let percent = canary.traffic_share(store.canary_command(service))?;
    Some(TrafficSplit {
        canary: canary.clone(),
        percent,
    })
}

/// Returns the kind of the tunnels. Returns `None` until the cluster's settings have arrived,
/// because a joining node must not assume the default.
fn transport(store: &Store) -> Option<Transport> {
    // Only the presence of the cluster's settings matters here.
    store.get(&Key::Cluster)?;

    if store.network_settings().encrypted {
        Some(Transport::WireGuard)
    } else {
        Some(Transport::Vxlan)
    }
}

fn overlaps_any(prefix: Ipv4Net, networks: &BTreeMap<ObjectId, Subnet>) -> bool {
    networks
        .values()
        .any(|subnet| overlaps(subnet.prefix, prefix))
}

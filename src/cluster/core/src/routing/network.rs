//! Incremental maintenance of the network table: the peers, addresses and DNS names that this
//! node's router needs. A change marks the tasks, services and nodes that depend on it as *dirty*,
//! and [`NetworkRoutes::update`] recomputes only those.
//!
//! # Terms
//!
//! - The *router* is the network namespace that connects this node's containers to other nodes. A
//!   *peer* is another node to which it has a tunnel.
//! - The *ingress* network carries published ports between nodes.
//! - A *standalone* container is one that is not a task. It gets its address from its node's
//!   *block* of a subnet.
//! - A *worker* is a node that may only run tasks, and is trusted only about itself. It is
//!   *shadowed* while another node, its *rival*, has the tunnel key or the address that it claims.
//! - A task is *live* if its desired state is `Ready` or `Running`.
//! - An *overlay* network spans the cluster. A *node-local* one exists separately on each engine.
//!
//! # Invariants
//!
//! - The table has only the networks that a container on this node uses, and the ingress network.
//!   Their subnets do not overlap.
//! - A worker cannot attract another node's traffic. Its standalone containers count only with
//!   addresses in its own blocks, and it is no peer while it claims another node's key or address.
//! - The three multisets count exactly the entries of `tasks` and `named_networks`.

use super::{liveness_of, routing_rank, task_liveness};
use crate::cluster::references::Resolver;
use crate::cluster::{ClusterState, StoreExt};
use crate::multiset::Multiset;
use peer_model::canary::Canary;
use peer_model::engine::ContainerPlan;
use peer_model::ids::{NodeId, ObjectId, ServiceId, TaskId};
use peer_model::images::ImageRef;
use peer_model::networks::{Attachments, Ipv4Net, NetworkSpec, NodeBlocks, Subnet, overlaps};
use peer_model::networks::{manages_own_network, outside_dns_servers};
use peer_model::probes;
use peer_model::problem::{ConditionKind, NodeProblem};
use peer_model::record::{Hlc, Key, RevisionId};
use peer_model::spec::template::{self, TemplateContext};
use peer_model::spec::{STACK_LABEL, ServiceSpec};
use peer_model::tasks::{DesiredState, Task, TaskPhase, TaskStatus};
use peer_network::builder::{ServiceInput, TableBuilder, TaskInput};
use peer_network::table::{AmbiguousName, DnsClient, Peer, Transport};
use peer_network::{Change, NetworkTable};
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// The length of the id prefix that the engine uses as a container's default hostname.
const SHORT_ID_LEN: usize = 12;
/// The maximum number of the [`hostnames_on_networks`].
const MAX_HIDDEN_HOSTNAMES: usize = 256;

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

    /// Recomputes the outdated entries. `unreachable` are the nodes that do not respond to probes.
    pub fn update(
        &mut self,
        cluster: &ClusterState,
        unreachable: &BTreeSet<NodeId>,
    ) -> NetworkUpdate {
        let peers_dirty = self.networks_dirty || !self.dirty_nodes.is_empty();

        // The order matters, because a step can mark entries for the later steps.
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

    /// Recomputes the transport and the networks that this node is connected to.
    fn update_networks(&mut self, cluster: &ClusterState) {
        let store = &cluster.store;
        self.builder.set_transport(transport(store));

        let networks = self.connected_networks(store);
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

    /// Recomputes the dirty nodes. Returns those whose replicas became reachable or unreachable on
    /// the ingress network.
    fn update_nodes(
        &mut self,
        cluster: &ClusterState,
        unreachable: &BTreeSet<NodeId>,
    ) -> Vec<NodeId> {
        if self.dirty_nodes.is_empty() {
            return Vec::new();
        }

        // A changed node may have given up the key or the address that shadowed a worker.
        let mut queue = VecDeque::from_iter(std::mem::take(&mut self.dirty_nodes));
        queue.extend(std::mem::take(&mut self.shadowed));

        let mut ingress_changed = Vec::new();
        while let Some(node) = queue.pop_front() {
            self.update_node_addresses(node, cluster);
            let displaced_workers = self.update_peer(node, cluster);
            queue.extend(displaced_workers);

            let is_reachable = node == self.me || !unreachable.contains(&node);
            let has_changed = if is_reachable && self.is_on_ingress(node, &cluster.store) {
                self.ingress_nodes.insert(node)
            } else {
                self.ingress_nodes.remove(&node)
            };
            if has_changed {
                ingress_changed.push(node);
            }
        }
        ingress_changed
    }

    /// Recomputes a node's address blocks and standalone containers.
    fn update_node_addresses(&mut self, node: NodeId, cluster: &ClusterState) {
        if cluster.members.is_removed(node) {
            self.builder.update_node(node, None, None);
            return;
        }

        let blocks = cluster.store.node_blocks(node);
        match cluster.store.attachments(node) {
            Some(attachments) if cluster.is_worker(node) => {
                let confined = within_blocks(attachments, blocks);
                self.builder.update_node(node, blocks, Some(&confined));
            }
            attachments => self.builder.update_node(node, blocks, attachments),
        }
    }

    /// Recomputes the tunnel to `node`. If that is a full node, returns the workers that use its
    /// key or its address, and must therefore be recomputed too.
    fn update_peer(&mut self, node: NodeId, cluster: &ClusterState) -> Vec<NodeId> {
        let needs_tunnel = node != self.me && !cluster.members.is_removed(node);
        let Some(peer) = self.peer(node, cluster).filter(|_| needs_tunnel) else {
            self.builder.set_peer(node, None);
            return Vec::new();
        };

        // A worker must not take over the tunnel of another node.
        let mut rivals = self.rivals(node, &peer, cluster);
        if cluster.is_worker(node) && !rivals.is_empty() {
            self.shadowed.insert(node);
            self.builder.set_peer(node, None);
            return Vec::new();
        }

        self.builder.set_peer(node, Some(peer));
        rivals.retain(|rival| *rival != self.me && cluster.is_worker(*rival));
        rivals
    }

    /// Returns the tunnel to a node, or `None` if the node takes no part in the cluster network.
    fn peer(&self, node: NodeId, cluster: &ClusterState) -> Option<Peer> {
        let description = cluster.store.description(node)?;
        let public_key = description.network.available()?.public_key;

        // The node's ingress router is usable only if this node is on the ingress network too.
        let ingress = self.table().ingress.and(cluster.ingress_of(node));

        Some(Peer {
            endpoint: cluster.members.address(node).unwrap_or(description.addr),
            public_key,
            router: ingress.map(|ingress| ingress.router),
            is_down: !cluster.members.is_present(node),
        })
    }

    /// Returns the other nodes that are not down and already use the key or the address of `peer`.
    fn rivals(&self, node: NodeId, peer: &Peer, cluster: &ClusterState) -> Vec<NodeId> {
        // Only workers are shadowed, so a cluster without them needs no search.
        if !cluster.has_workers() || peer.is_down {
            return Vec::new();
        }

        // The table does not list this node itself.
        let own = self.peer(self.me, cluster);
        let own_entry = own.as_ref().map(|own| (&self.me, own));

        self.table()
            .peers
            .iter()
            .chain(own_entry)
            .filter(|(id, other)| **id != node && !other.is_down && is_same_tunnel(peer, other))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Returns true if this node has a path to the node's replicas on the ingress network, and the
    /// node accepts connections there.
    fn is_on_ingress(&self, node: NodeId, store: &Store) -> bool {
        let is_connected = match self.table().peers.get(&node) {
            Some(peer) => peer.router.is_some(),
            None => node == self.me && self.table().ingress.is_some(),
        };
        let network = store
            .description(node)
            .and_then(|description| description.network.available());

        is_connected && network.is_some_and(|network| network.accepts_ingress)
    }

    /// Returns the addresses of the nodes whose published ports this node may connect to directly,
    /// instead of through the tunnel.
    fn direct_peers(&self, cluster: &ClusterState) -> BTreeSet<Ipv4Addr> {
        if !cluster.store.network_settings().direct_ports {
            return BTreeSet::new();
        }

        self.ingress_nodes
            .iter()
            .filter(|node| **node != self.me)
            .filter_map(|node| direct_address(*node, cluster))
            .collect()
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

    /// Recomputes the dirty tasks, and removes those that no longer have addresses.
    fn update_tasks(&mut self, cluster: &ClusterState, unreachable: &BTreeSet<NodeId>) {
        for (service, id) in std::mem::take(&mut self.dirty_tasks) {
            let task = cluster
                .store
                .task(id)
                .or_else(|| self.local_records.get(&id))
                .filter(|task| task.service == service && self.tasks.contains_key(&id));
            let input = task.and_then(|task| self.task_input(task, cluster, unreachable));
            self.builder.update_task(service, id, input.as_ref());
        }
    }

    /// Returns the table builder's view of a task, or `None` if the task has no node.
    fn task_input<'a>(
        &self,
        task: &'a Task,
        cluster: &ClusterState,
        unreachable: &BTreeSet<NodeId>,
    ) -> Option<TaskInput<'a>> {
        let store = &cluster.store;
        let node = task.node?;
        let status = store.status_of(task);
        let liveness = liveness_of(node, cluster, unreachable);
        let liveness = task_liveness(liveness, task, store);
        let routed_status = super::status_for_routing(task, store);
        let is_routable = peer_routing::is_routable(task, routed_status, liveness);
        let awaits_ports =
            !is_routable && peer_routing::open_ports(task, routed_status, liveness).is_some();

        let mut input = TaskInput {
            task,
            node,
            name: String::new(),
            hostname: None,
            container_names: Vec::new(),
            stack: None,
            is_routable,
            awaits_ports,
            awaits_health: peer_routing::awaits_health(task, routed_status, liveness),
            canary_percent: self.canary_percent(task),
            liveness: routing_rank(liveness, routed_status, store.description(node)),
            dns: DnsClient::default(),
        };

        // Names are needed only on the networks that this node uses.
        let connected = &self.table().networks;
        if !task.addresses.keys().any(|id| connected.contains_key(id)) {
            return Some(input);
        }

        let spec = cluster.specs.get(task.revision);
        let service_name = cluster
            .specs
            .service_name(task.service, task.revision, store);
        input.name = task.name(service_name.unwrap_or_default());
        input.hostname = spec.and_then(|spec| hostname(task, node, spec, store));
        if let Some(status) = status {
            input.container_names = container_names(&input.name, status);
        }
        input.stack = spec.and_then(|spec| stack_of(spec)).map(str::to_owned);

        // Only local tasks send their queries to this node's DNS server.
        if node == self.me
            && let Some(spec) = spec
        {
            input.dns = self.dns_client(task, spec, cluster);
        }
        Some(input)
    }

    /// Returns the canary's share of the traffic, if the task is in a canary slot.
    fn canary_percent(&self, task: &Task) -> Option<u8> {
        let split = self.canaries.get(&task.service)?;
        split.canary.has_slot(task.slot).then_some(split.percent)
    }

    /// Returns on which networks and in which scopes a local task resolves names, and whether its
    /// other queries are forwarded to the machine's DNS servers.
    fn dns_client(&self, task: &Task, spec: &ServiceSpec, cluster: &ClusterState) -> DnsClient {
        let resolver = Resolver::new(cluster.id, &cluster.store);
        let container = &spec.task.container;
        let networks = resolver.overlay_ids(spec);

        // A task whose networks are all internal must not reach the outside, not even through DNS.
        let has_external_overlay = networks
            .iter()
            .filter_map(|id| self.table().networks.get(id))
            .any(|subnet| !subnet.internal);
        let reaches_outside =
            has_external_overlay || has_external_node_local_network(spec, resolver);

        // Only the ports of a container without a health check are probed.
        let status = cluster.store.status_of(task);
        let has_health_check = status.is_none_or(|status| status.open_ports.is_none());

        let has_own_servers = !container.dns.servers.is_empty();
        let servers = self.forwardable_servers(spec, &networks, cluster);
        DnsClient {
            networks,
            forwards: reaches_outside && (!has_own_servers || servers.is_some()),
            servers: servers.unwrap_or_default(),
            has_own_servers,
            stack: stack_of(spec).map(str::to_owned),
            service: Some(task.service),
            is_ready: status.is_some_and(|status| status.phase == TaskPhase::Running),
            peer_group: has_health_check.then(|| peer_group(spec)),
        }
    }

    /// Returns a task's own DNS servers, if the node reaches them as the task would. The engine
    /// driver redirects a task's queries to the router under the same conditions.
    fn forwardable_servers(
        &self,
        spec: &ServiceSpec,
        overlays: &[ObjectId],
        cluster: &ClusterState,
    ) -> Option<Vec<IpAddr>> {
        let container = &spec.task.container;
        let is_privileged = container.hardware.privileged;
        if manages_own_network(is_privileged, &container.cap_add, container.sysctls.keys()) {
            return None;
        }

        let resolver = Resolver::new(cluster.id, &cluster.store);
        let mut references = container.networks.iter();
        if references.any(|reference| resolver.node_local_network(reference).is_some()) {
            return None;
        }

        let mut servers = container.dns.servers.clone();
        let mut prefixes = Vec::new();
        for id in overlays {
            if let Some(subnet) = self.table().networks.get(id) {
                servers.retain(|server| *server != subnet.router.to_string());
                prefixes.push(subnet.prefix);
            }
        }
        outside_dns_servers(&servers, &prefixes)
    }

    /// Recomputes a service's names and virtual IPs.
    fn update_names(&mut self, id: ServiceId, cluster: &ClusterState) {
        let names = self.names_by_network(id, cluster);

        for network in self.named_networks.remove(&id).unwrap_or_default() {
            self.network_users.remove((network, id));
        }
        for &network in names.keys() {
            self.network_users.insert((network, id));
            self.named_networks.entry(id).or_default().push(network);
        }

        let virtual_ips = cluster
            .store
            .virtual_ips(id)
            .map(|record| &record.addresses);
        let revision = cluster.store.service(id).map(|service| service.current);
        let spec = revision.and_then(|revision| cluster.specs.get(revision));

        let input = ServiceInput {
            names,
            virtual_ips,
            stack: spec.and_then(|spec| stack_of(spec)),
            peer_group: spec.map(|spec| peer_group(spec)).unwrap_or_default(),
        };
        self.builder.update_service(id, &input);
    }

    /// Returns a service's name and aliases on each of its networks.
    fn names_by_network<'a>(
        &self,
        id: ServiceId,
        cluster: &'a ClusterState,
    ) -> BTreeMap<ObjectId, Vec<&'a str>> {
        let Some(service) = cluster.store.service(id) else {
            return BTreeMap::new();
        };

        // The names of an old revision resolve until its last task has been replaced.
        let mut revisions = self.live_revisions_of(id);
        revisions.insert(service.current);
        let specs = revisions
            .into_iter()
            .filter_map(|revision| cluster.specs.get(revision));

        let resolver = Resolver::new(cluster.id, &cluster.store);
        let mut by_network: BTreeMap<ObjectId, Vec<&str>> = BTreeMap::new();
        for reference in specs.flat_map(|spec| &spec.task.container.networks) {
            let network = resolver.network_id(reference);

            // An owned job has no name. Its tasks must still be recomputed with their networks.
            if service.owner.is_some() {
                by_network.entry(network).or_default();
                continue;
            }

            let names = by_network
                .entry(network)
                .or_insert_with(|| vec![&service.name]);
            names.extend(reference.aliases.iter().map(String::as_str));
        }
        by_network
    }

    /// Returns the revisions of a service's live tasks that have addresses.
    fn live_revisions_of(&self, service: ServiceId) -> BTreeSet<RevisionId> {
        let lowest = RevisionId {
            hlc: Hlc(0),
            author: NodeId::from_u128(0),
        };
        self.live_revisions
            .counts_from((service, lowest))
            .map(|(entry, _count)| *entry)
            .take_while(|(other, _)| *other == service)
            .map(|(_, revision)| revision)
            .collect()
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

/// Describes a name that a container on this node has resolved although it is ambiguous.
pub fn ambiguous_name_problem(name: &AmbiguousName) -> NodeProblem {
    let stacks: Vec<&str> = name.stacks.iter().map(String::as_str).collect();
    let cause = format!(
        "a container resolved the name {}, which has several meanings on its networks; it is used \
         in these stacks: {}",
        name.text,
        stacks.join(", ")
    );
    let fix = "use the service's full name, as `peer service ls` shows it";
    NodeProblem::warning(ConditionKind::NameAmbiguous, cause, fix)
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

/// Returns true if two peers have the same key or the same address.
fn is_same_tunnel(a: &Peer, b: &Peer) -> bool {
    // An IPv4 address can also be written as an IPv6 address.
    let canonical = |addr: SocketAddr| (addr.ip().to_canonical(), addr.port());
    a.public_key == b.public_key || canonical(a.endpoint) == canonical(b.endpoint)
}

/// Returns the IPv4 address at which a node's published ports may be used directly.
fn direct_address(node: NodeId, cluster: &ClusterState) -> Option<Ipv4Addr> {
    // A blocked port belongs to another program, which must not receive the service's traffic.
    if !cluster.store.description(node)?.blocked_ports.is_empty() {
        return None;
    }

    match cluster.members.address(node)? {
        SocketAddr::V4(addr) => Some(*addr.ip()),
        SocketAddr::V6(_) => None,
    }
}

/// Returns true if the spec uses a node-local network that is not known to be internal.
fn has_external_node_local_network(spec: &ServiceSpec, resolver: Resolver) -> bool {
    let references = spec.task.container.networks.iter();
    references
        .filter_map(|reference| resolver.node_local_network(reference))
        .any(|network| !NetworkSpec::parse(&network.spec_json).is_ok_and(|spec| spec.internal))
}

/// Returns a worker's standalone containers with only the addresses that are in its own blocks. Any
/// other address could belong to a container on another node.
fn within_blocks(attachments: &Attachments, blocks: Option<&NodeBlocks>) -> Attachments {
    let block = |network: &ObjectId| *blocks?.blocks.get(network)?;

    let mut confined = attachments.clone();
    for container in &mut confined.containers {
        container
            .networks
            .retain(|network, (ip, _)| block(network).is_some_and(|block| block.contains(&*ip)));
    }
    confined
}

/// Returns the further names that the engine would resolve for a task's container.
fn container_names(task_name: &str, status: &TaskStatus) -> Vec<String> {
    let mut names = Vec::new();

    let container_id = status.container_id.as_deref().unwrap_or_default();
    if let Some(short_id) = container_id.get(..SHORT_ID_LEN) {
        names.push(short_id.to_owned());
    }

    // The container of a restart has the attempt as a suffix.
    if status.attempt > 0 {
        names.push(format!("{task_name}.{}", status.attempt));
    }
    names
}

/// Returns the hostnames that the local containers on the overlays of `plan` have, or may get.
/// All names of a standalone container count as hostnames.
///
/// The result becomes the plan's `hidden_hostnames`. The engine's resolver must leave those names
/// to the router, because it would answer with a local container of any stack.
pub fn hostnames_on_networks(plan: &ContainerPlan, cluster: &ClusterState) -> BTreeSet<String> {
    let mut hostnames = BTreeSet::new();
    let overlays: BTreeSet<ObjectId> = plan
        .networks
        .iter()
        .filter(|network| network.overlay.is_some())
        .map(|network| network.id)
        .collect();
    if overlays.is_empty() {
        return hostnames;
    }

    let store = &cluster.store;
    let me = cluster.me();
    let resolver = Resolver::new(cluster.id, store);
    for service in store.services() {
        let Some(spec) = cluster.specs.get(service.current) else {
            continue;
        };
        let Some(text) = &spec.task.container.hostname else {
            continue;
        };
        if !resolver
            .overlay_ids(spec)
            .iter()
            .any(|id| overlays.contains(id))
        {
            continue;
        }

        // A fixed hostname counts even without a local task. A template needs a task to expand.
        if !text.contains("{{") {
            hostnames.insert(text.clone());
            continue;
        }
        for task in store.tasks_of(service.id) {
            if task.node == Some(me) && task.desired.is_live() {
                hostnames.extend(hostname(task, me, spec, store));
            }
        }
    }

    let attachments = store.attachments(me);
    for container in attachments.iter().flat_map(|record| &record.containers) {
        for (network, (_, aliases)) in &container.networks {
            if overlays.contains(network) {
                hostnames.insert(container.name.clone());
                hostnames.extend(aliases.iter().cloned());
            }
        }
    }

    hostnames.into_iter().take(MAX_HIDDEN_HOSTNAMES).collect()
}

/// Returns the hostname that a task's spec sets, with its templates expanded.
fn hostname(task: &Task, node: NodeId, spec: &ServiceSpec, store: &Store) -> Option<String> {
    let text = spec.task.container.hostname.as_ref()?;
    if !text.contains("{{") {
        return Some(text.clone());
    }

    let description = store.description(node)?;
    let context = TemplateContext {
        service_id: store.public_service_id(task),
        service_name: spec.name.clone(),
        service_labels: spec.labels.clone(),
        node_id: node,
        node_hostname: description.hostname.clone(),
        node_os: description.os.clone(),
        node_arch: description.arch.clone(),
        task_id: task.id,
        task_name: task.name(&spec.name),
        slot: task.slot,
    };
    template::expand(text, &context).ok()
}

//! Incremental maintenance of the network table. Only the tasks, services and nodes whose inputs
//! have changed are recomputed.

use super::liveness_of;
use crate::cluster::references::Resolver;
use crate::cluster::{ClusterState, StoreExt};
use crate::multiset::Multiset;
use peer_model::canary::Canary;
use peer_model::ids::{NodeId, ObjectId, ServiceId, TaskId};
use peer_model::network::{Attachments, NetworkSpec, NodeBlocks, Subnet, overlaps};
use peer_model::record::{Hlc, Key, RevisionId};
use peer_model::spec::ServiceSpec;
use peer_model::spec::template::{self, TemplateContext};
use peer_model::task::Task;
use peer_network::builder::{ServiceInput, TableBuilder, TaskInput};
use peer_network::table::{DnsClient, Peer, Transport};
use peer_network::{Change, NetworkTable};
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{Ipv4Addr, SocketAddr};

/// The length of the id prefix that the engine uses as a container's default hostname.
const SHORT_ID_LEN: usize = 12;

/// The network table of a node that takes part in the cluster network, and its inputs.
pub struct NetworkRoutes {
    me: NodeId,
    ingress: ObjectId,
    builder: TableBuilder,
    /// The nodes whose replicas this node can reach on the ingress network. Includes this node if
    /// its own replicas are reachable there.
    ingress_nodes: BTreeSet<NodeId>,
    /// The tasks that have addresses and have not finished.
    tasks: BTreeMap<TaskId, AddressedTask>,
    /// The networks of those tasks that are on this node.
    local_networks: Multiset<ObjectId>,
    /// The revisions of those tasks that are live.
    live_revisions: Multiset<(ServiceId, RevisionId)>,
    /// The services that have names or addresses on each network.
    network_users: Multiset<(ObjectId, ServiceId)>,
    /// The networks on which each service had names when it was last computed.
    named_networks: BTreeMap<ServiceId, Vec<ObjectId>>,
    /// The canary releases that split traffic, each with its share.
    canaries: BTreeMap<ServiceId, (Canary, u8)>,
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
        let (subnet, node) = (self.table().ingress?.subnet, task.node?);
        let address = task.addresses.get(&self.ingress).copied();
        address.filter(|ip| subnet.contains(ip) && self.ingress_nodes.contains(&node))
    }

    /// Marks the entries that depend on a record for recomputation.
    pub fn record_changed(&mut self, key: &Key, store: &Store) {
        match *key {
            Key::Task(id) | Key::TaskStatus(id) => self.task_changed(id, store),
            Key::Service(id) | Key::Revision(id, _) => _ = self.dirty_services.insert(id),
            // An automatic rollback changes the service's aliases.
            Key::Rollout(id) => {
                self.dirty_names.insert(id);
                self.canary_changed(id, store);
            }
            Key::CanaryCommand(id) => self.canary_changed(id, store),
            Key::VirtualIps(id) => _ = self.dirty_names.insert(id),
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

    /// Marks a service's tasks for recomputation if its canary slots or their share have changed.
    fn canary_changed(&mut self, id: ServiceId, store: &Store) {
        let canary = store
            .rollout(id)
            .and_then(|rollout| rollout.canary.as_ref());
        let new = canary.and_then(|canary| {
            Some((
                canary.clone(),
                canary.traffic_share(store.canary_command(id))?,
            ))
        });
        let old = self.canaries.remove(&id);
        let [before, after] = [&old, &new].map(|entry| {
            entry
                .as_ref()
                .map(|(canary, percent)| (&canary.slots, percent))
        });
        if before != after {
            self.dirty_services.insert(id);
        }
        self.canaries.extend(new.map(|entry| (id, entry)));
    }

    fn task_changed(&mut self, id: TaskId, store: &Store) {
        let task = store
            .task(id)
            .filter(|task| !task.addresses.is_empty() && !task.is_finished(store.status_of(task)));
        let new = task.map(|task| AddressedTask {
            service: task.service,
            networks: task.addresses.keys().copied().collect(),
            is_local: task.node == Some(self.me),
            live_revision: task.desired.is_live().then_some(task.revision),
        });
        let old = self.tasks.remove(&id);
        self.dirty_tasks
            .extend(old.iter().chain(&new).map(|task| (task.service, id)));
        if old != new {
            new.iter().for_each(|task| self.count(task, true));
            old.iter().for_each(|task| self.count(task, false));
        }
        self.tasks.extend(new.map(|task| (id, task)));
    }

    fn count(&mut self, task: &AddressedTask, is_added: bool) {
        for network in &task.networks {
            self.network_users
                .update((*network, task.service), is_added);
            self.networks_dirty |= task.is_local && self.local_networks.update(*network, is_added);
        }
        if task.live_revision.is_some_and(|revision| {
            self.live_revisions
                .update((task.service, revision), is_added)
        }) {
            self.dirty_names.insert(task.service);
        }
    }

    /// Recomputes the outdated entries. `unreachable` are the nodes that do not respond to probes.
    pub fn update(
        &mut self,
        cluster: &ClusterState,
        unreachable: &BTreeSet<NodeId>,
    ) -> NetworkUpdate {
        let peers_dirty = self.networks_dirty || !self.dirty_nodes.is_empty();
        if std::mem::take(&mut self.networks_dirty) {
            self.update_networks(cluster);
        }
        let mut ingress_changed = Vec::new();
        let mut dirty_nodes = Vec::from_iter(std::mem::take(&mut self.dirty_nodes));
        if !dirty_nodes.is_empty() {
            dirty_nodes.extend(std::mem::take(&mut self.shadowed));
        }
        let mut dirty_nodes = VecDeque::from(dirty_nodes);
        while let Some(node) = dirty_nodes.pop_front() {
            let is_member = !cluster.members.is_removed(node);
            let (blocks, attachments) = (
                cluster.store.node_blocks(node),
                cluster.store.attachments(node),
            );
            let confined = attachments
                .filter(|_| cluster.is_worker(node))
                .map(|all| within_blocks(all, blocks));
            let attachments = confined.as_ref().or(attachments);
            self.builder.update_node(
                node,
                blocks.filter(|_| is_member),
                attachments.filter(|_| is_member),
            );
            let mut peer = self
                .peer(node, cluster)
                .filter(|_| is_member && node != self.me);
            // A worker must not take over the tunnel of another node.
            let rivals = peer
                .as_ref()
                .map(|peer| self.rivals(node, peer, cluster))
                .unwrap_or_default();
            if !cluster.is_worker(node) {
                dirty_nodes.extend(
                    rivals
                        .into_iter()
                        .filter(|rival| *rival != self.me && cluster.is_worker(*rival)),
                );
            } else if !rivals.is_empty() {
                self.shadowed.insert(node);
                peer = None;
            }
            self.builder.set_peer(node, peer);
            let changed = match self.is_on_ingress(node, &cluster.store)
                && (node == self.me || !unreachable.contains(&node))
            {
                true => self.ingress_nodes.insert(node),
                false => self.ingress_nodes.remove(&node),
            };
            ingress_changed.extend(changed.then_some(node));
        }
        for service in std::mem::take(&mut self.dirty_services) {
            let tasks = cluster
                .store
                .tasks_of(service)
                .filter(|task| self.tasks.contains_key(&task.id));
            self.dirty_tasks
                .extend(tasks.map(|task| (service, task.id)));
            self.dirty_names.insert(service);
        }
        for (service, id) in std::mem::take(&mut self.dirty_tasks) {
            let task = cluster
                .store
                .task(id)
                .filter(|task| task.service == service && self.tasks.contains_key(&id));
            let input = task.and_then(|task| self.task_input(task, cluster, unreachable));
            self.builder.update_task(service, id, input.as_ref());
        }
        for service in std::mem::take(&mut self.dirty_names) {
            self.update_names(service, cluster);
        }
        let direct_peers = peers_dirty.then(|| self.direct_peers(cluster));
        NetworkUpdate {
            changes: self.builder.take_changes(),
            ingress_changed,
            direct_peers,
        }
    }

    fn direct_peers(&self, cluster: &ClusterState) -> BTreeSet<Ipv4Addr> {
        if !cluster.store.network_settings().direct_ports {
            return BTreeSet::new();
        }
        // A blocked port belongs to another program, which must not receive the service's traffic.
        let owns_ports = |node: &NodeId| {
            cluster
                .store
                .description(*node)
                .is_some_and(|d| d.blocked_ports.is_empty())
        };
        let peers = self
            .ingress_nodes
            .iter()
            .copied()
            .filter(|node| *node != self.me)
            .filter(owns_ports);
        let address = |node| match cluster.members.address(node)? {
            SocketAddr::V4(addr) => Some(*addr.ip()),
            SocketAddr::V6(_) => None,
        };
        peers.filter_map(address).collect()
    }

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

    fn update_networks(&mut self, cluster: &ClusterState) {
        let store = &cluster.store;
        // A joining node must not assume the default transport before it has the settings.
        let has_settings = store.get(&Key::Cluster).is_some();
        let transport = if store.network_settings().encrypted {
            Transport::WireGuard
        } else {
            Transport::Vxlan
        };
        self.builder
            .set_transport(has_settings.then_some(transport));

        let attached = store
            .attachments(self.me)
            .into_iter()
            .flat_map(|attachments| &attachments.networks);
        let used: BTreeSet<ObjectId> = self
            .local_networks
            .values()
            .chain(attached)
            .copied()
            .collect();
        let mut subnets: Vec<&Subnet> = used
            .iter()
            .filter(|id| **id != self.ingress)
            .filter_map(|id| store.subnet(*id))
            .collect();
        // Until the leader repairs overlapping subnets, only the older network is connected.
        subnets.sort_by_key(|subnet| (subnet.network_created, subnet.network));
        let mut networks: BTreeMap<ObjectId, Subnet> = BTreeMap::new();
        for subnet in subnets {
            if !networks
                .values()
                .any(|other| overlaps(other.prefix, subnet.prefix))
            {
                networks.insert(subnet.network, subnet.clone());
            }
        }
        let is_free = |prefix| {
            !networks
                .values()
                .any(|subnet| overlaps(subnet.prefix, prefix))
        };
        let ingress = cluster
            .ingress_of(self.me)
            .filter(|ingress| is_free(ingress.subnet));

        let changed = self.builder.set_networks(ingress, &networks);
        if !changed.is_empty() {
            for network in changed {
                let users = self
                    .network_users
                    .counts_from((network, ServiceId::from_u128(0)))
                    .map(|(user, _)| *user);
                self.dirty_services.extend(
                    users
                        .take_while(|user| user.0 == network)
                        .map(|(_, service)| service),
                );
            }
            self.dirty_nodes.extend(store.nodes());
        }
    }

    fn peer(&self, node: NodeId, cluster: &ClusterState) -> Option<Peer> {
        let description = cluster.store.description(node)?;
        Some(Peer {
            endpoint: cluster.members.address(node).unwrap_or(description.addr),
            public_key: description.network.available()?.public_key,
            router: self
                .table()
                .ingress
                .and(cluster.ingress_of(node))
                .map(|ingress| ingress.router),
            is_down: !cluster.members.is_present(node),
        })
    }

    /// Returns the other nodes that are not down and already use the key or the address of `peer`.
    fn rivals(&self, node: NodeId, peer: &Peer, cluster: &ClusterState) -> Vec<NodeId> {
        if !cluster.has_workers() || peer.is_down {
            return Vec::new();
        }
        let canonical = |addr: SocketAddr| (addr.ip().to_canonical(), addr.port());
        let clashes = |other: &Peer| {
            !other.is_down
                && (other.public_key == peer.public_key
                    || canonical(other.endpoint) == canonical(peer.endpoint))
        };
        let own = self.peer(self.me, cluster);
        let peers = self
            .table()
            .peers
            .iter()
            .chain(own.as_ref().map(|own| (&self.me, own)));
        peers
            .filter(|(id, other)| **id != node && clashes(other))
            .map(|(id, _)| *id)
            .collect()
    }

    fn update_names(&mut self, id: ServiceId, cluster: &ClusterState) {
        let store = &cluster.store;
        // The names of an old revision resolve until its last task has been replaced.
        let mut names: BTreeMap<ObjectId, Vec<&str>> = BTreeMap::new();
        if let Some(service) = store.service(id) {
            let oldest = RevisionId {
                hlc: Hlc(0),
                author: NodeId::from_u128(0),
            };
            let live = self
                .live_revisions
                .counts_from((id, oldest))
                .map(|(entry, _)| *entry);
            let live = live
                .take_while(|entry| entry.0 == id)
                .map(|(_, revision)| revision);
            let revisions: BTreeSet<RevisionId> =
                live.chain([store.effective_revision(service)]).collect();
            let specs = revisions
                .into_iter()
                .filter_map(|revision| cluster.specs.get(revision));
            for reference in specs.flat_map(|spec| &spec.task.container.networks) {
                let network = Resolver::new(cluster.id, store).network_id(reference);
                let names = names.entry(network).or_insert_with(|| vec![&service.name]);
                names.extend(reference.aliases.iter().map(String::as_str));
            }
        }
        for network in self.named_networks.remove(&id).unwrap_or_default() {
            self.network_users.update((network, id), false);
        }
        for network in names.keys() {
            self.network_users.update((*network, id), true);
            self.named_networks.entry(id).or_default().push(*network);
        }
        let virtual_ips = store.virtual_ips(id).map(|record| &record.addresses);
        self.builder
            .update_service(id, &ServiceInput { names, virtual_ips });
    }

    fn task_input<'a>(
        &self,
        task: &'a Task,
        cluster: &ClusterState,
        unreachable: &BTreeSet<NodeId>,
    ) -> Option<TaskInput<'a>> {
        let (node, spec, status) = (
            task.node?,
            cluster.specs.get(task.revision),
            cluster.store.status_of(task),
        );
        let liveness = liveness_of(node, &cluster.members, unreachable);
        let is_routable = peer_routing::is_routable(task, status, liveness);
        let awaits_ports =
            !is_routable && peer_routing::open_ports(task, status, liveness).is_some();
        let (name, dns) = (
            String::new(),
            DnsClient {
                networks: Vec::new(),
                forwards: false,
            },
        );
        let canary = self
            .canaries
            .get(&task.service)
            .filter(|(canary, _)| canary.has_slot(task.slot));
        let canary_percent = canary.map(|(_, percent)| *percent);
        let mut input = TaskInput {
            task,
            node,
            name,
            hostname: None,
            is_routable,
            awaits_ports,
            canary_percent,
            liveness,
            dns,
        };
        // Names are needed only on the networks that this node uses.
        if !task
            .addresses
            .keys()
            .any(|network| self.table().networks.contains_key(network))
        {
            return Some(input);
        }
        input.name = task.name(
            cluster
                .specs
                .service_name(task.service, task.revision, &cluster.store)
                .unwrap_or_default(),
        );
        let short_id = || {
            Some(
                status?
                    .container_id
                    .as_deref()?
                    .get(..SHORT_ID_LEN)?
                    .to_owned(),
            )
        };
        input.hostname = spec
            .and_then(|spec| hostname(task, node, spec, &cluster.store))
            .or_else(short_id);
        if let Some(spec) = spec.filter(|_| node == self.me) {
            let resolver = Resolver::new(cluster.id, &cluster.store);
            let networks = resolver.overlay_ids(spec);
            let is_external = |id: &ObjectId| {
                self.table()
                    .networks
                    .get(id)
                    .is_some_and(|subnet| !subnet.internal)
            };
            let mut node_local = spec
                .task
                .container
                .networks
                .iter()
                .filter_map(|n| resolver.node_local_network(n));
            let reaches_outside = networks.iter().any(is_external)
                || node_local.any(|network| {
                    !NetworkSpec::parse(&network.spec_json).is_ok_and(|spec| spec.internal)
                });
            let forwards = spec.task.container.dns.servers.is_empty() && reaches_outside;
            input.dns = DnsClient { networks, forwards };
        }
        Some(input)
    }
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

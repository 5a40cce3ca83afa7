//! Incremental maintenance of the route table, which the routing mesh applies, and of the network
//! table, which the router applies. Only the tasks and services whose inputs have changed are
//! recomputed.
//!
//! Both tables share one version counter, so a deregistration waits for one version.

mod deregister;
mod network;

pub use deregister::{Deregistrations, MAX_PENDING_CONFIRMATIONS};

use crate::cluster::{ClusterState, Members, StoreExt};
use crate::io::Effect;
use crate::outbox::Outbox;
use network::{NetworkRoutes, NetworkUpdate};
use peer_executor::Worker;
use peer_model::canary::Canary;
use peer_model::ids::{ClusterId, NodeId, ObjectId, ServiceId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::network::NetworkSupport;
use peer_model::node::Liveness;
use peer_model::record::Key;
use peer_model::service::Service;
use peer_model::spec::{PortOptions, Protocol, PublishedPort};
use peer_model::task::Task;
use peer_network::table::Target;
use peer_network::{Change, NetworkTable};
use peer_routing::{CanaryTraffic, Endpoint, Port, PortConflicts, Router, ServicePorts, Subnets};
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// How far a data plane is in applying its table.
#[derive(Default)]
struct Progress {
    /// The version of the latest update that was sent to it.
    sent: u64,
    applied: u64,
}

/// The current tables, their inputs, and the data planes' progress in applying them.
pub struct Routes {
    /// The version of the latest published table.
    version: u64,
    mesh_progress: Progress,
    network_progress: Progress,
    /// `None` if this node does not take part in the cluster network.
    network: Option<NetworkRoutes>,
    router: Router,
    service_of: BTreeMap<TaskId, ServiceId>,
    /// The services whose routes are those of an automatic rollback's target.
    rolled_back: BTreeSet<ServiceId>,
    /// The services whose ports and tasks must be recomputed.
    dirty_services: BTreeSet<ServiceId>,
    dirty_tasks: BTreeSet<(ServiceId, TaskId)>,
    /// The local tasks whose container has a new address, or no longer has one.
    changed_addresses: BTreeSet<TaskId>,
    /// True if the set of members or their liveness may have changed.
    members_dirty: bool,
    /// The port conflicts that have already been logged.
    port_conflicts: PortConflicts,
    /// See [`peer_routing::MeshEvent::DirectPortsBlocked`].
    blocked_direct_ports: BTreeMap<NodeId, BTreeSet<u16>>,
    /// The nodes that do not respond to the router's probes.
    pub unreachable: BTreeSet<NodeId>,
    /// Why the router cannot apply its table.
    pub network_failure: Option<String>,
}

impl Routes {
    /// Creates an empty table for the given local node.
    pub fn new(cluster: ClusterId, me: NodeId, support: &NetworkSupport) -> Self {
        Self {
            version: 0,
            mesh_progress: Progress::default(),
            network_progress: Progress::default(),
            network: support
                .available()
                .map(|_| NetworkRoutes::new(me, ObjectId::ingress(cluster))),
            router: Router::new(me),
            service_of: BTreeMap::new(),
            rolled_back: BTreeSet::new(),
            dirty_services: BTreeSet::new(),
            dirty_tasks: BTreeSet::new(),
            changed_addresses: BTreeSet::new(),
            members_dirty: true,
            port_conflicts: BTreeMap::new(),
            blocked_direct_ports: BTreeMap::new(),
            unreachable: BTreeSet::new(),
            network_failure: None,
        }
    }

    /// Marks the entries that depend on a record for recomputation.
    pub fn record_changed(&mut self, key: &Key, store: &Store) {
        if let Some(network) = &mut self.network {
            network.record_changed(key, store);
        }
        match *key {
            Key::Task(id) | Key::TaskStatus(id) => self.mark_task(id, store),
            // The revision contains the options for the service's ports.
            Key::Service(id) | Key::Revision(id, _) => _ = self.dirty_services.insert(id),
            Key::Rollout(id) if self.rolled_back.contains(&id) || is_rolled_back(id, store) => {
                self.dirty_services.insert(id);
            }
            Key::Rollout(id) | Key::CanaryCommand(id)
                if self.router.has_canary(id) || canary_traffic(id, store).is_some() =>
            {
                self.dirty_services.insert(id);
            }
            _ => {}
        }
    }

    fn mark_task(&mut self, id: TaskId, store: &Store) {
        let service = store.task(id).map(|task| task.service);
        let old_service = match service {
            Some(service) => self.service_of.insert(id, service),
            None => self.service_of.remove(&id),
        };
        // A service's first port marks the whole service.
        let routed = old_service
            .into_iter()
            .chain(service)
            .filter(|service| self.router.has_ports(*service));
        self.dirty_tasks.extend(routed.map(|service| (service, id)));
    }

    /// Returns the network table, if this node takes part in the cluster network.
    pub fn network_table(&self) -> Option<&NetworkTable> {
        self.network.as_ref().map(NetworkRoutes::table)
    }

    /// Replaces the nodes that do not respond to the router's probes, and logs the changes.
    pub fn set_unreachable(
        &mut self,
        nodes: BTreeSet<NodeId>,
        cluster: &ClusterState,
        outbox: &mut Outbox,
    ) {
        let old = std::mem::replace(&mut self.unreachable, nodes);
        for node in &old ^ &self.unreachable {
            self.node_changed(node, &cluster.store);
            if cluster.members.liveness(node) == Liveness::Alive {
                let name = cluster.store.hostname(node);
                let port = cluster.members.address(node).map_or(0, |addr| addr.port());
                outbox.warn(match old.contains(&node) {
                    true => format!("node {name} is reachable on the cluster network again"),
                    false => format!(
                        "node {name} is unreachable on the cluster network (UDP port {port}), so its tasks receive no traffic from this node unless a service has no others: run `peer network check`"
                    ),
                });
            }
        }
    }

    /// Replaces the ports on which other nodes do not accept direct connections, and logs the new
    /// entries.
    pub fn set_blocked_direct_ports(
        &mut self,
        blocked: BTreeMap<NodeId, BTreeSet<u16>>,
        cluster: &ClusterState,
        outbox: &mut Outbox,
    ) {
        let old = self.direct_port_warnings(cluster);
        self.blocked_direct_ports = blocked;
        let new = self
            .direct_port_warnings(cluster)
            .into_iter()
            .filter(|warning| !old.contains(warning));
        new.for_each(|warning| outbox.warn(warning));
    }

    /// Returns a warning for each live node that does not accept direct connections.
    pub fn direct_port_warnings(&self, cluster: &ClusterState) -> Vec<String> {
        let warning = |(node, ports): (&NodeId, &BTreeSet<u16>)| {
            let ports: Vec<String> = ports.iter().map(|port| format!("{port}/tcp")).collect();
            format!(
                "node {} does not accept direct connections to {}, so this node reaches its replicas through the cluster network: allow the published ports between the nodes, or run `peer network settings --direct-ports off`",
                cluster.store.hostname(*node),
                ports.join(", ")
            )
        };
        let is_alive = |node: NodeId| cluster.members.liveness(node) == Liveness::Alive;
        self.blocked_direct_ports
            .iter()
            .filter(|(node, _)| is_alive(**node))
            .map(warning)
            .collect()
    }

    /// Records the start or the end of a failure of the router, and logs it.
    pub fn set_network_failure(&mut self, failure: Option<String>, outbox: &mut Outbox) {
        if failure != self.network_failure {
            outbox.warn(match &failure {
                Some(reason) => format!("cannot update the cluster network on this node: {reason}"),
                None => "the cluster network on this node is up to date again".to_owned(),
            });
            self.network_failure = failure;
        }
    }

    /// Returns a local task's addresses on the networks that the router serves.
    pub fn network_addresses(&self, task: TaskId, store: &Store) -> Vec<Ipv4Addr> {
        let (Some(table), Some(task)) = (self.network_table(), store.task(task)) else {
            return Vec::new();
        };
        task.addresses
            .iter()
            .filter(|(network, _)| table.networks.contains_key(network))
            .map(|(_, ip)| *ip)
            .collect()
    }

    /// Returns the current table.
    #[cfg(test)]
    pub fn router_table(&self) -> &std::sync::Arc<peer_routing::RouteTable> {
        self.router.table()
    }

    /// Marks a node and its tasks for recomputation, after its address or reachability has changed.
    pub fn node_changed(&mut self, node: NodeId, store: &Store) {
        self.record_changed(&Key::NodeDescription(node), store);
        store
            .tasks_on(node)
            .for_each(|task| self.record_changed(&Key::Task(task.id), store));
    }

    /// Marks the member list for recomputation.
    pub fn mark_members_dirty(&mut self) {
        self.members_dirty = true;
    }

    /// Returns the version of the latest published table.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the latest version up to which both data planes have applied their tables.
    pub fn applied(&self) -> u64 {
        let up_to = |plane: &Progress| {
            if plane.applied >= plane.sent {
                self.version
            } else {
                plane.applied
            }
        };
        if is_injected(Bug::ConfirmsBeforeNetworkApplied) {
            return up_to(&self.mesh_progress);
        }
        up_to(&self.mesh_progress).min(up_to(&self.network_progress))
    }

    /// Returns the version of the latest route table that the routing mesh has applied.
    pub fn mesh_applied(&self) -> u64 {
        self.mesh_progress.applied
    }

    /// Records that the routing mesh has applied a route table.
    pub fn mark_mesh_applied(&mut self, version: u64) {
        self.mesh_progress.applied = self.mesh_progress.applied.max(version);
    }

    /// Records that the router has applied an update of the network table.
    pub fn mark_network_applied(&mut self, version: u64) {
        self.network_progress.applied = self.network_progress.applied.max(version);
    }

    /// Recomputes the outdated entries and publishes the tables that changed. Returns true if it
    /// published any.
    pub fn publish(
        &mut self,
        cluster: &ClusterState,
        worker: &Worker,
        outbox: &mut Outbox,
    ) -> bool {
        let before = self.version;
        if self.publish_network_table(cluster, outbox)
            | self.update_route_table(cluster, worker, outbox)
        {
            self.version += 1;
            self.mesh_progress.sent = self.version;
            outbox.push_now(Effect::Publish {
                version: self.version,
                table: self.router.table().clone(),
            });
        }
        self.version != before
    }

    /// Returns true if the new network table has also changed the route table.
    fn publish_network_table(&mut self, cluster: &ClusterState, outbox: &mut Outbox) -> bool {
        let Some(network) = &mut self.network else {
            return false;
        };
        let old_ingress = network.table().ingress;
        let NetworkUpdate {
            changes,
            ingress_changed,
            direct_peers,
        } = network.update(cluster, &self.unreachable);
        let mut routes_changed =
            direct_peers.is_some_and(|peers| self.router.set_direct_peers(peers));
        let table = network.table();
        if table.ingress != old_ingress {
            self.dirty_services
                .extend(cluster.store.services().map(|service| service.id));
        }
        let affected = ingress_changed
            .into_iter()
            .flat_map(|node| cluster.store.tasks_on(node));
        self.dirty_tasks
            .extend(affected.map(|task| (task.service, task.id)));
        if changes
            .iter()
            .any(|change| matches!(change, Change::Ingress(_) | Change::Network(..)))
        {
            let internal = table
                .networks
                .values()
                .filter(|subnet| subnet.internal)
                .map(|subnet| subnet.prefix);
            let subnets = Subnets {
                ingress: table.ingress.map(|ingress| ingress.subnet),
                internal: internal.collect(),
            };
            routes_changed |= self.router.set_subnets(subnets);
        }
        if !changes.is_empty() {
            self.version += 1;
            self.network_progress.sent = self.version;
            outbox.push_now(Effect::UpdateNetwork {
                version: self.version,
                changes,
            });
        }
        routes_changed
    }

    /// Returns true if the route table has changed.
    fn update_route_table(
        &mut self,
        cluster: &ClusterState,
        worker: &Worker,
        outbox: &mut Outbox,
    ) -> bool {
        let mut changed = false;
        let services_changed = !self.dirty_services.is_empty();
        for id in std::mem::take(&mut self.dirty_services) {
            match is_rolled_back(id, &cluster.store) {
                true => self.rolled_back.insert(id),
                false => self.rolled_back.remove(&id),
            };
            let service = cluster.store.service(id);
            let ports = service
                .map(|s| cluster.specs.effective_ports(s, &cluster.store))
                .unwrap_or_default();
            let service = service.filter(|_| ports.iter().any(peer_routing::is_routed));
            let tasks = service.into_iter().flat_map(|_| cluster.store.tasks_of(id));
            let endpoints: Vec<Endpoint> = tasks
                .filter_map(|task| self.endpoint(task, cluster, worker))
                .collect();
            let published = service.map(|s| ServicePorts {
                created: s.created,
                ports: &ports,
                options: port_options(s, &ports, cluster),
                canary: canary_traffic(id, &cluster.store),
            });
            changed |=
                self.router
                    .update(id, &published.unwrap_or_default(), endpoints.into_iter());
        }
        if services_changed {
            self.log_port_conflicts(&cluster.store, outbox);
        }
        for (service, id) in std::mem::take(&mut self.dirty_tasks) {
            let task = cluster
                .store
                .task(id)
                .filter(|task| task.service == service);
            let endpoint = task.and_then(|task| self.endpoint(task, cluster, worker));
            changed |= self.router.update_task(service, id, endpoint);
        }
        for task in std::mem::take(&mut self.changed_addresses) {
            changed |= self
                .router
                .prune_draining_targets(task, worker.address(task));
        }
        // The data plane needs the down nodes only if a port is published.
        if self.members_dirty && !self.router.table().ports.is_empty() {
            self.members_dirty = false;
            let down = cluster
                .members
                .others()
                .filter(|member| member.liveness == Liveness::Down);
            changed |= self
                .router
                .set_down_nodes(down.map(|member| member.node).collect());
        }
        changed
    }

    fn endpoint(&self, task: &Task, cluster: &ClusterState, worker: &Worker) -> Option<Endpoint> {
        let node = task.node?;
        let liveness = liveness_of(node, &cluster.members, &self.unreachable);
        Some(Endpoint {
            task: task.id,
            node,
            node_addr: cluster.members.address(node)?,
            routable: peer_routing::is_routable(task, cluster.store.status_of(task), liveness),
            open_ports: peer_routing::open_ports(task, cluster.store.status_of(task), liveness),
            liveness,
            local_ip: worker.address(task.id),
            ingress_ip: self
                .network
                .as_ref()
                .and_then(|network| network.ingress_ip(task)),
            is_canary: canary_of(task.service, &cluster.store)
                .is_some_and(|canary| canary.has_slot(task.slot))
                && !is_injected(Bug::RoutesIgnoreCanaryShare),
        })
    }

    /// Logs new port conflicts. They occur when two nodes concurrently assign one port to different
    /// services, and make the later service unreachable on that port.
    fn log_port_conflicts(&mut self, store: &Store, outbox: &mut Outbox) {
        let logged = std::mem::replace(&mut self.port_conflicts, self.router.conflicts().clone());
        for (key, owner) in self
            .port_conflicts
            .iter()
            .filter(|(key, owner)| logged.get(*key) != Some(*owner))
        {
            outbox.warn(port_conflict_message(*key, *owner, store));
        }
    }

    /// Returns the service's ports that route to another service, each with a warning.
    pub fn port_conflicts_of(&self, service: ServiceId, store: &Store) -> BTreeMap<Port, String> {
        let port_conflicts = self
            .router
            .conflicts()
            .iter()
            .filter(|((_, later), _)| *later == service);
        port_conflicts
            .map(|(key, first)| (key.0, port_conflict_message(*key, *first, store)))
            .collect()
    }

    /// Records that the address of a local task's container has changed.
    pub fn address_changed(&mut self, task: TaskId, store: &Store) {
        self.changed_addresses.insert(task);
        self.mark_task(task, store);
    }

    /// Returns true if a port or a virtual IP of this deregistered task has no backend left, so that
    /// clients must wait for the replacement.
    fn is_last_backend(&self, task: TaskId, cluster: &ClusterState) -> bool {
        let store = &cluster.store;
        let service = store
            .task(task)
            .and_then(|task| store.service(task.service));
        let table = self.router.table();
        let was_closed = |p: &PublishedPort| {
            p.protocol == Protocol::Tcp
                && store
                    .status(task)
                    .is_some_and(|s| s.closed_ports.contains(&p.target))
        };
        let is_empty = |p: &PublishedPort| {
            let port = (p.protocol, p.published);
            // A preview port is empty while the canary starts, which must not shorten a drain.
            let is_preview = table.options(port).preview;
            table
                .ports
                .get(&port)
                .is_some_and(|backends| backends.is_empty())
                && !was_closed(p)
                && !is_preview
        };
        let virtual_ips = service.and_then(|service| store.virtual_ips(service.id));
        let virtual_ips = virtual_ips
            .iter()
            .flat_map(|record| record.addresses.values());
        let mut targets =
            virtual_ips.filter_map(|ip| Some(&self.network_table()?.address(*ip)?.target));
        service.is_some_and(|service| {
            cluster
                .specs
                .effective_ports(service, store)
                .iter()
                .any(is_empty)
        }) || targets
            .any(|target| matches!(target, Target::Virtual(backends) if backends.is_empty()))
    }
}

fn port_conflict_message(
    ((protocol, port), later): (Port, ServiceId),
    first: ServiceId,
    store: &Store,
) -> String {
    let name = |id: ServiceId| {
        store
            .service(id)
            .map_or_else(|| id.to_string(), |s| s.name.clone())
    };
    let (protocol, later, first) = (protocol.as_str(), name(later), name(first));
    format!(
        "port {port}/{protocol} routes to service {first}, which published it concurrently on another node: {later} is unreachable on that port; give it another port, or remove {first}"
    )
}

/// Returns the options of the ports that do not use the defaults, from the service's effective spec.
fn port_options(
    service: &Service,
    ports: &[PublishedPort],
    cluster: &ClusterState,
) -> BTreeMap<Port, PortOptions> {
    let Some(spec) = cluster.specs.get(cluster.store.effective_revision(service)) else {
        return BTreeMap::new();
    };
    let options = ports
        .iter()
        .map(|port| ((port.protocol, port.published), spec.port_options(port)));
    options
        .filter(|(_, options)| *options != PortOptions::default())
        .collect()
}

/// Returns true if an automatic rollback has replaced the service's current revision.
fn is_rolled_back(service: ServiceId, store: &Store) -> bool {
    store
        .service(service)
        .is_some_and(|service| store.effective_revision(service) != service.current)
}

fn canary_of(service: ServiceId, store: &Store) -> Option<&Canary> {
    store.rollout(service)?.canary.as_ref()
}

/// Returns the traffic for the service's canary slots, if it has any.
fn canary_traffic(service: ServiceId, store: &Store) -> Option<CanaryTraffic> {
    CanaryTraffic::new(canary_of(service, store)?, store.canary_command(service))
}

/// Returns a node's liveness for routing. A member counts as suspect if only other nodes can reach
/// its agent, or if the tunnel to it is broken, because connections from this node would fail.
fn liveness_of(node: NodeId, members: &Members, unreachable: &BTreeSet<NodeId>) -> Liveness {
    let liveness = members.liveness(node);
    let is_cut_off = node != members.me()
        && (members.detector.is_unresponsive(node) || unreachable.contains(&node));
    if is_cut_off {
        liveness.max(Liveness::Suspect)
    } else {
        liveness
    }
}

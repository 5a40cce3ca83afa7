//! Incremental maintenance of the tables of this node's two data planes:
//!
//! - The *route table* has the HTTP routes, and the backends of each published port and route.
//!   The routing mesh applies it.
//! - The *network table* has the peers, addresses and names on cluster networks. The router
//!   applies it.
//!
//! A change marks the tasks and services that depend on it as *dirty*. [`Routes::publish`]
//! recomputes only those.
//!
//! # Terms
//!
//! - A *frontend* is a published port, or the destination of an HTTP route. A *backend* is a task
//!   that receives a frontend's traffic, on a port of its container: the *target*.
//! - After a route's target has changed, a task keeps a *previous* target until it has opened the
//!   new one.
//! - The *edge* consists of the listeners that serve the HTTP routes.
//! - A *direct* port is a published port that other nodes connect to without the tunnel.
//! - A *restriction* is a change that removes a published port or limits the access to it. Each
//!   node reports when it has applied that change.
//! - To *deregister* a task is to remove it from the tables of all nodes before it stops.
//!
//! # Invariants
//!
//! - After [`Routes::publish`], both tables reflect all records that this node has.
//! - Both tables share one version counter, so a deregistration waits for one version.
//! - [`Routes::applied`] reaches a version only when both data planes have applied every update up
//!   to that version.

mod deregister;
mod host_mode;
mod network;
mod previous_targets;
mod restrictions;

pub use deregister::{Deregistrations, MAX_PENDING_CONFIRMATIONS};
pub use network::{ambiguous_name_problem, hostnames_on_networks};
pub use previous_targets::{moves_between, previous_targets, target_moves};

use crate::cluster::{ClusterState, StoreExt};
use crate::io::Effect;
use crate::outbox::Outbox;
use host_mode::HostModePorts;
use network::{NetworkRoutes, NetworkUpdate};
use peer_executor::Executor;
use peer_model::canary::Canary;
use peer_model::ids::{ClusterId, NodeId, ObjectId, ServiceId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::networks::NetworkSupport;
use peer_model::nodes::{EngineState, Liveness, NodeDescription};
use peer_model::problem::{ConditionKind, NodeProblem};
use peer_model::record::{Key, RevisionId};
use peer_model::services::Service;
use peer_model::spec::{PortAccess, PortOptions, Protocol, PublishedPort, ServiceSpec};
use peer_model::tasks::{Task, TaskStatus};
use peer_network::table::Target;
use peer_network::{Change, NetworkTable};
use peer_routing::{
    CanaryTraffic, Endpoint, Frontend, Port, PortConflicts, PortOwner, RouteTarget, Router,
    ServicePorts, Subnets,
};
use peer_store::Store;
use previous_targets::last_converged_revision;
use restrictions::Restrictions;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// How far a data plane is in applying its table.
#[derive(Default)]
struct Progress {
    /// The version of the latest update that was sent to it.
    sent: u64,
    /// The latest version that it has reported as applied.
    applied: u64,
}

impl Progress {
    /// Returns the version up to which the data plane is current, given the `latest` version.
    fn current_up_to(&self, latest: u64) -> u64 {
        // If it has applied its last update, all later versions concern only the other table.
        if self.applied >= self.sent {
            latest
        } else {
            self.applied
        }
    }
}

/// The current tables, their inputs, and the data planes' progress in applying them.
pub struct Routes {
    /// The version of the latest published table.
    version: u64,
    mesh_progress: Progress,
    network_progress: Progress,
    /// The starting local tasks that wait for the data planes, each with the version that has its
    /// address. That version is `None` until the tables have been published.
    awaited_versions: BTreeMap<TaskId, Option<u64>>,
    /// `None` if this node does not take part in the cluster network.
    network: Option<NetworkRoutes>,
    /// Computes the route table. It is unrelated to the router that applies the network table.
    router: Router,
    host_mode_ports: HostModePorts,
    /// The service of each task. A deleted task's record no longer names it.
    service_of: BTreeMap<TaskId, ServiceId>,
    /// The services that have routes, each with the result of [`last_converged_revision`] from
    /// which its backends were computed.
    converged_revisions: BTreeMap<ServiceId, Option<RevisionId>>,

    /// The restrictions in the route table, and the nodes that have not applied them.
    pub restrictions: Restrictions,

    /// The services whose ports and tasks must be recomputed.
    dirty_services: BTreeSet<ServiceId>,
    dirty_tasks: BTreeSet<(ServiceId, TaskId)>,
    /// The local tasks whose container has a new address, or no longer has one.
    changed_addresses: BTreeSet<TaskId>,
    /// True if the set of members or their liveness may have changed.
    members_dirty: bool,
    /// True if the settings of the edge may have changed.
    edge_dirty: bool,

    /// The port conflicts that have already been logged.
    port_conflicts: PortConflicts,
    /// See [`peer_routing::MeshEvent::DirectPortsBlocked`].
    blocked_direct_ports: BTreeMap<NodeId, BTreeSet<u16>>,
    /// The nodes whose description had a traffic problem when it last changed.
    impaired: BTreeSet<NodeId>,
    /// The nodes for which [`may_lose_containers`] held when their description last changed.
    withdrawn: BTreeSet<NodeId>,
    /// The nodes whose description showed a shutdown when it last changed.
    shutting_down: BTreeSet<NodeId>,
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
            awaited_versions: BTreeMap::new(),
            network: support
                .available()
                .map(|_| NetworkRoutes::new(me, ObjectId::ingress(cluster))),
            router: Router::new(me),
            host_mode_ports: HostModePorts::new(me),
            service_of: BTreeMap::new(),
            converged_revisions: BTreeMap::new(),
            restrictions: Restrictions::default(),
            dirty_services: BTreeSet::new(),
            dirty_tasks: BTreeSet::new(),
            changed_addresses: BTreeSet::new(),
            members_dirty: true,
            edge_dirty: false,
            port_conflicts: BTreeMap::new(),
            blocked_direct_ports: BTreeMap::new(),
            impaired: BTreeSet::new(),
            withdrawn: BTreeSet::new(),
            shutting_down: BTreeSet::new(),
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
            // The revision contains the service's routes and the options for its ports.
            Key::Service(id) | Key::Revision(id, _) => self.mark_service(id),
            // A rollout changes with every replaced task, but matters only for a canary release.
            Key::Rollout(id) | Key::CanaryCommand(id) if self.involves_canary(id, store) => {
                self.mark_service(id)
            }
            Key::Progress(id) if self.has_new_converged_revision(id, store) => {
                self.mark_service(id)
            }
            Key::NodeDescription(node) => {
                self.restrictions.compare_node(node, store);
                self.track_description(node, store);
            }
            Key::EdgeSettings => self.edge_dirty = true,
            _ => {}
        }
    }

    /// Marks a node's tasks for recomputation if its description changes how they are routed.
    fn track_description(&mut self, node: NodeId, store: &Store) {
        let impairment_changed =
            set_member(&mut self.impaired, node, has_traffic_problem(node, store));
        let withdrawal_changed =
            set_member(&mut self.withdrawn, node, may_lose_containers(node, store));
        let description = store.description(node);
        let is_shutting_down = description.is_some_and(|description| description.is_shutting_down);
        let shutdown_changed = set_member(&mut self.shutting_down, node, is_shutting_down);
        if !impairment_changed && !withdrawal_changed && !shutdown_changed {
            return;
        }

        for task in store.tasks_on(node) {
            self.record_changed(&Key::Task(task.id), store);
        }
    }

    /// Returns true if the service's routes have, or should have, a share for canary tasks.
    fn involves_canary(&self, service: ServiceId, store: &Store) -> bool {
        self.router.has_canary(service) || canary_traffic(service, store).is_some()
    }

    /// Returns true if the previous targets of the service's routes come from another revision now.
    fn has_new_converged_revision(&self, service: ServiceId, store: &Store) -> bool {
        self.converged_revisions
            .get(&service)
            .is_some_and(|used| *used != last_converged_revision(service, store))
    }

    fn mark_service(&mut self, service: ServiceId) {
        self.dirty_services.insert(service);
    }

    fn mark_task(&mut self, id: TaskId, store: &Store) {
        self.host_mode_ports.mark_task(id, store);

        let service = store.task(id).map(|task| task.service);
        let old_service = match service {
            Some(service) => self.service_of.insert(id, service),
            None => self.service_of.remove(&id),
        };

        // A service without frontends has no backends. Its first one marks the whole service.
        for service in [old_service, service].into_iter().flatten() {
            if self.router.has_frontends(service) {
                self.dirty_tasks.insert((service, id));
            }
        }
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
        let changed = &old ^ &self.unreachable;
        for node in changed {
            self.node_changed(node, &cluster.store);

            // For a node that has failed, a warning about its network would be misleading.
            if cluster.members.liveness(node) != Liveness::Alive {
                continue;
            }

            let name = cluster.store.hostname(node);
            if old.contains(&node) {
                outbox.inform(format!(
                    "node {name} is reachable on the cluster network again"
                ));
            } else {
                let port = cluster.members.address(node).map_or(0, |addr| addr.port());
                outbox.warn(format!(
                    "node {name} is unreachable on the cluster network (UDP port {port}), so its \
                     tasks receive no traffic from this node unless a service has no others: run \
                     `peer network check`"
                ));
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
        let old = self.direct_port_problems(cluster);
        self.blocked_direct_ports = blocked;

        for problem in self.direct_port_problems(cluster) {
            if !old.contains(&problem) {
                outbox.warn(format!("{}: {}", problem.cause, problem.fix));
            }
        }
    }

    /// Returns a problem for each live node that does not accept direct connections.
    pub fn direct_port_problems(&self, cluster: &ClusterState) -> Vec<NodeProblem> {
        self.blocked_direct_ports
            .iter()
            .filter(|(node, _)| cluster.members.liveness(**node) == Liveness::Alive)
            .map(|(node, ports)| direct_port_problem(&cluster.store.hostname(*node), ports))
            .collect()
    }

    /// Records the start or the end of a failure of the router, and logs it.
    pub fn set_network_failure(&mut self, failure: Option<String>, outbox: &mut Outbox) {
        if failure == self.network_failure {
            return;
        }

        match &failure {
            Some(reason) => outbox.warn(format!(
                "cannot update the cluster network on this node: {reason}"
            )),
            None => outbox.inform("the cluster network on this node is up to date again"),
        }
        self.network_failure = failure;
    }

    /// Returns a local task's addresses on the networks that the router serves.
    pub fn network_addresses(&self, task: TaskId, store: &Store) -> Vec<Ipv4Addr> {
        let Some(table) = self.network_table() else {
            return Vec::new();
        };
        let Some(task) = store.task(task) else {
            return Vec::new();
        };

        task.addresses
            .iter()
            .filter(|(network, _)| table.networks.contains_key(network))
            .map(|(_, ip)| *ip)
            .collect()
    }

    /// Returns the current route table.
    pub fn router_table(&self) -> &std::sync::Arc<peer_routing::RouteTable> {
        self.router.table()
    }

    /// Marks a node and its tasks for recomputation after a change of its address or reachability.
    pub fn node_changed(&mut self, node: NodeId, store: &Store) {
        self.record_changed(&Key::NodeDescription(node), store);
        for task in store.tasks_on(node) {
            self.record_changed(&Key::Task(task.id), store);
        }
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
        let mesh = self.mesh_progress.current_up_to(self.version);
        if is_injected(Bug::ConfirmsBeforeNetworkApplied) {
            return mesh;
        }

        mesh.min(self.network_progress.current_up_to(self.version))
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

    /// Records that a local task waits until the data planes forward to its current address.
    pub fn await_routes(&mut self, task: TaskId) {
        self.awaited_versions.insert(task, None);
    }

    /// Removes and returns the waiting tasks to which the data planes forward now. Call it right
    /// after [`Routes::publish`].
    pub fn take_routed_tasks(&mut self) -> Vec<TaskId> {
        let applied = self.applied();

        let mut routed = Vec::new();
        for (task, version) in std::mem::take(&mut self.awaited_versions) {
            let version = version.unwrap_or(self.version);
            if version <= applied {
                routed.push(task);
            } else {
                self.awaited_versions.insert(task, Some(version));
            }
        }
        routed
    }

    /// Recomputes the outdated entries and publishes the tables that changed. Returns true if it
    /// published any.
    ///
    /// The store must have reported all its changes. Otherwise, a table would combine entries from
    /// before and after one write, and could leave a port without its backends.
    pub fn publish(
        &mut self,
        cluster: &ClusterState,
        executor: &Executor,
        outbox: &mut Outbox,
    ) -> bool {
        debug_assert!(
            !cluster.store.has_outputs(),
            "the routes are published before the store has reported its changes"
        );

        let version_before = self.version;

        // The route table depends on the network table, so that one is updated first.
        let mut routes_changed = self.publish_network_table(cluster, outbox);
        routes_changed |= self.update_route_table(cluster, executor, outbox);
        if routes_changed {
            self.version += 1;
            self.mesh_progress.sent = self.version;
            self.restrictions.record_table(self.version, &cluster.store);
            outbox.push_now(Effect::UpdateRoutes {
                version: self.version,
                table: self.router.table().clone(),
            });
        }

        self.version != version_before
    }

    /// Updates and publishes the network table, and marks the routes that depend on it. Returns
    /// true if that has already changed the route table.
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
        let table = network.table();

        // A route contains its backend's address on the ingress network, if that is reachable.
        if table.ingress != old_ingress {
            self.dirty_services
                .extend(cluster.store.services().map(|service| service.id));
        }
        for node in ingress_changed {
            for task in cluster.store.tasks_on(node) {
                self.dirty_tasks.insert((task.service, task.id));
            }
        }

        let mut routes_changed = false;
        if let Some(peers) = direct_peers {
            routes_changed |= self.router.set_direct_peers(peers);
        }
        let changes_subnets =
            |change: &Change| matches!(change, Change::Ingress(_) | Change::Network(..));
        if changes.iter().any(changes_subnets) {
            routes_changed |= self.router.set_subnets(subnets_of(table));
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

    /// Recomputes the dirty parts of the route table. Returns true if the table has changed.
    fn update_route_table(
        &mut self,
        cluster: &ClusterState,
        executor: &Executor,
        outbox: &mut Outbox,
    ) -> bool {
        let mut changed = false;

        if !self.dirty_services.is_empty() {
            for service in std::mem::take(&mut self.dirty_services) {
                changed |= self.update_service(service, cluster, executor);

                // A new restriction needs a confirmation even if the table's content is the same.
                changed |= self.restrictions.update_service(service, cluster);
            }
            self.log_port_conflicts(&cluster.store, outbox);
        }

        for (service, id) in std::mem::take(&mut self.dirty_tasks) {
            let task = cluster
                .store
                .task(id)
                .filter(|task| task.service == service);
            let endpoint = task.and_then(|task| self.endpoint(task, cluster, executor));
            changed |= self.router.update_task(service, id, endpoint);
        }

        for task in std::mem::take(&mut self.changed_addresses) {
            let address = executor.address(task);
            changed |= self.router.prune_draining_targets(task, address);
        }

        if let Some(ports) = self.host_mode_ports.update(cluster) {
            changed |= self.router.set_host_mode_ports(ports);
        }

        if std::mem::take(&mut self.edge_dirty) {
            changed |= self.router.set_edge_settings(cluster.store.edge_settings());
        }

        // The data plane needs the down nodes only if it forwards anything.
        if self.members_dirty && self.router.table().frontends().next().is_some() {
            self.members_dirty = false;
            let down = cluster
                .members
                .others()
                .filter(|member| member.liveness == Liveness::Down)
                .map(|member| member.node);
            changed |= self.router.set_down_nodes(down.collect());
        }

        changed
    }

    /// Recomputes the ports, routes and backends of a service. Returns true if the table has
    /// changed.
    fn update_service(
        &mut self,
        id: ServiceId,
        cluster: &ClusterState,
        executor: &Executor,
    ) -> bool {
        let store = &cluster.store;
        self.converged_revisions.remove(&id);

        let Some(service) = store.service(id) else {
            return self.remove_routes(id);
        };
        let ports = &service.ports;
        let routes = cluster.specs.routes(service);
        if routes.is_empty() && !ports.iter().any(peer_routing::is_routed) {
            return self.remove_routes(id);
        }

        // Only the spec shows which ports are private, so no port may open without it.
        let Some(spec) = cluster.specs.get(service.current) else {
            return false;
        };

        if !routes.is_empty() {
            let converged = last_converged_revision(id, store);
            self.converged_revisions.insert(id, converged);
        }

        let endpoints: Vec<Endpoint> = store
            .tasks_of(id)
            .filter_map(|task| self.endpoint(task, cluster, executor))
            .collect();
        let published = ServicePorts {
            name: &service.name,
            created: service.created,
            ports,
            options: port_options(service, ports, cluster),
            routes,
            access: port_access(spec, ports),
            canary: canary_traffic(id, store),
            handover: PortOwner::from_labels(&spec.labels),
        };
        self.router.update(id, &published, endpoints.into_iter())
    }

    /// Removes all routes of a service. Returns true if the table has changed.
    fn remove_routes(&mut self, service: ServiceId) -> bool {
        self.router
            .update(service, &ServicePorts::default(), std::iter::empty())
    }

    /// Returns a task as a possible backend, or `None` if it has no node with a known address.
    fn endpoint(
        &self,
        task: &Task,
        cluster: &ClusterState,
        executor: &Executor,
    ) -> Option<Endpoint> {
        let node = task.node?;
        let node_addr = cluster.members.address(node)?;
        let status = status_for_routing(task, &cluster.store);
        let liveness = liveness_of(node, cluster, &self.unreachable);
        let liveness = task_liveness(liveness, task, &cluster.store);
        let canary = canary_of(task.service, &cluster.store);
        let is_in_canary_slot = canary.is_some_and(|canary| canary.has_slot(task.slot));

        Some(Endpoint {
            task: task.id,
            node,
            node_addr,
            routable: peer_routing::is_routable(task, status, liveness),
            open_ports: peer_routing::open_ports(task, status, liveness),
            previous_targets: previous_targets(task, &cluster.store, &cluster.specs),
            liveness: routing_rank(liveness, status, cluster.store.description(node)),
            local_ip: executor.address(task.id),
            ingress_ip: self
                .network
                .as_ref()
                .and_then(|network| network.ingress_ip(task)),
            is_canary: is_in_canary_slot && !is_injected(Bug::RoutesIgnoreCanaryShare),
        })
    }

    /// Logs new port conflicts. A rollback of format version 1 can restore a port that another
    /// service has taken meanwhile. The later service is then unreachable on that port.
    fn log_port_conflicts(&mut self, store: &Store, outbox: &mut Outbox) {
        let conflicts = self.router.conflicts();
        for (&(port, later), &first) in conflicts {
            let is_logged = self.port_conflicts.get(&(port, later)) == Some(&first);
            if !is_logged {
                outbox.warn(port_conflict_message(port, first, later, store));
            }
        }

        self.port_conflicts = conflicts.clone();
    }

    /// Returns the service's ports that route to another service, each with a warning.
    pub fn port_conflicts_of(&self, service: ServiceId, store: &Store) -> BTreeMap<Port, String> {
        let mut warnings = BTreeMap::new();
        for (&(port, later), &first) in self.router.conflicts() {
            if later == service {
                warnings.insert(port, port_conflict_message(port, first, later, store));
            }
        }
        warnings
    }

    /// Records that the address of a local task's container has changed. Only a running container
    /// has one.
    pub fn address_changed(&mut self, task: TaskId, has_address: bool, store: &Store) {
        if let Some(network) = &mut self.network {
            network.set_running(task, has_address, store);
        }

        if !has_address {
            self.awaited_versions.remove(&task);
        }

        self.changed_addresses.insert(task);
        self.mark_task(task, store);
    }

    /// Returns true if a port, a route or a virtual IP of this deregistered task has no backend
    /// left, so that clients must wait for the replacement.
    fn is_last_backend(&self, id: TaskId, cluster: &ClusterState) -> bool {
        let store = &cluster.store;
        let Some(task) = store.task(id) else {
            return false;
        };
        let Some(service) = store.service(task.service) else {
            return false;
        };

        let has_emptied_port = |port: &PublishedPort| {
            let frontend = Frontend::Port((port.protocol, port.published));
            self.has_emptied(frontend, port.target, id, store)
        };
        if service.ports.iter().any(has_emptied_port) {
            return true;
        }

        let previous = previous_targets(task, store, &cluster.specs);
        for route in cluster.specs.routes(service) {
            let Some(to) = RouteTarget::of(service.id, route) else {
                continue;
            };

            let target = previous.get(&to.target).copied().unwrap_or(to.target);
            if self.has_emptied(Frontend::Route(to), target, id, store) {
                return true;
            }
        }

        let Some(virtual_ips) = store.virtual_ips(service.id) else {
            return false;
        };
        virtual_ips
            .addresses
            .values()
            .any(|ip| self.lacks_backends(*ip))
    }

    /// Returns true if the deregistration of `task` has left `frontend` without a backend. `target`
    /// is the container's port behind it.
    fn has_emptied(&self, frontend: Frontend, target: u16, task: TaskId, store: &Store) -> bool {
        let table = self.router.table();

        // A preview port is empty while the canary starts, which must not shorten a drain.
        if table.options(frontend).preview {
            return false;
        }

        // The task did not listen on the port, so it was no backend before either.
        let status = store.status(task);
        let was_closed = status.is_some_and(|status| status.closed_ports.contains(&target));
        if frontend.protocol() == Protocol::Tcp && was_closed {
            return false;
        }

        table
            .backends(frontend)
            .is_some_and(|backends| backends.is_empty())
    }

    /// Returns true if `ip` is a virtual IP in the network table that has no ready backend.
    fn lacks_backends(&self, ip: Ipv4Addr) -> bool {
        let Some(table) = self.network_table() else {
            return false;
        };
        if table.waiting.contains_key(&ip) {
            return true;
        }

        let target = table.address(ip).map(|address| &address.target);
        matches!(target, Some(Target::Virtual(backends)) if backends.is_empty())
    }
}

/// Returns the subnets of the network table that the routing mesh needs.
fn subnets_of(table: &NetworkTable) -> Subnets {
    let internal = table.networks.values().filter(|subnet| subnet.internal);
    Subnets {
        ingress: table.ingress.map(|ingress| ingress.subnet),
        internal: internal.map(|subnet| subnet.prefix).collect(),
    }
}

fn direct_port_problem(hostname: &str, ports: &BTreeSet<u16>) -> NodeProblem {
    let ports: Vec<String> = ports.iter().map(|port| format!("{port}/tcp")).collect();
    let ports = ports.join(", ");
    NodeProblem::warning(
        ConditionKind::DirectPortBlocked,
        format!(
            "node {hostname} does not accept direct connections to {ports}, so its replicas are \
             reached through the cluster network"
        ),
        "allow the published ports between the nodes, or run `peer network settings \
         --direct-ports off`",
    )
}

/// Returns the warning that a port routes to the service `first`, and not to `later`.
fn port_conflict_message(
    (protocol, port): Port,
    first: ServiceId,
    later: ServiceId,
    store: &Store,
) -> String {
    let name = |id: ServiceId| match store.service(id) {
        Some(service) => service.name.clone(),
        None => id.to_string(),
    };
    let protocol = protocol.as_str();
    let first = name(first);
    let later = name(later);

    format!(
        "port {port}/{protocol} routes to service {first}, which publishes it too: {later} is \
         unreachable on that port; give it another port, or remove {first}"
    )
}

/// Returns the options of the ports that do not use the defaults, from the current spec.
fn port_options(
    service: &Service,
    ports: &[PublishedPort],
    cluster: &ClusterState,
) -> BTreeMap<Port, PortOptions> {
    let Some(spec) = cluster.specs.get(service.current) else {
        return BTreeMap::new();
    };

    ports
        .iter()
        .map(|port| ((port.protocol, port.published), spec.port_options(port)))
        .filter(|(_, options)| *options != PortOptions::default())
        .collect()
}

/// Returns the access rules of those of `ports` that are private.
fn port_access(spec: &ServiceSpec, ports: &[PublishedPort]) -> BTreeMap<Port, PortAccess> {
    ports
        .iter()
        .filter(|port| peer_routing::is_routed(port))
        .map(|port| ((port.protocol, port.published), spec.port_access(port)))
        .filter(|(_, access)| access.is_private())
        .collect()
}

/// Returns the service's latest canary release, if its rollout has one.
fn canary_of(service: ServiceId, store: &Store) -> Option<&Canary> {
    store.rollout(service)?.canary.as_ref()
}

/// Returns the status that decides whether a task receives traffic. A task whose process has exited
/// has none. Neither has a *stray* canary task, which a deposed leader created and which the
/// service's rollout does not account for.
fn status_for_routing<'a>(task: &Task, store: &'a Store) -> Option<&'a TaskStatus> {
    if task.is_stray_canary(store.rollout(task.service)) {
        return None;
    }

    store
        .status_of(task)
        .filter(|status| !status.has_lost_process)
}

/// Returns the traffic for the service's canary slots, if it has any.
fn canary_traffic(service: ServiceId, store: &Store) -> Option<CanaryTraffic> {
    CanaryTraffic::new(canary_of(service, store)?, store.canary_command(service))
}

/// Returns true if the node reports that traffic does not reach its containers.
fn has_traffic_problem(node: NodeId, store: &Store) -> bool {
    let description = store.description(node);
    description.is_some_and(|description| description.traffic_problem().is_some())
}

/// Returns a node's liveness for routing. A member counts as suspect if connections from this node
/// would fail: only other nodes can reach its agent, the tunnel to it is broken, or it reports a
/// traffic problem. Its replicas are then used only if a service has no others, so a false alarm
/// never leaves a service without backends.
fn liveness_of(node: NodeId, cluster: &ClusterState, unreachable: &BTreeSet<NodeId>) -> Liveness {
    let members = &cluster.members;
    let liveness = members.liveness(node);
    if node == members.me() {
        return liveness;
    }

    let is_cut_off = members.detector.is_unresponsive(node)
        || unreachable.contains(&node)
        || has_traffic_problem(node, &cluster.store);
    if is_cut_off {
        liveness.max(Liveness::Suspect)
    } else {
        liveness
    }
}

/// Adds `node` to `set`, or removes it. Returns true if the set has changed.
fn set_member(set: &mut BTreeSet<NodeId>, node: NodeId, is_member: bool) -> bool {
    if is_member {
        set.insert(node)
    } else {
        set.remove(&node)
    }
}

/// Returns true if the node's containers may stop at any moment, because its machine shuts down or
/// its engine does not respond.
fn may_lose_containers(node: NodeId, store: &Store) -> bool {
    store.description(node).is_some_and(|description| {
        description.is_shutting_down || matches!(description.engine, EngineState::Unreachable(_))
    })
}

/// Returns the liveness that ranks a routable task among the replicas of its service.
///
/// A paused task serves nothing, and the tasks of a machine that shuts down are certain to stop.
/// They rank last, also behind replicas whose node is suspect or away, as all other nodes are when
/// this agent starts. They stay routable for a service without other replicas, because withdrawing
/// them would only refuse connections that they may still serve.
pub(crate) fn routing_rank(
    liveness: Liveness,
    status: Option<&TaskStatus>,
    node: Option<&NodeDescription>,
) -> Liveness {
    let is_paused = status.is_some_and(|status| status.is_paused);
    let is_shutting_down = node.is_some_and(|node| node.is_shutting_down);

    if is_paused || is_shutting_down {
        Liveness::Down
    } else {
        liveness
    }
}

/// Returns the liveness by which a task is routed, given that of its node. A task that may stop at
/// any moment counts as suspect, so the replicas on nodes that are alive are preferred.
fn task_liveness(node: Liveness, task: &Task, store: &Store) -> Liveness {
    if task.node.is_some_and(|id| may_lose_containers(id, store)) {
        node.max(Liveness::Suspect)
    } else {
        node
    }
}

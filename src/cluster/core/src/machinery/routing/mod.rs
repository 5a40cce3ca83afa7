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
//! - A *direct* port is a published port that other nodes connect to without the tunnel.
//!
//! # Invariants
//!
//! - After [`Routes::publish`], both tables reflect all records that this node has.
//! - Both tables share one version counter, so a deregistration waits for one version.
//! - [`Routes::applied`] reaches a version only when both data planes have applied every update up
//!   to that version.

mod deregister;
mod endpoints;
mod host_mode;
mod last_backend;
mod network;
mod previous_targets;
mod problems;
mod publish;
mod restrictions;

pub use deregister::{Deregistrations, MAX_PENDING_CONFIRMATIONS};
pub use network::{ambiguous_name_problem, hostnames_on_networks};
pub use previous_targets::{moves_between, previous_targets, target_moves};

pub use endpoints::routing_rank;

use endpoints::{has_traffic_problem, liveness_of, may_lose_containers, task_liveness};
use host_mode::HostModePorts;
use network::NetworkRoutes;
use peer_model::canary::Canary;
use peer_model::ids::{ClusterId, NodeId, ObjectId, ServiceId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::networks::NetworkSupport;
use peer_model::record::{Key, RevisionId};
use peer_model::spec::RouteFile;
use peer_network::NetworkTable;
use peer_routing::{CanaryTraffic, FileContent, PortConflicts, Router};
use peer_store::Store;
use previous_targets::last_converged_revision;
pub use restrictions::Restrictions;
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
    /// True if the settings of the edge, or the hosts in maintenance, may have changed.
    edge_dirty: bool,
    /// The next value of [`peer_routing::RouteTable::files`].
    pub new_files: Option<BTreeMap<RouteFile, FileContent>>,

    /// The port conflicts that have already been logged.
    port_conflicts: PortConflicts,
    /// The direct ports of each node that this node cannot connect to. See
    /// [`peer_routing::MeshEvent::DirectPortsBlocked`].
    blocked_direct_ports: BTreeMap<NodeId, BTreeSet<u16>>,
    /// The nodes whose description had a traffic problem when it last changed.
    impaired: BTreeSet<NodeId>,
    /// The nodes for which [`may_lose_containers`] held when their description last changed.
    withdrawn: BTreeSet<NodeId>,
    /// The nodes whose description showed a shutdown when it last changed.
    shutting_down: BTreeSet<NodeId>,
    /// The nodes that do not respond to probes on the cluster network.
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
            new_files: None,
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
            Key::EdgeSettings | Key::Maintenance(_) => self.edge_dirty = true,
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

    /// Returns a local task's addresses on the networks in the network table.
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
            // A task without a version began to wait before the latest `publish`, so the latest
            // table has its address.
            let version = version.unwrap_or(self.version);
            if version <= applied {
                routed.push(task);
            } else {
                self.awaited_versions.insert(task, Some(version));
            }
        }
        routed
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
}

/// Returns the service's latest canary release, if its rollout has one.
fn canary_of(service: ServiceId, store: &Store) -> Option<&Canary> {
    store.rollout(service)?.canary.as_ref()
}

/// Returns the traffic for the service's canary slots, if it has any.
fn canary_traffic(service: ServiceId, store: &Store) -> Option<CanaryTraffic> {
    CanaryTraffic::new(canary_of(service, store)?, store.canary_command(service))
}

/// Adds `node` to `set`, or removes it. Returns true if the set has changed.
fn set_member(set: &mut BTreeSet<NodeId>, node: NodeId, is_member: bool) -> bool {
    if is_member {
        set.insert(node)
    } else {
        set.remove(&node)
    }
}

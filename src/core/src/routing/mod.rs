//! Incremental maintenance of the route table. Only services whose inputs have changed are
//! recomputed.

mod deregister;

pub use deregister::{Deregistrations, MAX_PENDING_CONFIRMATIONS};

use crate::cluster::{Members, SpecCache};
use crate::io::Effect;
use crate::local::{self, LocalTasks, Target};
use crate::outbox::Outbox;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::node::Liveness;
use peer_model::spec::{PortOptions, PublishedPort};
use peer_routing::{Endpoint, Port, PortConflicts, Router, ServicePorts};
use peer_store::Store;
use peer_worker::Worker;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// The current route table, its inputs, and the data plane's progress in applying it.
pub struct Routes {
    /// The version of the latest published table.
    version: u64,
    /// The latest version that the data plane has applied.
    applied: u64,
    me: NodeId,
    router: Router,
    /// The tasks that can appear in the table: all local tasks, and remote tasks that are routable.
    /// Changes to other tasks do not affect the table.
    tasks: BTreeSet<(ServiceId, TaskId)>,
    service_of: BTreeMap<TaskId, ServiceId>,
    dirty: BTreeSet<ServiceId>,
    /// True if the set of members or their liveness may have changed.
    members_dirty: bool,
    /// The last observed addresses of the local containers.
    addresses: BTreeMap<TaskId, IpAddr>,
    /// True if `addresses` has changed since the table was computed.
    addresses_changed: bool,
    /// The port conflicts that have already been logged.
    port_conflicts: PortConflicts,
}

impl Routes {
    /// Creates an empty table for the given local node.
    pub fn new(me: NodeId) -> Self {
        Self {
            version: 0,
            applied: 0,
            me,
            router: Router::new(me),
            tasks: BTreeSet::new(),
            service_of: BTreeMap::new(),
            dirty: BTreeSet::new(),
            members_dirty: true,
            addresses: BTreeMap::new(),
            addresses_changed: false,
            port_conflicts: BTreeMap::new(),
        }
    }

    /// Records that a task's record or status was changed or deleted.
    pub fn task_changed(&mut self, id: TaskId, store: &Store) {
        let task = store.task(id);
        let old_service = match task {
            Some(task) => self.service_of.insert(id, task.service),
            None => self.service_of.remove(&id),
        };
        self.dirty.extend(old_service.filter(|service| self.tasks.remove(&(*service, id))));
        let Some(task) = task else { return };
        if task.node == Some(self.me) || peer_routing::is_routable(task, store.status_of(task), Liveness::Alive) {
            self.tasks.insert((task.service, id));
            self.dirty.insert(task.service);
        }
    }

    fn tasks_of(&self, service: ServiceId) -> Vec<TaskId> {
        let all = (service, TaskId::from_u128(0))..=(service, TaskId::from_u128(u128::MAX));
        self.tasks.range(all).map(|(_, task)| *task).collect()
    }

    /// Marks a service's routes for recomputation.
    pub fn service_changed(&mut self, service: ServiceId) {
        self.dirty.insert(service);
    }

    /// Returns the current table.
    #[cfg(test)]
    pub fn router_table(&self) -> &std::sync::Arc<peer_routing::RouteTable> {
        self.router.table()
    }

    /// Returns the service of a known task.
    pub fn service_of(&self, task: TaskId) -> Option<ServiceId> {
        self.service_of.get(&task).copied()
    }

    /// Marks the member list, and all services with a task on the node, for recomputation.
    pub fn node_changed(&mut self, node: NodeId, store: &Store) {
        self.members_dirty = true;
        self.dirty.extend(store.tasks().filter(|t| t.node == Some(node)).map(|t| t.service));
    }

    /// Marks the member list for recomputation. Must be called periodically, because the failure
    /// detector reports no change when it adds a member that is already down.
    pub fn mark_members_dirty(&mut self) {
        self.members_dirty = true;
    }

    /// Returns the version of the latest published table.
    pub fn version(&self) -> u64 {
        self.version
    }

    /// Returns the latest version that the data plane has applied.
    pub fn applied(&self) -> u64 {
        self.applied
    }

    /// Records that the data plane has applied a table.
    pub fn mark_applied(&mut self, version: u64) {
        self.applied = self.applied.max(version);
    }

    /// Recomputes the outdated routes and publishes the table if it changed. Returns true if a
    /// table was published or a task status was queued. Also allocates the node ports of local
    /// tasks.
    pub fn publish(
        &mut self,
        store: &Store,
        specs: &mut SpecCache,
        members: &Members,
        local: &mut LocalTasks,
        outbox: &mut Outbox,
    ) -> bool {
        // The data plane needs the member list only if a port is published.
        let needs_members = |routes: &Routes| routes.members_dirty && !routes.router.table().ports.is_empty();
        if self.dirty.is_empty() && !needs_members(self) && !self.addresses_changed {
            return false;
        }
        let (mut changed, mut status_queued) = (false, false);
        for service in std::mem::take(&mut self.dirty) {
            let targets = local::targets(store, service);
            let tasks = self.tasks_of(service);
            for task in &tasks {
                if self.addresses.contains_key(task) {
                    targets.iter().for_each(|target| local.node_ports.allocate(*task, *target));
                }
                status_queued |= local.refresh_node_ports(*task, &targets, store);
            }
            let endpoints: Vec<Endpoint> = if targets.is_empty() {
                Vec::new()
            } else {
                tasks.iter().filter_map(|id| endpoint(*id, &targets, store, members, local)).collect()
            };
            let options = port_options(service, store, specs, outbox);
            let published =
                store.service(service).map(|s| ServicePorts { created: s.created, ports: &s.ports, options });
            changed |= self.router.update(service, &published.unwrap_or_default(), endpoints.into_iter());
        }
        self.addresses_changed = false;
        changed |= self.router.prune_draining_targets(&self.addresses);
        self.log_port_conflicts(store, outbox);
        if needs_members(self) {
            self.members_dirty = false;
            changed |= self.router.set_members(members_by_address(members));
        }
        if changed {
            self.version += 1;
            let effect = Effect::Publish { version: self.version, table: self.router.table().clone() };
            outbox.push_now(effect);
        }
        changed || status_queued
    }

    /// Logs new port conflicts. They occur when two nodes concurrently assign one port to different
    /// services, and make the later service unreachable on that port.
    fn log_port_conflicts(&mut self, store: &Store, outbox: &mut Outbox) {
        let port_conflicts = self.router.conflicts();
        if self.port_conflicts == *port_conflicts {
            return;
        }
        let port_conflicts = port_conflicts.clone();
        let logged = std::mem::replace(&mut self.port_conflicts, port_conflicts.clone());
        for (key, owner) in port_conflicts.iter().filter(|(key, owner)| logged.get(*key) != Some(*owner)) {
            outbox.warn(port_conflict_message(*key, *owner, store));
        }
    }

    /// Returns the service's ports that route to another service, each with a warning.
    pub fn port_conflicts_of(&self, service: ServiceId, store: &Store) -> BTreeMap<Port, String> {
        let port_conflicts = self.router.conflicts().iter().filter(|((_, later), _)| *later == service);
        port_conflicts.map(|(key, first)| (key.0, port_conflict_message(*key, *first, store))).collect()
    }

    /// Updates the addresses of the local containers and marks the affected services. A container
    /// with a new address thus gets its node ports before other nodes learn that it is running.
    pub fn refresh_addresses(&mut self, worker: &Worker) {
        let current = worker.addresses();
        if current == self.addresses {
            return;
        }
        let old = std::mem::replace(&mut self.addresses, current);
        let changed = |task: &&TaskId| old.get(*task) != self.addresses.get(*task);
        let changed: Vec<TaskId> = old.keys().chain(self.addresses.keys()).filter(changed).copied().collect();
        self.addresses_changed = true;
        for task in changed {
            self.dirty.extend(self.service_of.get(&task));
        }
    }

    /// Returns true if a port of this deregistered task has no backend left, so that clients must
    /// wait for the replacement.
    fn is_last_backend(&self, task: TaskId, store: &Store) -> bool {
        let service = self.service_of(task).and_then(|service| store.service(service));
        let table = self.router.table();
        let is_empty =
            |p: &PublishedPort| table.ports.get(&(p.protocol, p.published)).is_some_and(|backends| backends.is_empty());
        service.is_some_and(|service| service.ports.iter().any(is_empty))
    }
}

fn port_conflict_message(((protocol, port), later): (Port, ServiceId), first: ServiceId, store: &Store) -> String {
    let name = |id: ServiceId| store.service(id).map_or_else(|| id.to_string(), |s| s.name.clone());
    let (protocol, later, first) = (protocol.as_str(), name(later), name(first));
    format!(
        "port {port}/{protocol} routes to service {first}, which published it concurrently on another node: {later} is unreachable on that port; give it another port, or remove {first}"
    )
}

/// Returns the port options from the service's current spec.
fn port_options(
    service: ServiceId,
    store: &Store,
    specs: &mut SpecCache,
    outbox: &mut Outbox,
) -> BTreeMap<Port, PortOptions> {
    let Some((current, ports)) = store.service(service).map(|s| (s.current, s.ports.clone())) else {
        return BTreeMap::new();
    };
    let Some(spec) = specs.load(service, current, store, outbox).filter(|_| !ports.is_empty()) else {
        return BTreeMap::new();
    };
    ports.iter().map(|port| ((port.protocol, port.published), spec.port_options(port))).collect()
}

/// Returns the address of every other member that has not been removed, and whether it is
/// considered up.
fn members_by_address(members: &Members) -> BTreeMap<IpAddr, bool> {
    let mut by_address = BTreeMap::new();
    for member in members.others() {
        *by_address.entry(member.addr.ip()).or_default() |= member.liveness != Liveness::Down;
    }
    by_address
}

fn endpoint(id: TaskId, targets: &[Target], store: &Store, members: &Members, local: &LocalTasks) -> Option<Endpoint> {
    let task = store.task(id)?;
    let node = task.node?;
    let container = if node == members.me() { local.worker.current_container(id) } else { None };
    let (liveness, status) = (liveness_of(node, members), store.status_of(task));
    Some(Endpoint {
        task: id,
        node,
        node_addr: members.address(node)?,
        routable: peer_routing::is_routable(task, status, liveness),
        liveness,
        local_ip: container.and_then(|c| c.address),
        node_ports: match status {
            _ if node == members.me() => local.node_ports.ports_of(id, targets),
            Some(status) => status.node_ports().to_vec(),
            None => Vec::new(),
        },
    })
}

/// Returns a node's liveness for routing. Unlike [`Members::liveness`], it treats a member as
/// suspect if only other nodes can reach it, because connections from this node would fail.
fn liveness_of(node: NodeId, members: &Members) -> Liveness {
    if node == members.me() {
        return Liveness::Alive;
    }
    let member = members.detector.member(node).filter(|_| !members.is_removed(node));
    let liveness = member.map_or(Liveness::Down, |m| m.liveness);
    if members.detector.is_unresponsive(node) { liveness.max(Liveness::Suspect) } else { liveness }
}

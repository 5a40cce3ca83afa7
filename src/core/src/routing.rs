//! The table that the data plane follows, kept up as records and members change: only what has changed is looked at again.

use super::deliveries::Target;
use super::*;
use peer_model::ids::ServiceId;
use peer_model::spec::{PortOptions, PublishedPort};
use peer_routing::{Contested, Endpoint, Published, Router};
use std::net::IpAddr;

/// The table that the data plane was last given, and how far it has come.
pub(super) struct Routes {
    pub version: u64,
    pub applied: u64,
    me: NodeId,
    router: Router,
    /// Those that a table may lead to: this node's, and of the others what is wanted and runs. News of any other changes no table.
    tasks: BTreeSet<(ServiceId, TaskId)>,
    service_of: BTreeMap<TaskId, ServiceId>,
    dirty: BTreeSet<ServiceId>,
    /// Who the members are, or which of them are down, has changed.
    members_dirty: bool,
    /// This node's containers, as they were last observed.
    addresses: BTreeMap<TaskId, IpAddr>,
    /// One of them has gone, come or moved since the table was made.
    ended: bool,
    /// What operators were last told of.
    contested: Contested,
}

impl Routes {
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
            ended: false,
            contested: BTreeMap::new(),
        }
    }

    /// Its record or its status is another, or is no more.
    pub fn task_changed(&mut self, id: TaskId, store: &Store) {
        let task = store.task(id);
        let was = match task {
            Some(task) => self.service_of.insert(id, task.service),
            None => self.service_of.remove(&id),
        };
        self.dirty.extend(was.filter(|service| self.tasks.remove(&(*service, id))));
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

    pub fn service_changed(&mut self, service: ServiceId) {
        self.dirty.insert(service);
    }

    #[cfg(test)]
    pub fn router_table(&self) -> &Arc<peer_routing::RouteTable> {
        self.router.table()
    }

    pub fn service_of(&self, task: TaskId) -> Option<ServiceId> {
        self.service_of.get(&task).copied()
    }

    /// Something that the services with a task on this node rest on.
    pub fn node_changed(&mut self, node: NodeId, store: &Store) {
        self.members_dirty = true;
        self.dirty.extend(store.tasks().filter(|t| t.node == Some(node)).map(|t| t.service));
    }

    /// Who becomes known as one that is down is no event of membership.
    pub fn look_at_members(&mut self) {
        self.members_dirty = true;
    }
}

impl Core {
    /// Recomputes the table after what it rests on has changed. True if it is another.
    pub(super) fn publish_routes(&mut self) -> bool {
        // Without a port nobody asks who the members are.
        let asks_for_members = |routes: &Routes| routes.members_dirty && !routes.router.table().ports.is_empty();
        if self.routes.dirty.is_empty() && !asks_for_members(&self.routes) && !self.routes.ended {
            return false;
        }
        let (mut changed, mut retold) = (false, false);
        for service in std::mem::take(&mut self.routes.dirty) {
            let targets = self.targets(service);
            let tasks = self.routes.tasks_of(service);
            for task in &tasks {
                if self.routes.addresses.contains_key(task) {
                    targets.iter().for_each(|target| self.deliveries.give(*task, *target));
                }
                retold |= self.retell(*task, &targets);
            }
            let endpoints: Vec<Endpoint> = if targets.is_empty() {
                Vec::new()
            } else {
                tasks.iter().filter_map(|id| self.endpoint(*id, &targets)).collect()
            };
            let options = self.port_options(service);
            let published =
                self.store.service(service).map(|s| Published { created: s.created, ports: &s.ports, options });
            changed |= self.routes.router.update(service, &published.unwrap_or_default(), endpoints.into_iter());
        }
        self.routes.ended = false;
        changed |= self.routes.router.forget_ended(&self.routes.addresses);
        self.tell_contested();
        if asks_for_members(&self.routes) {
            self.routes.members_dirty = false;
            let members = self.members_by_address();
            changed |= self.routes.router.set_members(members);
        }
        if changed {
            self.routes.version += 1;
            let effect = Effect::Publish { version: self.routes.version, table: self.routes.router.table().clone() };
            self.outbox.push_now(effect);
        }
        changed || retold
    }

    /// Two services were given one port on two nodes at the same time: whoever waits for the later one's answers must know.
    fn tell_contested(&mut self) {
        let contested = self.routes.router.contested();
        if self.routes.contested == *contested {
            return;
        }
        let contested = contested.clone();
        let told = std::mem::replace(&mut self.routes.contested, contested.clone());
        for (key, first) in contested.iter().filter(|(key, first)| told.get(*key) != Some(*first)) {
            self.notice(Notice::Warning(self.contest(*key, *first)));
        }
    }

    /// The service's ports that lead to another one, and what to say of each.
    pub(super) fn contests_of(&self, service: ServiceId) -> BTreeMap<peer_routing::Port, String> {
        let contested = self.routes.router.contested().iter().filter(|((_, later), _)| *later == service);
        contested.map(|(key, first)| (key.0, self.contest(*key, *first))).collect()
    }

    fn contest(&self, ((protocol, port), later): (peer_routing::Port, ServiceId), first: ServiceId) -> String {
        let name = |id: ServiceId| self.store.service(id).map_or_else(|| id.to_string(), |s| s.name.clone());
        let (protocol, later, first) = (protocol.as_str(), name(later), name(first));
        format!(
            "port {port}/{protocol} leads to service {first}, which published it on another node at the same time: \
             {later} can't be reached there; give it another port, or remove {first}"
        )
    }

    /// What the service's operators ask for its ports.
    fn port_options(&mut self, service: ServiceId) -> BTreeMap<peer_routing::Port, PortOptions> {
        let Some((current, ports)) = self.store.service(service).map(|s| (s.current, s.ports.clone())) else {
            return BTreeMap::new();
        };
        let Some(spec) = self.spec(service, current).filter(|_| !ports.is_empty()) else { return BTreeMap::new() };
        ports.iter().map(|port| ((port.protocol, port.published), spec.options(port))).collect()
    }

    /// The engine was looked at: a container whose address is another one is reached there from now on, and one that has
    /// just got one is made ready to be delivered to before others hear that it runs.
    pub(super) fn note_addresses(&mut self) {
        let mine = self.worker.addresses();
        if mine == self.routes.addresses {
            return;
        }
        let old = std::mem::replace(&mut self.routes.addresses, mine);
        let changed = |task: &&TaskId| old.get(*task) != self.routes.addresses.get(*task);
        let changed: Vec<TaskId> = old.keys().chain(self.routes.addresses.keys()).filter(changed).copied().collect();
        self.routes.ended = true;
        for task in changed {
            self.routes.dirty.extend(self.routes.service_of.get(&task));
        }
    }

    /// Every other member that was not removed, and whether it is thought to be up.
    fn members_by_address(&self) -> BTreeMap<IpAddr, bool> {
        let mut members = BTreeMap::new();
        for member in self.membership.members().filter(|m| m.node != self.me && !self.removed.contains(&m.node)) {
            *members.entry(member.addr.ip()).or_default() |= member.liveness != Liveness::Down;
        }
        members
    }

    fn endpoint(&self, id: TaskId, targets: &[Target]) -> Option<Endpoint> {
        let task = self.store.task(id)?;
        let node = task.node?;
        let local = if node == self.me { self.worker.observed(id) } else { None };
        let (liveness, status) = (self.liveness_of(node), self.store.status_of(task));
        Some(Endpoint {
            task: id,
            node,
            node_addr: self.address(node)?,
            routable: peer_routing::is_routable(task, status, liveness),
            liveness,
            local_ip: local.and_then(|c| c.address),
            deliveries: match status {
                _ if node == self.me => self.deliveries.of(id, targets),
                Some(status) => status.deliveries().to_vec(),
                None => Vec::new(),
            },
        })
    }

    /// A port of this withdrawn task has no replica now: its clients wait for the next.
    pub(super) fn is_last(&self, task: TaskId) -> bool {
        let service = self.routes.service_of(task).and_then(|service| self.store.service(service));
        let table = self.routes.router.table();
        let is_empty = |p: &PublishedPort| table.ports.get(&(p.protocol, p.published)).is_some_and(|of| of.is_empty());
        service.is_some_and(|service| service.ports.iter().any(is_empty))
    }

    /// As [`Core::liveness`] has it. One that others reach and this node doesn't is as good as suspect here: connections to it fail.
    fn liveness_of(&self, node: NodeId) -> Liveness {
        if node == self.me {
            return Liveness::Alive;
        }
        let member = self.membership.member(node).filter(|_| !self.removed.contains(&node));
        let liveness = member.map_or(Liveness::Down, |m| m.liveness);
        if self.membership.is_mute(node) { liveness.max(Liveness::Suspect) } else { liveness }
    }
}

//! The leader's allocation of subnets, virtual IPs, address blocks and task addresses.
//!
//! The allocator runs after the orchestrator in each plan, and completes its task assignments. A
//! task thus gets its node and its addresses in one write. If a network has no free address, the
//! task stays pending with that reason.
//!
//! The records are the only state: an address is in use while a record refers to it. A deposed
//! leader may have allocated an address that its successor never saw. Each leader therefore starts
//! at a random position, which makes a clash unlikely. The allocator also repairs clashes: a block
//! wins over a virtual IP, a virtual IP over a task, and an older task over a newer one.
//!
//! [`Allocator::allocate`] rebuilds the address pools from all records. [`Allocator::update`] keeps
//! the pools and visits only the changed tasks and services. It declines any change that could
//! affect other records, such as a clash or a freed address on a full network.

mod pool;
mod subnets;
#[cfg(test)]
mod tests;

pub use subnets::{SubnetError, SubnetPlan};

use ipnet::Ipv4Net;
use peer_model::ids::{NodeId, ObjectId, ServiceId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::network::{
    Addresses, Attachments, NetworkSettings, NodeBlocks, NodeNetwork, Subnet, VirtualIps,
};
use peer_model::object::Object;
use peer_model::record::{Key, Value};
use peer_model::task::{DesiredState, Task};
use peer_model::time::WallTime;
use pool::AddressPool;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

/// The records about networks and nodes that the allocator reads.
pub struct AllocatorInput<'a> {
    /// The id of the ingress network.
    pub ingress: ObjectId,
    /// The subnet that the operator chose for the ingress network.
    pub ingress_subnet: Option<Ipv4Net>,
    /// The cluster's settings.
    pub settings: NetworkSettings,
    /// The networks that operators have created.
    pub networks: Vec<&'a Object>,
    /// The existing subnet records, including those of removed networks.
    pub subnets: BTreeMap<ObjectId, &'a Subnet>,
    /// The nodes that have not been removed.
    pub nodes: BTreeMap<NodeId, NodeInput<'a>>,
    /// The existing block records, including those of removed nodes.
    pub blocks: BTreeMap<NodeId, &'a NodeBlocks>,
    /// The existing virtual IP records, including those of removed services.
    pub virtual_ips: BTreeMap<ServiceId, &'a VirtualIps>,
}

/// A node as the allocator needs it.
pub struct NodeInput<'a> {
    /// The node's hostname.
    pub hostname: &'a str,
    /// The address of its agent.
    pub address: IpAddr,
    /// Its parameters, if it takes part in the cluster network.
    pub network: Option<&'a NodeNetwork>,
    /// Its standalone containers.
    pub attachments: Option<&'a Attachments>,
}

/// The addresses that a service needs.
pub struct ServiceNeeds {
    /// The networks of the service's current spec.
    pub networks: Vec<ObjectId>,
    /// False if the service uses DNS round robin.
    pub needs_virtual_ips: bool,
    /// True if the service publishes a port through the routing mesh.
    pub publishes: bool,
}

/// A task as the orchestrator has left it.
pub struct PlannedTask<'a> {
    /// The task. It is owned if the orchestrator or the allocator has changed it.
    pub task: Cow<'a, Task>,
    /// True if the task has ended and will not run again.
    pub is_finished: bool,
    /// The task's networks, if this plan assigns it to a node.
    pub new_networks: Option<Vec<ObjectId>>,
}

impl PlannedTask<'_> {
    fn is_waiting(&self) -> bool {
        self.task.node.is_none() && self.task.desired.is_live()
    }
}

/// What has changed since the allocator last ran, apart from the tasks that still exist.
pub struct Changes<'a> {
    /// The stored virtual IPs of each service that has changed, was removed or has a changed task.
    pub services: BTreeMap<ServiceId, Option<&'a VirtualIps>>,
    /// The tasks whose records were deleted.
    pub deleted_tasks: Vec<TaskId>,
}

/// The needs of services. An entry is `None` while the service's spec is missing.
pub type Services = BTreeMap<ServiceId, Option<ServiceNeeds>>;

/// Records to write or delete.
pub type Writes = Vec<(Key, Option<Value>)>;

/// The state that a leader keeps between plans.
#[derive(Debug, Clone)]
pub struct Allocator {
    /// The offset at which the search for a free address starts on a network without a cursor.
    start: u32,
    cursors: BTreeMap<ObjectId, u32>,
    shortages: BTreeMap<ObjectId, String>,
    /// The result of the last run, unless it was incomplete.
    usage: Option<Usage>,
}

/// The networks, and the addresses that are in use on them.
#[derive(Debug, Clone)]
struct Usage {
    ingress: ObjectId,
    subnets: BTreeMap<ObjectId, Subnet>,
    /// The name of each network that has or had a subnet.
    names: BTreeMap<ObjectId, String>,
    /// Why each of the other networks has no subnet.
    errors: BTreeMap<ObjectId, String>,
    pools: BTreeMap<ObjectId, AddressPool>,
    /// The nodes that take part in the cluster network.
    routers: BTreeSet<NodeId>,
    blocks: Blocks,
    virtual_ips: BTreeMap<ServiceId, Addresses>,
    /// The addresses of the unfinished tasks.
    tasks: BTreeMap<TaskId, (ServiceId, Addresses)>,
    /// The live tasks of each service on each network.
    live_tasks: BTreeSet<(ServiceId, ObjectId, TaskId)>,
    /// The live tasks that have no node.
    waiting: BTreeSet<TaskId>,
    /// The networks on which one change can affect other records: those that are full, that had a
    /// clash, or that were removed.
    constrained: BTreeSet<ObjectId>,
    /// The networks that the current run has used.
    touched: BTreeSet<ObjectId>,
}

impl Allocator {
    /// Creates the allocator of one term. `seed` must be random.
    pub fn new(seed: u32) -> Self {
        Self {
            start: seed,
            cursors: BTreeMap::new(),
            shortages: BTreeMap::new(),
            usage: None,
        }
    }

    /// Returns the networks that could not give a task an address and still have none, each with the
    /// reason.
    ///
    /// The orchestrator must not assign tasks on these networks. It would otherwise treat a pending
    /// task as starting in every plan, and charge it to the disruption budget and to a node.
    pub fn shortages(&self) -> &BTreeMap<ObjectId, String> {
        &self.shortages
    }

    /// Completes `tasks`, which must be all tasks of the cluster, and returns the other records to
    /// write or delete. A second call with the resulting records changes nothing.
    ///
    /// `services` has an entry for every service.
    pub fn allocate(
        &mut self,
        input: &AllocatorInput<'_>,
        services: &Services,
        tasks: &mut [PlannedTask<'_>],
        now: WallTime,
    ) -> Writes {
        let usage = Usage::new(input, tasks);
        self.cursors
            .retain(|network, _| usage.subnets.contains_key(network));
        let mut plan = Plan {
            allocator: self,
            services,
            usage,
        };

        // Claim everything that exists, in order of precedence, before allocating anything.
        plan.claim_blocks(input);
        let mut virtual_ips = plan.claim_virtual_ips(&input.virtual_ips, tasks);
        plan.claim_tasks(tasks, now);
        plan.claim_standalone_containers(input);
        plan.allocate_virtual_ips(&mut virtual_ips);
        plan.allocate_task_addresses(tasks);
        plan.allocate_blocks(input, tasks);
        plan.update_shortages(tasks);

        let mut usage = plan.usage;
        let blocks = usage.blocks.iter().filter(|(_, blocks)| !blocks.is_empty());
        let blocks = blocks
            .map(|(&node, blocks)| {
                (
                    node,
                    NodeBlocks {
                        node,
                        blocks: blocks.clone(),
                    },
                )
            })
            .collect();
        let mut writes = writes_for(
            &input.subnets,
            usage.subnets.clone(),
            Key::Subnet,
            Value::Subnet,
        );
        writes.extend(writes_for(
            &input.blocks,
            blocks,
            Key::NodeBlocks,
            Value::NodeBlocks,
        ));
        writes.extend(usage.record(tasks, &input.virtual_ips, virtual_ips));
        self.usage = Some(usage);
        writes
    }

    /// Like [`Allocator::allocate`], if only tasks and services have changed since the last run.
    ///
    /// `tasks` are the changed tasks, and all tasks of the changed services. `services` has an entry
    /// for each service in `changes` that exists.
    ///
    /// Returns `None` if the change may affect other records. The caller must then discard `tasks`
    /// and call [`Allocator::allocate`].
    pub fn update(
        &mut self,
        changes: &Changes<'_>,
        services: &Services,
        tasks: &mut [PlannedTask<'_>],
        now: WallTime,
    ) -> Option<Writes> {
        let mut usage = self.usage.take()?;
        // A shortage ends when no task is waiting any more.
        let not_waiting = tasks
            .iter()
            .filter(|planned| !planned.is_waiting())
            .map(|planned| &planned.task.id);
        let mut gone = not_waiting.chain(&changes.deleted_tasks);
        if !self.shortages.is_empty() && gone.any(|id| usage.waiting.contains(id)) {
            return None;
        }
        usage.touched.clear();
        for id in tasks
            .iter()
            .map(|planned| &planned.task.id)
            .chain(&changes.deleted_tasks)
        {
            usage
                .forget_task(*id)
                .into_iter()
                .for_each(|addresses| usage.release(&addresses));
        }
        for service in changes.services.keys() {
            usage
                .virtual_ips
                .remove(service)
                .into_iter()
                .for_each(|addresses| usage.release(&addresses));
        }
        let stored = changes
            .services
            .iter()
            .filter_map(|(service, record)| Some((*service, (*record)?)))
            .collect();
        let mut plan = Plan {
            allocator: self,
            services,
            usage,
        };
        let mut virtual_ips = plan.claim_virtual_ips(&stored, tasks);
        plan.claim_tasks(tasks, now);
        plan.allocate_virtual_ips(&mut virtual_ips);
        plan.allocate_task_addresses(tasks);

        let mut usage = plan.usage;
        let has_block = |(node, network)| {
            usage
                .blocks
                .get(&node)
                .is_some_and(|blocks| blocks.contains_key(&network))
        };
        if !usage.touched.is_disjoint(&usage.constrained) || !usage.blocks_for(tasks).all(has_block)
        {
            return None;
        }
        let writes = usage.record(tasks, &stored, virtual_ips);
        self.usage = Some(usage);
        Some(writes)
    }
}

impl Usage {
    /// Plans the subnets. No address is in use yet.
    fn new(input: &AllocatorInput<'_>, tasks: &[PlannedTask<'_>]) -> Self {
        let mut plan = SubnetPlan::new(input);
        let removed = keep_subnets_in_use(input, tasks, &mut plan);
        let SubnetPlan {
            subnets, errors, ..
        } = plan;
        let named = input.subnets.values().copied().chain(subnets.values());
        let error_of = |network: &&Object| {
            Some((
                network.id,
                format!(
                    "network {} has no subnet: {}",
                    network.name,
                    errors.get(&network.id)?
                ),
            ))
        };
        Self {
            ingress: input.ingress,
            names: named
                .map(|subnet| (subnet.network, subnet.name.clone()))
                .collect(),
            errors: input.networks.iter().filter_map(error_of).collect(),
            pools: subnets
                .iter()
                .map(|(id, subnet)| (*id, AddressPool::new(subnet)))
                .collect(),
            subnets,
            routers: input
                .nodes
                .iter()
                .filter(|(_, node)| node.network.is_some())
                .map(|(id, _)| *id)
                .collect(),
            blocks: Blocks::new(),
            virtual_ips: BTreeMap::new(),
            tasks: BTreeMap::new(),
            live_tasks: BTreeSet::new(),
            waiting: BTreeSet::new(),
            constrained: removed,
            touched: BTreeSet::new(),
        }
    }

    fn is_attachable(&self, network: ObjectId) -> bool {
        self.subnets
            .get(&network)
            .is_some_and(|subnet| subnet.attachable)
    }

    /// Returns the nodes and networks on which `tasks` need a block. The engine fixes a bridge's
    /// block at creation, so a node needs it even for a task.
    fn blocks_for<'a>(
        &'a self,
        tasks: &'a [PlannedTask<'_>],
    ) -> impl Iterator<Item = (NodeId, ObjectId)> {
        tasks
            .iter()
            .filter(|planned| !planned.is_finished)
            .flat_map(|PlannedTask { task, .. }| {
                let attachable = task
                    .addresses
                    .keys()
                    .filter(|network| self.is_attachable(**network));
                attachable.filter_map(|network| Some((task.node?, *network)))
            })
    }

    /// Runs `operation` on a network's pool. If that fails, the network becomes constrained.
    fn with_pool<T>(
        &mut self,
        network: ObjectId,
        operation: impl FnOnce(&mut AddressPool) -> Option<T>,
    ) -> Option<T> {
        let result = self.pools.get_mut(&network).and_then(operation);
        self.touched.insert(network);
        self.constrained.extend(result.is_none().then_some(network));
        result
    }

    fn claim(&mut self, network: ObjectId, address: Ipv4Addr) -> bool {
        self.with_pool(network, |pool| pool.claim(address).then_some(()))
            .is_some()
    }

    fn release(&mut self, addresses: &Addresses) {
        for (network, address) in addresses {
            self.touched.insert(*network);
            self.pools
                .entry(*network)
                .and_modify(|pool| pool.release(*address));
        }
    }

    /// Removes a task from the indexes, and returns the addresses that it had.
    fn forget_task(&mut self, id: TaskId) -> Option<Addresses> {
        self.waiting.remove(&id);
        let (service, addresses) = self.tasks.remove(&id)?;
        addresses
            .keys()
            .for_each(|network| _ = self.live_tasks.remove(&(service, *network, id)));
        Some(addresses)
    }

    fn index_tasks(&mut self, tasks: &[PlannedTask<'_>]) {
        for planned @ PlannedTask {
            task, is_finished, ..
        } in tasks
        {
            self.forget_task(task.id);
            self.waiting.extend(planned.is_waiting().then_some(task.id));
            if !is_finished && !task.addresses.is_empty() {
                self.tasks
                    .insert(task.id, (task.service, task.addresses.clone()));
                let networks = task
                    .addresses
                    .keys()
                    .filter(|network| task.desired.is_live() && **network != self.ingress);
                self.live_tasks
                    .extend(networks.map(|network| (task.service, *network, task.id)));
            }
        }
    }

    /// Returns true if a live task of the service is on a network other than the ingress network.
    fn has_live_task(&self, service: ServiceId, network: ObjectId) -> bool {
        let next = self
            .live_tasks
            .range((service, network, TaskId::from_u128(0))..)
            .next();
        next.is_some_and(|entry| (entry.0, entry.1) == (service, network))
    }

    /// Records the result of a run, and returns the writes that turn `stored` into `virtual_ips`.
    fn record(
        &mut self,
        tasks: &[PlannedTask<'_>],
        stored: &BTreeMap<ServiceId, &VirtualIps>,
        mut virtual_ips: BTreeMap<ServiceId, Addresses>,
    ) -> Writes {
        self.index_tasks(tasks);
        virtual_ips.retain(|_, addresses| !addresses.is_empty());
        self.virtual_ips.extend(virtual_ips.clone());
        let records = virtual_ips
            .into_iter()
            .map(|(service, addresses)| (service, VirtualIps { service, addresses }));
        writes_for(
            stored,
            records.collect(),
            Key::VirtualIps,
            Value::VirtualIps,
        )
    }
}

/// Keeps the subnet of a removed network until its last task has finished, so that stopping tasks
/// stay connected. An operator's explicit request for that subnet takes precedence. Returns the
/// networks whose subnets were kept.
fn keep_subnets_in_use(
    input: &AllocatorInput<'_>,
    tasks: &[PlannedTask<'_>],
    plan: &mut SubnetPlan<'_>,
) -> BTreeSet<ObjectId> {
    let mut kept = BTreeSet::new();
    for (id, subnet) in &input.subnets {
        let is_used = || {
            tasks
                .iter()
                .any(|planned| !planned.is_finished && planned.task.addresses.contains_key(id))
        };
        let is_planned = plan.subnets.contains_key(id) || plan.errors.contains_key(id);
        if !is_planned && plan.overlapping_network(subnet.prefix).is_none() && is_used() {
            plan.insert(Subnet::clone(subnet));
            kept.insert(*id);
        }
    }
    kept
}

/// Returns the writes that turn the records `old` into `new`.
fn writes_for<K: Ord + Copy, V: PartialEq>(
    old: &BTreeMap<K, &V>,
    new: BTreeMap<K, V>,
    key: fn(K) -> Key,
    value: fn(V) -> Value,
) -> Writes {
    let mut writes: Vec<_> = old
        .keys()
        .filter(|id| !new.contains_key(id))
        .map(|id| (key(*id), None))
        .collect();
    let changed = new
        .into_iter()
        .filter(|(id, record)| old.get(id) != Some(&record));
    writes.extend(changed.map(|(id, record)| (key(id), Some(value(record)))));
    writes
}

type Blocks = BTreeMap<NodeId, BTreeMap<ObjectId, Option<Ipv4Net>>>;

/// The state of one run of the allocator.
struct Plan<'a> {
    allocator: &'a mut Allocator,
    services: &'a Services,
    usage: Usage,
}

impl Plan<'_> {
    fn allocate(&mut self, network: ObjectId) -> Option<Ipv4Addr> {
        let cursor = self
            .allocator
            .cursors
            .entry(network)
            .or_insert(self.allocator.start);
        self.usage.with_pool(network, |pool| {
            let address = pool.allocate(cursor)?;
            if is_injected(Bug::DuplicateAddress) {
                pool.release(address);
                *cursor -= 1;
            }
            Some(address)
        })
    }

    /// Claims the existing blocks that are still valid.
    fn claim_blocks(&mut self, input: &AllocatorInput<'_>) {
        for (node, record) in input
            .blocks
            .iter()
            .filter(|(node, _)| input.nodes.contains_key(node))
        {
            let mut blocks = record.blocks.clone();
            blocks.retain(|network, block| {
                let has_blocks = *network == input.ingress || self.usage.is_attachable(*network);
                let pool = self.usage.pools.get_mut(network).filter(|_| has_blocks);
                pool.is_some_and(|pool| block.is_none_or(|block| pool.claim_block(block)))
            });
            self.usage.blocks.insert(*node, blocks);
        }
    }

    /// Returns the existing virtual IPs that are still needed. A service keeps its virtual IP on a
    /// network that it is leaving until its last task there has been replaced.
    fn claim_virtual_ips(
        &mut self,
        stored: &BTreeMap<ServiceId, &VirtualIps>,
        tasks: &[PlannedTask<'_>],
    ) -> BTreeMap<ServiceId, Addresses> {
        self.usage.index_tasks(tasks);
        let mut kept = BTreeMap::new();
        for (service, record) in stored {
            let Some(needs) = self.services.get(service) else {
                continue;
            };
            let mut addresses = record.addresses.clone();
            addresses.retain(|network, address| {
                let is_needed = needs.as_ref().is_none_or(|needs| {
                    let is_leaving = self.usage.has_live_task(*service, *network);
                    needs.needs_virtual_ips && is_leaving
                        || self.virtual_ip_networks(needs).any(|n| n == *network)
                });
                is_needed && self.usage.claim(*network, *address)
            });
            kept.insert(*service, addresses);
        }
        kept
    }

    fn virtual_ip_networks<'n>(
        &self,
        needs: &'n ServiceNeeds,
    ) -> impl Iterator<Item = ObjectId> + use<'n> {
        let networks = needs
            .networks
            .iter()
            .copied()
            .chain(needs.publishes.then_some(self.usage.ingress));
        networks.filter(|_| needs.needs_virtual_ips)
    }

    /// Claims the addresses of the existing tasks, and repairs the live tasks that cannot keep one.
    fn claim_tasks(&mut self, tasks: &mut [PlannedTask<'_>], now: WallTime) {
        let mut addressed: Vec<_> = tasks
            .iter_mut()
            .filter(|planned| !planned.task.addresses.is_empty())
            .collect();
        addressed.sort_by_key(|planned| precedence(&planned.task));
        for planned in addressed {
            let mut lost = Vec::new();
            for (network, address) in &planned.task.addresses {
                if planned.is_finished {
                    self.usage
                        .pools
                        .entry(*network)
                        .and_modify(|pool| pool.retire(*address));
                } else if !self.usage.claim(*network, *address) && planned.task.desired.is_live() {
                    lost.push((*network, *address));
                }
            }
            for (network, address) in lost
                .into_iter()
                .filter(|_| !is_injected(Bug::DuplicateAddress))
            {
                if network == self.usage.ingress {
                    planned.task.to_mut().addresses.remove(&network);
                } else {
                    // A container's address cannot change, so the orchestrator must replace it.
                    let task = planned.task.to_mut();
                    (task.desired, task.updated) = (DesiredState::Shutdown, now);
                    let name = self
                        .usage
                        .names
                        .get(&network)
                        .map_or_else(|| network.to_string(), String::clone);
                    task.message =
                        format!("address {address} is no longer available on network {name}");
                }
            }
        }
    }

    fn claim_standalone_containers(&mut self, input: &AllocatorInput<'_>) {
        let containers = input
            .nodes
            .values()
            .filter_map(|node| node.attachments)
            .flat_map(|a| &a.containers);
        for (network, (address, _)) in containers.flat_map(|container| &container.networks) {
            self.usage
                .pools
                .entry(*network)
                .and_modify(|pool| _ = pool.claim(*address));
        }
    }

    /// On a full network, a service gets no virtual IP, and its name resolves to its tasks.
    fn allocate_virtual_ips(&mut self, virtual_ips: &mut BTreeMap<ServiceId, Addresses>) {
        for (service, needs) in self.services {
            let Some(needs) = needs else { continue };
            for network in self.virtual_ip_networks(needs) {
                let addresses = virtual_ips.entry(*service).or_default();
                if !addresses.contains_key(&network) {
                    addresses.extend(self.allocate(network).map(|address| (network, address)));
                }
            }
        }
    }

    fn allocate_task_addresses(&mut self, tasks: &mut [PlannedTask<'_>]) {
        let ingress = self.usage.ingress;
        for planned in tasks
            .iter_mut()
            .filter(|planned| planned.task.desired.is_live() && !planned.is_finished)
        {
            if !planned
                .task
                .node
                .is_some_and(|node| self.usage.routers.contains(&node))
            {
                continue;
            }
            match planned
                .new_networks
                .as_deref()
                .map(|networks| self.allocate_all(networks))
            {
                None => {}
                Some(Ok(addresses)) => planned.task.to_mut().addresses = addresses,
                Some(Err(network)) => {
                    let task = planned.task.to_mut();
                    (task.node, task.message) = (None, self.pending_reason(network));
                    self.allocator
                        .shortages
                        .insert(network, task.message.clone());
                    continue;
                }
            }
            // Without an ingress address, other nodes reach the task through its agent.
            let publishes = matches!(self.services.get(&planned.task.service), Some(Some(needs)) if needs.publishes);
            if publishes
                && !planned.task.addresses.contains_key(&ingress)
                && let Some(address) = self.allocate(ingress)
            {
                planned.task.to_mut().addresses.insert(ingress, address);
            }
        }
    }

    /// Allocates an address on each network or on none. The error is the network that has none.
    fn allocate_all(&mut self, networks: &[ObjectId]) -> Result<Addresses, ObjectId> {
        let mut addresses = Addresses::new();
        for network in networks {
            let Some(address) = self.allocate(*network) else {
                self.usage.release(&addresses);
                return Err(*network);
            };
            addresses.insert(*network, address);
        }
        Ok(addresses)
    }

    /// Ends the shortages of networks that have a free address, and all of them once no task waits.
    fn update_shortages(&mut self, tasks: &[PlannedTask<'_>]) {
        for network in std::mem::take(&mut self.allocator.shortages).into_keys() {
            if !self
                .usage
                .pools
                .get(&network)
                .is_some_and(AddressPool::has_free_address)
                && tasks.iter().any(PlannedTask::is_waiting)
            {
                let reason = self.pending_reason(network);
                self.allocator.shortages.insert(network, reason);
                self.usage.constrained.insert(network);
            }
        }
    }

    fn pending_reason(&self, network: ObjectId) -> String {
        if let Some(Subnet { name, range, .. }) = self.usage.subnets.get(&network) {
            return format!(
                "network {name} has no free address in {range}: use a larger subnet, or fewer tasks"
            );
        }
        self.usage
            .errors
            .get(&network)
            .cloned()
            .unwrap_or_else(|| format!("network {network} does not exist"))
    }

    /// Gives each node a block on the ingress network and on the attachable networks that it uses.
    fn allocate_blocks(&mut self, input: &AllocatorInput<'_>, tasks: &[PlannedTask<'_>]) {
        let usage = &mut self.usage;
        let mut needed: BTreeSet<(NodeId, ObjectId)> = usage
            .blocks_for(tasks)
            .filter(|(node, _)| input.nodes.contains_key(node))
            .collect();
        for (id, node) in input
            .nodes
            .iter()
            .filter(|(_, node)| node.network.is_some())
        {
            let attached = node
                .attachments
                .iter()
                .flat_map(|attachments| &attachments.networks);
            needed.extend(
                attached
                    .filter(|network| usage.is_attachable(**network))
                    .map(|network| (*id, *network)),
            );
            needed.insert((*id, input.ingress));
        }
        for (node, network) in needed {
            let Some(pool) = usage.pools.get_mut(&network) else {
                continue;
            };
            let block = usage
                .blocks
                .entry(node)
                .or_default()
                .entry(network)
                .or_default();
            if block.is_none() {
                *block = if network == input.ingress {
                    pool.allocate_block(1)
                } else {
                    pool.allocate_container_block()
                };
                usage.constrained.extend(block.is_none().then_some(network));
            }
        }
    }
}

/// Orders the tasks that claim one address. The first keeps it.
fn precedence(task: &Task) -> (bool, bool, WallTime, TaskId) {
    (
        !task.desired.is_live(),
        task.is_provisional,
        task.created,
        task.id,
    )
}

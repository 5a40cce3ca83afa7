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
//!
//! A *plan* is one round of the leader's decisions. To *claim* an address is to mark it as used
//! because a record already has it. A *clash* is an address in two records. A network has a
//! *shortage* while a task waits for an address on it.
//!
//! A network can *reserve* addresses, which are never allocated. A service can request one of them
//! as its *fixed* virtual IP.
//!
//! The [crate's documentation](crate#terms) defines *virtual IP*, *block*, *standalone container*,
//! *ingress network*, *live* and *finished*.

mod pool;
mod subnets;
#[cfg(test)]
mod tests;

pub use subnets::{SubnetError, SubnetPlan};

use ipnet::Ipv4Net;
use peer_model::ids::{NodeId, ObjectId, ServiceId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::networks::{
    Addresses, Attachments, NetworkSettings, NodeBlocks, NodeNetwork, Subnet, VirtualIps,
};
use peer_model::record::{Key, Value};
use peer_model::secrets::Object;
use peer_model::tasks::{DesiredState, Task};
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
    /// The addresses that the service requests as virtual IPs. Each applies to the network that
    /// reserves it.
    pub fixed_addresses: Vec<Ipv4Addr>,
}

/// A task as the orchestrator has left it.
pub struct PlannedTask<'a> {
    /// The task. It is owned if the orchestrator or the allocator has changed it.
    pub task: Cow<'a, Task>,
    /// True if the task will not run again, and its container has exited.
    pub is_finished: bool,
    /// The task's networks, if this plan assigns it to a node.
    pub new_networks: Option<Vec<ObjectId>>,
}

impl PlannedTask<'_> {
    /// Returns true if the task should run, but has no node.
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
    /// The offset at which the next search starts on each network.
    cursors: BTreeMap<ObjectId, u32>,
    /// See [`Allocator::shortages`].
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
    live_tasks: BTreeSet<LiveTask>,
    /// The live tasks that have no node.
    waiting: BTreeSet<TaskId>,
    /// The networks on which one change can affect other records: those that are full, that had a
    /// clash, or that were removed.
    constrained: BTreeSet<ObjectId>,
    /// The networks that the current run has used.
    touched: BTreeSet<ObjectId>,
}

/// The presence of a live task on a network. It is ordered by service, and then by network.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct LiveTask {
    service: ServiceId,
    network: ObjectId,
    task: TaskId,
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

    /// Returns the networks that could not give a task an address and still have none, each with
    /// the reason.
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
        let mut run = AllocatorRun {
            allocator: self,
            services,
            usage,
        };

        // Claim everything that exists, in order of precedence, before allocating anything.
        run.claim_blocks(input);
        let mut virtual_ips = run.claim_virtual_ips(&input.virtual_ips, tasks);
        run.claim_tasks(tasks, now);
        run.claim_standalone_containers(input);

        run.allocate_virtual_ips(&mut virtual_ips);
        run.allocate_task_addresses(tasks);
        run.allocate_blocks(input, tasks);
        run.update_shortages(tasks);

        let mut usage = run.usage;
        let mut writes = writes_for(
            &input.subnets,
            usage.subnets.clone(),
            Key::Subnet,
            Value::Subnet,
        );
        writes.extend(writes_for(
            &input.blocks,
            usage.block_records(),
            Key::NodeBlocks,
            Value::NodeBlocks,
        ));
        writes.extend(usage.record(tasks, &input.virtual_ips, virtual_ips));

        self.usage = Some(usage);
        writes
    }

    /// Like [`Allocator::allocate`], if only tasks and services have changed since the last run.
    ///
    /// `tasks` are the changed tasks, and all tasks of the changed services. `services` has an
    /// entry for each service in `changes` that exists.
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
        // `self.usage` stays empty after each early return, until the next `allocate`.
        let mut usage = self.usage.take()?;

        // A shortage ends when no task is waiting any more.
        if !self.shortages.is_empty() && usage.has_task_stopped_waiting(changes, tasks) {
            return None;
        }

        // Release the addresses of everything that has changed, and then claim them again.
        usage.touched.clear();
        usage.release_changed(changes, tasks);
        let stored = changes
            .services
            .iter()
            .filter_map(|(service, record)| Some((*service, (*record)?)))
            .collect();
        let mut run = AllocatorRun {
            allocator: self,
            services,
            usage,
        };
        let mut virtual_ips = run.claim_virtual_ips(&stored, tasks);
        run.claim_tasks(tasks, now);
        run.allocate_virtual_ips(&mut virtual_ips);
        run.allocate_task_addresses(tasks);

        let mut usage = run.usage;
        let affects_other_records = !usage.touched.is_disjoint(&usage.constrained);
        if affects_other_records || usage.lacks_block_for(tasks) {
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
        let names = named
            .map(|subnet| (subnet.network, subnet.name.clone()))
            .collect();

        let mut reasons = BTreeMap::new();
        for network in &input.networks {
            if let Some(error) = errors.get(&network.id) {
                let reason = format!("network {} has no subnet: {error}", network.name);
                reasons.insert(network.id, reason);
            }
        }

        Self {
            ingress: input.ingress,
            names,
            errors: reasons,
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

    /// Returns true if a task that was waiting has been assigned, stopped or deleted.
    fn has_task_stopped_waiting(&self, changes: &Changes<'_>, tasks: &[PlannedTask<'_>]) -> bool {
        tasks
            .iter()
            .filter(|planned| !planned.is_waiting())
            .map(|planned| &planned.task.id)
            .chain(&changes.deleted_tasks)
            .any(|id| self.waiting.contains(id))
    }

    /// Releases the addresses of `tasks`, of the deleted tasks and of the changed services.
    fn release_changed(&mut self, changes: &Changes<'_>, tasks: &[PlannedTask<'_>]) {
        let changed_tasks = tasks.iter().map(|planned| &planned.task.id);
        for id in changed_tasks.chain(&changes.deleted_tasks) {
            if let Some(addresses) = self.forget_task(*id) {
                self.release(&addresses);
            }
        }

        for service in changes.services.keys() {
            if let Some(addresses) = self.virtual_ips.remove(service) {
                self.release(&addresses);
            }
        }
    }

    /// Returns the nodes and networks on which `tasks` need a block. The engine fixes a bridge's
    /// block at creation, so a node needs it even for a task.
    fn blocks_for(&self, tasks: &[PlannedTask<'_>]) -> BTreeSet<(NodeId, ObjectId)> {
        let mut needed = BTreeSet::new();
        for planned in tasks.iter().filter(|planned| !planned.is_finished) {
            let Some(node) = planned.task.node else {
                continue;
            };
            for network in planned.task.addresses.keys() {
                if self.is_attachable(*network) {
                    needed.insert((node, *network));
                }
            }
        }
        needed
    }

    /// Returns true if one of `tasks` needs a block that no run has tried to allocate.
    fn lacks_block_for(&self, tasks: &[PlannedTask<'_>]) -> bool {
        self.blocks_for(tasks).iter().any(|(node, network)| {
            let blocks = self.blocks.get(node);
            blocks.is_none_or(|blocks| !blocks.contains_key(network))
        })
    }

    /// Returns the records of the nodes that have blocks.
    fn block_records(&self) -> BTreeMap<NodeId, NodeBlocks> {
        let mut records = BTreeMap::new();
        for (&node, blocks) in &self.blocks {
            if !blocks.is_empty() {
                let blocks = blocks.clone();
                records.insert(node, NodeBlocks { node, blocks });
            }
        }
        records
    }

    /// Runs `operation` on a network's pool. If that fails, the network becomes constrained.
    fn with_pool<T>(
        &mut self,
        network: ObjectId,
        operation: impl FnOnce(&mut AddressPool) -> Option<T>,
    ) -> Option<T> {
        let result = self.pools.get_mut(&network).and_then(operation);

        self.touched.insert(network);
        if result.is_none() {
            self.constrained.insert(network);
        }
        result
    }

    /// Marks an existing address as used. Returns false if it is not available.
    fn claim(&mut self, network: ObjectId, address: Ipv4Addr) -> bool {
        self.with_pool(network, |pool| pool.claim(address).then_some(()))
            .is_some()
    }

    /// Like [`Self::claim`], for an address that the network reserves.
    fn claim_reserved(&mut self, network: ObjectId, address: Ipv4Addr) -> bool {
        self.with_pool(network, |pool| pool.claim_reserved(address).then_some(()))
            .is_some()
    }

    /// Replaces a service's address on `network` with `fixed`, unless another service has that.
    fn take_fixed_address(
        &mut self,
        addresses: &mut Addresses,
        network: ObjectId,
        fixed: Ipv4Addr,
    ) {
        let is_claimed = self.claim_reserved(network, fixed);
        if !is_claimed {
            return;
        }
        if let Some(replaced) = addresses.insert(network, fixed) {
            self.release(&Addresses::from([(network, replaced)]));
        }
    }

    /// Returns the virtual IP that a service requests on `network`.
    fn fixed_address(&self, needs: &ServiceNeeds, network: ObjectId) -> Option<Ipv4Addr> {
        self.pools
            .get(&network)?
            .find_reserved(&needs.fixed_addresses)
    }

    fn release(&mut self, addresses: &Addresses) {
        for (network, address) in addresses {
            self.touched.insert(*network);
            if let Some(pool) = self.pools.get_mut(network) {
                pool.release(*address);
            }
        }
    }

    /// Records the addresses of a finished task, so that they are reused last.
    fn retire(&mut self, addresses: &Addresses) {
        for (network, address) in addresses {
            if let Some(pool) = self.pools.get_mut(network) {
                pool.retire(*address);
            }
        }
    }

    /// Removes a task from the indexes, and returns the addresses that it had.
    fn forget_task(&mut self, task: TaskId) -> Option<Addresses> {
        self.waiting.remove(&task);

        let (service, addresses) = self.tasks.remove(&task)?;
        for &network in addresses.keys() {
            self.live_tasks.remove(&LiveTask {
                service,
                network,
                task,
            });
        }
        Some(addresses)
    }

    /// Replaces the entries of `tasks` in the indexes.
    fn index_tasks(&mut self, tasks: &[PlannedTask<'_>]) {
        for planned in tasks {
            let task = &planned.task;
            self.forget_task(task.id);
            if planned.is_waiting() {
                self.waiting.insert(task.id);
            }
            if planned.is_finished || task.addresses.is_empty() {
                continue;
            }

            self.tasks
                .insert(task.id, (task.service, task.addresses.clone()));
            for &network in task.addresses.keys() {
                if task.desired.is_live() && network != self.ingress {
                    self.live_tasks.insert(LiveTask {
                        service: task.service,
                        network,
                        task: task.id,
                    });
                }
            }
        }
    }

    /// Returns true if a live task of the service is on `network`. It is always false for the
    /// ingress network.
    fn has_live_task(&self, service: ServiceId, network: ObjectId) -> bool {
        let lowest = LiveTask {
            service,
            network,
            task: TaskId::from_u128(0),
        };
        let next = self.live_tasks.range(lowest..).next();
        next.is_some_and(|live| live.service == service && live.network == network)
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

/// Returns the message of a task that waits for a free address in `subnet`.
pub fn shortage_reason(subnet: &Subnet) -> String {
    let Subnet { name, range, .. } = subnet;
    format!("network {name} has no free address in {range}: use a larger subnet, or fewer tasks")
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
        let still_exists = plan.subnets.contains_key(id) || plan.errors.contains_key(id);
        if still_exists || plan.overlapping_network(subnet.prefix).is_some() {
            continue;
        }

        let is_used = tasks
            .iter()
            .any(|planned| !planned.is_finished && planned.task.addresses.contains_key(id));
        if is_used {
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
    let mut writes = Writes::new();
    for id in old.keys() {
        if !new.contains_key(id) {
            writes.push((key(*id), None));
        }
    }
    for (id, record) in new {
        if old.get(&id) != Some(&&record) {
            writes.push((key(id), Some(value(record))));
        }
    }
    writes
}

/// Each node's block on each network. It is `None` if the network had no room for one.
type Blocks = BTreeMap<NodeId, BTreeMap<ObjectId, Option<Ipv4Net>>>;

/// The state of one run of the allocator.
struct AllocatorRun<'a> {
    allocator: &'a mut Allocator,
    services: &'a Services,
    usage: Usage,
}

impl AllocatorRun<'_> {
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
        for (node, record) in &input.blocks {
            if !input.nodes.contains_key(node) {
                continue;
            }

            let mut kept = BTreeMap::new();
            for (&network, &block) in &record.blocks {
                let has_blocks = network == input.ingress || self.usage.is_attachable(network);
                if !has_blocks {
                    continue;
                }
                let Some(pool) = self.usage.pools.get_mut(&network) else {
                    continue;
                };

                let is_valid = match block {
                    Some(block) => pool.claim_block(block),
                    None => true,
                };
                if is_valid {
                    kept.insert(network, block);
                }
            }
            self.usage.blocks.insert(*node, kept);
        }
    }

    /// Claims and returns the existing virtual IPs that are still needed.
    fn claim_virtual_ips(
        &mut self,
        stored: &BTreeMap<ServiceId, &VirtualIps>,
        tasks: &[PlannedTask<'_>],
    ) -> BTreeMap<ServiceId, Addresses> {
        self.usage.index_tasks(tasks);

        let mut kept = BTreeMap::new();
        for (&service, record) in stored {
            // The service was removed.
            let Some(needs) = self.services.get(&service) else {
                continue;
            };

            let mut addresses = Addresses::new();
            for (&network, &address) in &record.addresses {
                if !self.keeps_virtual_ip(service, needs.as_ref(), network) {
                    continue;
                }

                let is_claimed = if self.is_fixed_address(needs.as_ref(), network, address) {
                    self.usage.claim_reserved(network, address)
                } else {
                    self.usage.claim(network, address)
                };
                if is_claimed {
                    addresses.insert(network, address);
                }
            }
            kept.insert(service, addresses);
        }

        kept
    }

    /// Returns true if `address` is the reserved address that a service requests on `network`.
    /// While the service's spec is missing, every reserved address counts as requested.
    fn is_fixed_address(
        &self,
        needs: Option<&ServiceNeeds>,
        network: ObjectId,
        address: Ipv4Addr,
    ) -> bool {
        let fixed = match needs {
            Some(needs) => self.usage.fixed_address(needs, network),
            None => {
                let pool = self.usage.pools.get(&network);
                pool.and_then(|pool| pool.find_reserved(&[address]))
            }
        };
        fixed == Some(address)
    }

    /// Returns true if a service still needs its virtual IP on `network`.
    fn keeps_virtual_ip(
        &self,
        service: ServiceId,
        needs: Option<&ServiceNeeds>,
        network: ObjectId,
    ) -> bool {
        // The service's spec is missing, so its needs are unknown.
        let Some(needs) = needs else {
            return true;
        };

        // A service keeps its virtual IP on a network that it is leaving until its last task there
        // has been replaced.
        if needs.needs_virtual_ips && self.usage.has_live_task(service, network) {
            return true;
        }

        self.virtual_ip_networks(needs).contains(&network)
    }

    /// Returns the networks on which a service's current spec needs a virtual IP.
    fn virtual_ip_networks(&self, needs: &ServiceNeeds) -> Vec<ObjectId> {
        if !needs.needs_virtual_ips {
            return Vec::new();
        }

        let mut networks = needs.networks.clone();
        if needs.publishes {
            networks.push(self.usage.ingress);
        }
        networks
    }

    /// Claims the addresses of the existing tasks, and repairs the live tasks that cannot keep one.
    fn claim_tasks(&mut self, tasks: &mut [PlannedTask<'_>], now: WallTime) {
        let mut addressed: Vec<_> = tasks
            .iter_mut()
            .filter(|planned| !planned.task.addresses.is_empty())
            .collect();
        addressed.sort_by_key(|planned| Precedence::of(&planned.task));

        for planned in addressed {
            if planned.is_finished {
                self.usage.retire(&planned.task.addresses);
                continue;
            }

            let mut lost = Vec::new();
            for (&network, &address) in &planned.task.addresses {
                let is_claimed = self.usage.claim(network, address);
                if !is_claimed && planned.task.desired.is_live() {
                    lost.push((network, address));
                }
            }

            for (network, address) in lost {
                if !is_injected(Bug::DuplicateAddress) {
                    self.repair_task(planned.task.to_mut(), network, address, now);
                }
            }
        }
    }

    /// Repairs a live task that has lost `address` on `network`.
    fn repair_task(&self, task: &mut Task, network: ObjectId, address: Ipv4Addr, now: WallTime) {
        // The container does not have its ingress address itself, so it can get a new one.
        if network == self.usage.ingress {
            task.addresses.remove(&network);
            return;
        }

        // A container's address cannot change, so the orchestrator must replace it.
        let name = self.usage.names.get(&network);
        let name = name.map_or_else(|| network.to_string(), String::clone);
        task.desired = DesiredState::Shutdown;
        task.updated = now;
        task.message = format!("address {address} is no longer available on network {name}");
    }

    /// Keeps the addresses of standalone containers from being allocated.
    fn claim_standalone_containers(&mut self, input: &AllocatorInput<'_>) {
        let containers = input
            .nodes
            .values()
            .filter_map(|node| node.attachments)
            .flat_map(|attachments| &attachments.containers);

        for (network, (address, _)) in containers.flat_map(|container| &container.networks) {
            if let Some(pool) = self.usage.pools.get_mut(network) {
                pool.claim(*address);
            }
        }
    }

    /// Adds the missing virtual IPs. On a full network, a service gets none, and its name resolves
    /// to its tasks.
    fn allocate_virtual_ips(&mut self, virtual_ips: &mut BTreeMap<ServiceId, Addresses>) {
        for (service, needs) in self.services {
            let Some(needs) = needs else { continue };

            for network in self.virtual_ip_networks(needs) {
                let addresses = virtual_ips.entry(*service).or_default();

                // A service has an ordinary address for as long as another one has the fixed one.
                if let Some(fixed) = self.usage.fixed_address(needs, network)
                    && addresses.get(&network) != Some(&fixed)
                {
                    self.usage.take_fixed_address(addresses, network, fixed);
                }

                if addresses.contains_key(&network) {
                    continue;
                }
                if let Some(address) = self.allocate(network) {
                    addresses.insert(network, address);
                }
            }
        }
    }

    /// Gives addresses to the newly assigned tasks, and an ingress address to each task that lacks
    /// one.
    fn allocate_task_addresses(&mut self, tasks: &mut [PlannedTask<'_>]) {
        for planned in tasks {
            if !self.needs_addresses(planned) {
                continue;
            }

            if let Some(networks) = &planned.new_networks {
                match self.allocate_all(networks) {
                    Ok(addresses) => planned.task.to_mut().addresses = addresses,
                    Err(network) => {
                        self.unassign(planned.task.to_mut(), network);
                        continue;
                    }
                }
            }

            self.allocate_ingress_address(planned);
        }
    }

    /// Returns true if the task should run on a node that takes part in the cluster network.
    fn needs_addresses(&self, planned: &PlannedTask<'_>) -> bool {
        if planned.is_finished || !planned.task.desired.is_live() {
            return false;
        }

        let node = planned.task.node;
        node.is_some_and(|node| self.usage.routers.contains(&node))
    }

    /// Makes a task pending again, because `network` has no address for it.
    fn unassign(&mut self, task: &mut Task, network: ObjectId) {
        let reason = self.pending_reason(network);
        task.node = None;
        task.message = reason.clone();
        self.allocator.shortages.insert(network, reason);
    }

    /// Gives the task an ingress address if its service publishes a port.
    fn allocate_ingress_address(&mut self, planned: &mut PlannedTask<'_>) {
        let Some(Some(needs)) = self.services.get(&planned.task.service) else {
            return;
        };
        let ingress = self.usage.ingress;
        if !needs.publishes || planned.task.addresses.contains_key(&ingress) {
            return;
        }

        // Without an ingress address, other nodes reach the task through its agent.
        if let Some(address) = self.allocate(ingress) {
            planned.task.to_mut().addresses.insert(ingress, address);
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
            let pool = self.usage.pools.get(&network);
            if pool.is_some_and(AddressPool::has_free_address) {
                continue;
            }
            if !tasks.iter().any(PlannedTask::is_waiting) {
                continue;
            }

            let reason = self.pending_reason(network);
            self.allocator.shortages.insert(network, reason);
            self.usage.constrained.insert(network);
        }
    }

    /// Explains why a task cannot get an address on `network`.
    fn pending_reason(&self, network: ObjectId) -> String {
        if let Some(subnet) = self.usage.subnets.get(&network) {
            return shortage_reason(subnet);
        }

        match self.usage.errors.get(&network) {
            Some(error) => error.clone(),
            None => format!("network {network} does not exist"),
        }
    }

    /// Gives each node a block on the ingress network and on the attachable networks that it uses.
    fn allocate_blocks(&mut self, input: &AllocatorInput<'_>, tasks: &[PlannedTask<'_>]) {
        for (node, network) in self.needed_blocks(input, tasks) {
            let Some(pool) = self.usage.pools.get_mut(&network) else {
                continue;
            };
            let node_blocks = self.usage.blocks.entry(node).or_default();
            let block = node_blocks.entry(network).or_default();
            if block.is_some() {
                continue;
            }

            // An ingress block has two addresses: one for the node and one for its router.
            *block = if network == input.ingress {
                pool.allocate_block(1)
            } else {
                pool.allocate_container_block()
            };
            if block.is_none() {
                self.usage.constrained.insert(network);
            }
        }
    }

    /// Returns the nodes and networks that need a block, including those that have one.
    fn needed_blocks(
        &self,
        input: &AllocatorInput<'_>,
        tasks: &[PlannedTask<'_>],
    ) -> BTreeSet<(NodeId, ObjectId)> {
        let mut needed = self.usage.blocks_for(tasks);
        needed.retain(|(node, _)| input.nodes.contains_key(node));

        for (&id, node) in &input.nodes {
            if node.network.is_none() {
                continue;
            }

            needed.insert((id, input.ingress));
            for &network in node.attachments.iter().flat_map(|all| &all.networks) {
                if self.usage.is_attachable(network) {
                    needed.insert((id, network));
                }
            }
        }

        needed
    }
}

/// Orders the tasks that claim one address, field by field. The first task keeps the address.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Precedence {
    is_stopping: bool,
    is_provisional: bool,
    created: WallTime,
    id: TaskId,
}

impl Precedence {
    fn of(task: &Task) -> Self {
        Self {
            is_stopping: !task.desired.is_live(),
            is_provisional: task.is_provisional,
            created: task.created,
            id: task.id,
        }
    }
}

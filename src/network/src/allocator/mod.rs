//! The leader's allocation of subnets, virtual IPs, address blocks and task addresses.
//!
//! The allocator runs after the orchestrator in each plan, and completes its task assignments. A
//! task thus gets its node and its addresses in one write. If a network has no free address, the
//! task stays pending with that reason.
//!
//! The records are the only state: an address is in use while a record refers to it. A deposed
//! leader may have allocated an address that its successor never saw. Each leader therefore starts
//! at a random position, which makes a clash unlikely. Every plan also repairs clashes: a block
//! wins over a virtual IP, a virtual IP over a task, and an older task over a newer one.

mod pool;
mod subnets;
#[cfg(test)]
mod tests;

pub use subnets::{SubnetError, SubnetPlan};

use ipnet::Ipv4Net;
use peer_model::ids::{NodeId, ObjectId, ServiceId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::network::{Addresses, Attachments, NetworkSettings, NodeBlocks, NodeNetwork, Subnet, VirtualIps};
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

/// The state that a leader keeps between plans.
#[derive(Debug, Clone)]
pub struct Allocator {
    /// The offset at which the search for a free address starts on a network without a cursor.
    start: u32,
    cursors: BTreeMap<ObjectId, u32>,
    shortages: BTreeMap<ObjectId, String>,
}

impl Allocator {
    /// Creates the allocator of one term. `seed` must be random.
    pub fn new(seed: u32) -> Self {
        Self { start: seed, cursors: BTreeMap::new(), shortages: BTreeMap::new() }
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
    /// `services` has an entry for every service. It is `None` while the service's spec is missing.
    pub fn allocate(
        &mut self,
        input: &AllocatorInput<'_>,
        services: &BTreeMap<ServiceId, Option<ServiceNeeds>>,
        tasks: &mut [PlannedTask<'_>],
        now: WallTime,
    ) -> Vec<(Key, Option<Value>)> {
        let mut subnets = SubnetPlan::new(input);
        keep_subnets_in_use(input, tasks, &mut subnets);
        self.cursors.retain(|network, _| subnets.subnets.contains_key(network));
        let pools = subnets.subnets.iter().map(|(id, subnet)| (*id, AddressPool::new(subnet))).collect();
        let mut plan = Plan { allocator: self, input, services, subnets: &subnets, pools };

        // Claim everything that exists, in order of precedence, before allocating anything.
        let mut blocks = plan.claim_blocks();
        let mut virtual_ips = plan.claim_virtual_ips(tasks);
        plan.claim_tasks(tasks, now);
        plan.claim_standalone_containers();
        plan.allocate_virtual_ips(&mut virtual_ips);
        plan.allocate_task_addresses(tasks);
        plan.allocate_blocks(tasks, &mut blocks);
        plan.update_shortages(tasks);

        let blocks = blocks.into_iter().filter(|(_, blocks)| !blocks.is_empty());
        let blocks = blocks.map(|(node, blocks)| (node, NodeBlocks { node, blocks })).collect();
        let virtual_ips = virtual_ips.into_iter().filter(|(_, addresses)| !addresses.is_empty());
        let virtual_ips =
            virtual_ips.map(|(service, addresses)| (service, VirtualIps { service, addresses })).collect();
        let mut writes = Vec::new();
        writes.extend(writes_for(&input.subnets, subnets.subnets, Key::Subnet, Value::Subnet));
        writes.extend(writes_for(&input.blocks, blocks, Key::NodeBlocks, Value::NodeBlocks));
        writes.extend(writes_for(&input.virtual_ips, virtual_ips, Key::VirtualIps, Value::VirtualIps));
        writes
    }
}

/// Keeps the subnet of a removed network until its last task has finished, so that stopping tasks
/// stay connected. An operator's explicit request for that subnet takes precedence.
fn keep_subnets_in_use(input: &AllocatorInput<'_>, tasks: &[PlannedTask<'_>], plan: &mut SubnetPlan<'_>) {
    for (id, subnet) in &input.subnets {
        let is_used = || tasks.iter().any(|planned| !planned.is_finished && planned.task.addresses.contains_key(id));
        let is_planned = plan.subnets.contains_key(id) || plan.errors.contains_key(id);
        if !is_planned && plan.overlapping_network(subnet.prefix).is_none() && is_used() {
            plan.insert(Subnet::clone(subnet));
        }
    }
}

/// Returns the writes that turn the records `old` into `new`.
fn writes_for<K: Ord + Copy, V: PartialEq>(
    old: &BTreeMap<K, &V>,
    new: BTreeMap<K, V>,
    key: fn(K) -> Key,
    value: fn(V) -> Value,
) -> Vec<(Key, Option<Value>)> {
    let mut writes: Vec<_> = old.keys().filter(|id| !new.contains_key(id)).map(|id| (key(*id), None)).collect();
    let changed = new.into_iter().filter(|(id, record)| old.get(id) != Some(&record));
    writes.extend(changed.map(|(id, record)| (key(id), Some(value(record)))));
    writes
}

type Blocks = BTreeMap<NodeId, BTreeMap<ObjectId, Option<Ipv4Net>>>;

/// The state of one call of [`Allocator::allocate`].
struct Plan<'a> {
    allocator: &'a mut Allocator,
    input: &'a AllocatorInput<'a>,
    services: &'a BTreeMap<ServiceId, Option<ServiceNeeds>>,
    subnets: &'a SubnetPlan<'a>,
    pools: BTreeMap<ObjectId, AddressPool>,
}

impl Plan<'_> {
    fn claim(&mut self, network: ObjectId, address: Ipv4Addr) -> bool {
        self.pools.get_mut(&network).is_some_and(|pool| pool.claim(address))
    }

    fn allocate(&mut self, network: ObjectId) -> Option<Ipv4Addr> {
        let cursor = self.allocator.cursors.entry(network).or_insert(self.allocator.start);
        let pool = self.pools.get_mut(&network)?;
        let address = pool.allocate(cursor)?;
        if is_injected(Bug::DuplicateAddress) {
            pool.release(address);
            *cursor -= 1;
        }
        Some(address)
    }

    fn has_router(&self, node: NodeId) -> bool {
        self.input.nodes.get(&node).is_some_and(|node| node.network.is_some())
    }

    /// Returns the existing blocks that are still valid.
    fn claim_blocks(&mut self) -> Blocks {
        let mut kept = Blocks::new();
        for (node, record) in self.input.blocks.iter().filter(|(node, _)| self.input.nodes.contains_key(node)) {
            let mut blocks = record.blocks.clone();
            blocks.retain(|network, block| {
                let has_blocks = *network == self.input.ingress || self.is_attachable(*network);
                let pool = self.pools.get_mut(network).filter(|_| has_blocks);
                pool.is_some_and(|pool| block.is_none_or(|block| pool.claim_block(block)))
            });
            kept.insert(*node, blocks);
        }
        kept
    }

    fn is_attachable(&self, network: ObjectId) -> bool {
        self.subnets.subnets.get(&network).is_some_and(|subnet| subnet.attachable)
    }

    /// Returns the existing virtual IPs that are still needed. A service keeps its virtual IP on a
    /// network that it is leaving until its last task there has been replaced.
    fn claim_virtual_ips(&mut self, tasks: &[PlannedTask<'_>]) -> BTreeMap<ServiceId, Addresses> {
        let live = tasks.iter().map(|planned| &planned.task).filter(|task| task.desired.is_live());
        let in_use: BTreeSet<(ServiceId, ObjectId)> =
            live.flat_map(|task| task.addresses.keys().map(|network| (task.service, *network))).collect();
        let mut kept = BTreeMap::new();
        for (service, record) in &self.input.virtual_ips {
            let Some(needs) = self.services.get(service) else { continue };
            let mut addresses = record.addresses.clone();
            addresses.retain(|network, address| {
                let is_needed = needs.as_ref().is_none_or(|needs| {
                    let is_leaving = *network != self.input.ingress && in_use.contains(&(*service, *network));
                    needs.needs_virtual_ips && is_leaving || self.virtual_ip_networks(needs).any(|n| n == *network)
                });
                is_needed && self.claim(*network, *address)
            });
            kept.insert(*service, addresses);
        }
        kept
    }

    fn virtual_ip_networks<'n>(&self, needs: &'n ServiceNeeds) -> impl Iterator<Item = ObjectId> + use<'n> {
        let networks = needs.networks.iter().copied().chain(needs.publishes.then_some(self.input.ingress));
        networks.filter(|_| needs.needs_virtual_ips)
    }

    /// Claims the addresses of the existing tasks, and repairs the live tasks that cannot keep one.
    fn claim_tasks(&mut self, tasks: &mut [PlannedTask<'_>], now: WallTime) {
        let mut addressed: Vec<_> = tasks.iter_mut().filter(|planned| !planned.task.addresses.is_empty()).collect();
        addressed.sort_by_key(|planned| precedence(&planned.task));
        for planned in addressed {
            let mut lost = Vec::new();
            for (network, address) in &planned.task.addresses {
                if planned.is_finished {
                    self.pools.entry(*network).and_modify(|pool| pool.retire(*address));
                } else if !self.claim(*network, *address) && planned.task.desired.is_live() {
                    lost.push((*network, *address));
                }
            }
            for (network, address) in lost.into_iter().filter(|_| !is_injected(Bug::DuplicateAddress)) {
                if network == self.input.ingress {
                    planned.task.to_mut().addresses.remove(&network);
                } else {
                    // A container's address cannot change, so the orchestrator must replace it.
                    let task = planned.task.to_mut();
                    (task.desired, task.updated) = (DesiredState::Shutdown, now);
                    let subnet = self.subnets.subnets.get(&network).or(self.input.subnets.get(&network).copied());
                    let name = subnet.map_or_else(|| network.to_string(), |subnet| subnet.name.clone());
                    task.message = format!("address {address} is no longer available on network {name}");
                }
            }
        }
    }

    fn claim_standalone_containers(&mut self) {
        let containers = self.input.nodes.values().filter_map(|node| node.attachments).flat_map(|a| &a.containers);
        for (network, (address, _)) in containers.flat_map(|container| &container.networks) {
            self.claim(*network, *address);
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
        let ingress = self.input.ingress;
        for planned in tasks.iter_mut().filter(|planned| planned.task.desired.is_live() && !planned.is_finished) {
            if !planned.task.node.is_some_and(|node| self.has_router(node)) {
                continue;
            }
            match planned.new_networks.as_deref().map(|networks| self.allocate_all(networks)) {
                None => {}
                Some(Ok(addresses)) => planned.task.to_mut().addresses = addresses,
                Some(Err(network)) => {
                    let task = planned.task.to_mut();
                    (task.node, task.message) = (None, self.pending_reason(network));
                    self.allocator.shortages.insert(network, task.message.clone());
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
                for (network, address) in addresses {
                    self.pools.entry(network).and_modify(|pool| pool.release(address));
                }
                return Err(*network);
            };
            addresses.insert(*network, address);
        }
        Ok(addresses)
    }

    /// Ends the shortages of networks that have a free address, and all of them once no task waits.
    fn update_shortages(&mut self, tasks: &[PlannedTask<'_>]) {
        let is_waiting = |planned: &PlannedTask<'_>| planned.task.node.is_none() && planned.task.desired.is_live();
        for network in std::mem::take(&mut self.allocator.shortages).into_keys() {
            if !self.pools.get(&network).is_some_and(AddressPool::has_free_address) && tasks.iter().any(is_waiting) {
                let reason = self.pending_reason(network);
                self.allocator.shortages.insert(network, reason);
            }
        }
    }

    fn pending_reason(&self, network: ObjectId) -> String {
        if let Some(Subnet { name, range, .. }) = self.subnets.subnets.get(&network) {
            return format!("network {name} has no free address in {range}: use a larger subnet, or fewer tasks");
        }
        let name = self.input.networks.iter().find(|object| object.id == network).map(|object| &object.name);
        match (name, self.subnets.errors.get(&network)) {
            (Some(name), Some(error)) => format!("network {name} has no subnet: {error}"),
            _ => format!("network {network} does not exist"),
        }
    }

    /// Gives each node a block on the ingress network and on the attachable networks that it uses.
    /// The engine fixes a bridge's block at creation, so a node needs it even for a task.
    fn allocate_blocks(&mut self, tasks: &[PlannedTask<'_>], blocks: &mut Blocks) {
        let mut needed: BTreeSet<(NodeId, ObjectId)> = BTreeSet::new();
        for (id, node) in self.input.nodes.iter().filter(|(_, node)| node.network.is_some()) {
            let attached = node.attachments.iter().flat_map(|attachments| &attachments.networks);
            needed.extend(attached.filter(|network| self.is_attachable(**network)).map(|network| (*id, *network)));
            needed.insert((*id, self.input.ingress));
        }
        for task in tasks.iter().filter(|planned| !planned.is_finished).map(|planned| &planned.task) {
            let attachable = task.addresses.keys().filter(|network| self.is_attachable(**network));
            let node = task.node.filter(|node| self.input.nodes.contains_key(node));
            needed.extend(attachable.filter_map(|network| Some((node?, *network))));
        }
        for (node, network) in needed {
            let Some(pool) = self.pools.get_mut(&network) else { continue };
            let block = blocks.entry(node).or_default().entry(network).or_default();
            if block.is_none() {
                *block = if network == self.input.ingress {
                    pool.allocate_block(1)
                } else {
                    pool.allocate_container_block()
                };
            }
        }
    }
}

/// Orders the tasks that claim one address. The first keeps it.
fn precedence(task: &Task) -> (bool, bool, WallTime, TaskId) {
    (!task.desired.is_live(), task.is_provisional, task.created, task.id)
}

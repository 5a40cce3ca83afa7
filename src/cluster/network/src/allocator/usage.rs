//! The allocator's record of the addresses that are in use, which it keeps between runs.
//!
//! It lets a run visit only the changed tasks and services. That is not enough on a *constrained*
//! network, where one change can affect other records, so a run also notes the networks it touches.
//!
//! A *fixed* address is a virtual IP that a service requests. It must be one that the network
//! *reserves*, which excludes it from ordinary allocation.

use super::pool::AddressPool;
use super::{AllocatorInput, Changes, PlannedTask, ServiceNeeds, SubnetPlan, Writes, writes_for};
use ipnet::Ipv4Net;
use peer_model::ids::{NodeId, ObjectId, ServiceId, TaskId};
use peer_model::networks::{Addresses, NodeBlocks, Subnet, VirtualIps};
use peer_model::record::{Key, Value};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// The networks, and the addresses that are in use on them.
#[derive(Debug, Clone)]
pub(super) struct Usage {
    pub(super) ingress: ObjectId,
    pub(super) subnets: BTreeMap<ObjectId, Subnet>,
    /// The name of each network that has or had a subnet.
    pub(super) names: BTreeMap<ObjectId, String>,
    /// Why each of the other networks has no subnet.
    pub(super) errors: BTreeMap<ObjectId, String>,
    pub(super) pools: BTreeMap<ObjectId, AddressPool>,
    /// The nodes that take part in the cluster network.
    pub(super) routers: BTreeSet<NodeId>,
    pub(super) blocks: Blocks,
    virtual_ips: BTreeMap<ServiceId, Addresses>,
    /// The addresses of the unfinished tasks.
    tasks: BTreeMap<TaskId, (ServiceId, Addresses)>,
    /// The live tasks of each service on each network.
    live_tasks: BTreeSet<LiveTask>,
    /// The live tasks that have no node.
    waiting: BTreeSet<TaskId>,
    /// The networks on which one change can affect other records: those that are full, that had one
    /// address in two records, or that were removed.
    pub(super) constrained: BTreeSet<ObjectId>,
    /// The networks that the current run has used.
    pub(super) touched: BTreeSet<ObjectId>,
}

/// Each node's block on each network. It is `None` if the network had no room for one.
type Blocks = BTreeMap<NodeId, BTreeMap<ObjectId, Option<Ipv4Net>>>;

/// The presence of a live task on a network. It is ordered by service, and then by network.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct LiveTask {
    service: ServiceId,
    network: ObjectId,
    task: TaskId,
}

impl Usage {
    /// Plans the subnets. No address is in use yet.
    pub(super) fn new(input: &AllocatorInput<'_>, tasks: &[PlannedTask<'_>]) -> Self {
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

    /// Returns true if containers that are not tasks may join the network.
    pub(super) fn is_attachable(&self, network: ObjectId) -> bool {
        self.subnets
            .get(&network)
            .is_some_and(|subnet| subnet.attachable)
    }

    /// Returns true if a task that was waiting has been assigned, stopped or deleted.
    pub(super) fn has_task_stopped_waiting(
        &self,
        changes: &Changes<'_>,
        tasks: &[PlannedTask<'_>],
    ) -> bool {
        tasks
            .iter()
            .filter(|planned| !planned.is_waiting())
            .map(|planned| &planned.task.id)
            .chain(&changes.deleted_tasks)
            .any(|id| self.waiting.contains(id))
    }

    /// Releases the addresses of `tasks`, of the deleted tasks and of the changed services.
    pub(super) fn release_changed(&mut self, changes: &Changes<'_>, tasks: &[PlannedTask<'_>]) {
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

    /// Returns the nodes and networks on which `tasks` need a block. Tasks do not take their
    /// addresses from the block. But a task makes the engine create the network's bridge on its
    /// node, and the bridge's block cannot be set afterwards.
    pub(super) fn blocks_for(&self, tasks: &[PlannedTask<'_>]) -> BTreeSet<(NodeId, ObjectId)> {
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
    pub(super) fn lacks_block_for(&self, tasks: &[PlannedTask<'_>]) -> bool {
        self.blocks_for(tasks).iter().any(|(node, network)| {
            let blocks = self.blocks.get(node);
            blocks.is_none_or(|blocks| !blocks.contains_key(network))
        })
    }

    /// Returns the records of the nodes that have blocks.
    pub(super) fn block_records(&self) -> BTreeMap<NodeId, NodeBlocks> {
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
    pub(super) fn with_pool<T>(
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
    pub(super) fn claim(&mut self, network: ObjectId, address: Ipv4Addr) -> bool {
        self.with_pool(network, |pool| pool.claim(address).then_some(()))
            .is_some()
    }

    /// Like [`Self::claim`], for an address that the network reserves.
    pub(super) fn claim_reserved(&mut self, network: ObjectId, address: Ipv4Addr) -> bool {
        self.with_pool(network, |pool| pool.claim_reserved(address).then_some(()))
            .is_some()
    }

    /// Replaces a service's address on `network` with `fixed`, unless another service has that.
    pub(super) fn take_fixed_address(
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
    pub(super) fn fixed_address(
        &self,
        needs: &ServiceNeeds,
        network: ObjectId,
    ) -> Option<Ipv4Addr> {
        self.pools
            .get(&network)?
            .find_reserved(&needs.fixed_addresses)
    }

    pub(super) fn release(&mut self, addresses: &Addresses) {
        for (network, address) in addresses {
            self.touched.insert(*network);
            if let Some(pool) = self.pools.get_mut(network) {
                pool.release(*address);
            }
        }
    }

    /// Records the addresses of a finished task, so that they are reused last.
    pub(super) fn retire(&mut self, addresses: &Addresses) {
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
    pub(super) fn index_tasks(&mut self, tasks: &[PlannedTask<'_>]) {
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
    pub(super) fn has_live_task(&self, service: ServiceId, network: ObjectId) -> bool {
        // With the lowest task id, the search starts at the first entry of this service and
        // network.
        let lowest = LiveTask {
            service,
            network,
            task: TaskId::from_u128(0),
        };
        let next = self.live_tasks.range(lowest..).next();
        next.is_some_and(|live| live.service == service && live.network == network)
    }

    /// Records the result of a run, and returns the writes that turn `stored` into `virtual_ips`.
    pub(super) fn record(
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

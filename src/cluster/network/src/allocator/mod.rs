//! The leader's allocation of subnets, virtual IPs, address blocks and task addresses.
//!
//! In each *plan*, which is one round of the leader's decisions, the allocator runs after the
//! orchestrator and completes its task assignments. A task thus gets its node and its addresses in
//! one write. If a network has no free address, the task stays pending with that reason.
//!
//! The records are the only state: an address is in use while a record refers to it. A deposed
//! leader may have allocated an address that its successor never saw. Each leader therefore starts
//! at a random position, which makes a *clash* (one address in two records) unlikely. The allocator
//! also repairs clashes: a block wins over a virtual IP, a virtual IP over a task, and an older
//! task over a newer one.
//!
//! [`Allocator::allocate`] rebuilds the address pools from all records. [`Allocator::update`] keeps
//! the pools and visits only the changed tasks and services. It declines any change that could
//! affect other records, such as a clash or a freed address on a full network.
//!
//! A run first marks the existing addresses as used (`claims`), and then hands out the missing ones
//! (`allocation`). `usage` holds the result.

mod allocation;
mod claims;
mod pool;
mod subnets;
#[cfg(test)]
mod tests;
mod usage;

pub use subnets::{SubnetError, SubnetPlan};

use ipnet::Ipv4Net;
use peer_model::ids::{NodeId, ObjectId, ServiceId, TaskId};
use peer_model::networks::{
    Attachments, NetworkSettings, NodeBlocks, NodeNetwork, Subnet, VirtualIps,
};
use peer_model::record::{Key, Value};
use peer_model::secrets::Object;
use peer_model::tasks::Task;
use peer_model::time::WallTime;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use usage::Usage;

/// The records about networks and nodes that the allocator reads.
pub struct AllocatorInput<'a> {
    /// The id of the ingress network, which carries published ports between nodes.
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
    /// reserves it, which excludes it from ordinary allocation.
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
    /// `None` means that the service has no such record.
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

        // Claim (mark as used) everything that exists, in order of precedence, before allocating
        // anything.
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

        // A network's shortage of addresses ends when no task is waiting any more, which only a
        // full run checks.
        if !self.shortages.is_empty() && usage.has_task_stopped_waiting(changes, tasks) {
            return None;
        }

        // Release the addresses of everything that has changed, and then mark them as used again.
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
        // `touched` has the networks that this run used. `constrained` has those that are full, had
        // a clash or were removed.
        let affects_other_records = !usage.touched.is_disjoint(&usage.constrained);
        if affects_other_records || usage.lacks_block_for(tasks) {
            return None;
        }

        let writes = usage.record(tasks, &stored, virtual_ips);
        self.usage = Some(usage);
        Some(writes)
    }
}

/// Returns the message of a task that waits for a free address in `subnet`.
fn shortage_reason(subnet: &Subnet) -> String {
    let Subnet { name, range, .. } = subnet;
    format!("network {name} has no free address in {range}: use a larger subnet, or fewer tasks")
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

/// The state of one run of the allocator.
struct AllocatorRun<'a> {
    allocator: &'a mut Allocator,
    services: &'a Services,
    usage: Usage,
}

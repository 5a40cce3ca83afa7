//! Address checks. They use only the records and the simulated engines, not the allocator.
//!
//! - N1: no address has two owners, and subnets do not overlap.
//! - N4: the leader has allocated every subnet and virtual IP for which there is room.
//! - N5: a task's containers have the addresses of its record, in every attempt.

use crate::invariants::Violation;
use crate::sim::context::Context;
use crate::sim::engine::overlay_addresses;
use crate::sim::node::{Node, Nodes};
use peer_core::Core;
use peer_model::engine::ContainerPlan;
use peer_model::ids::{ClusterId, NodeId, ObjectId, ServiceId, TaskId};
use peer_model::networks::{Addresses, Ipv4Net, NetworkSpec, Subnet};
use peer_model::record::{Key, Record, Value};
use peer_model::secrets::ObjectKind;
use peer_model::spec::{EndpointMode, ServiceSpec};
use peer_model::tasks::TaskReason;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// What an address belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Owner {
    /// The first or last address of a subnet, its gateway or its router.
    Subnet,
    Block(NodeId),
    VirtualIp(ServiceId),
    LiveTask(TaskId),
}

/// An address or a block of addresses that has an owner.
struct Allocation {
    prefix: Ipv4Net,
    network: ObjectId,
    owner: Owner,
}

impl Allocation {
    fn new(prefix: impl Into<Ipv4Net>, network: ObjectId, owner: Owner) -> Self {
        Self {
            prefix: prefix.into(),
            network,
            owner,
        }
    }
}

/// The history of the tasks' addresses.
#[derive(Debug, Default)]
pub struct AddressChecker {
    /// The addresses of each task's first container.
    first_addresses: BTreeMap<TaskId, Addresses>,
    /// The task whose container last had each address.
    last_users: BTreeMap<Ipv4Addr, TaskId>,
}

impl AddressChecker {
    /// Checks N5 when node `n` creates a container.
    pub fn check_create(
        &mut self,
        ctx: &mut Context,
        nodes: &Nodes,
        n: usize,
        plan: &ContainerPlan,
    ) {
        // The engine refuses a container on a removed network.
        if plan
            .networks
            .iter()
            .any(|network| network.spec_json.is_none())
        {
            return;
        }

        let task = plan.task;
        let addresses: Addresses = overlay_addresses(plan).collect();
        let expected = if nodes[n].router.is_present {
            plan.spec.container.networks.len()
        } else {
            0
        };
        let record = nodes[n]
            .core
            .as_ref()
            .and_then(|core| core.inspect().store().task(task));
        let is_recorded =
            |(network, ip)| record.is_none_or(|record| record.addresses.get(network) == Some(ip));
        if addresses.len() != expected || !addresses.iter().all(is_recorded) {
            ctx.report_violation("N5", || {
                format!(
                    "n{n} creates a container with {addresses:?} \
                     instead of {expected} addresses of {record:?}"
                )
            });
        }

        for address in addresses.values() {
            let last_user = self.last_users.insert(*address, task);
            if last_user.is_some_and(|last| last != task) {
                ctx.coverage.hit("an address was reused by another task");
            }
        }
        if plan.attempt > 0 && !addresses.is_empty() {
            ctx.coverage
                .hit("a container was restarted with its address");
        }

        let first = self
            .first_addresses
            .entry(task)
            .or_insert_with(|| addresses.clone());
        if *first != addresses {
            ctx.report_violation("N5", || {
                format!("n{n} restarts {task:?} with {addresses:?}, but it had {first:?}")
            });
        }
    }
}

/// Checks N1 if `new_records`, which node `n` has just written, are the result of a plan.
pub fn check_decisions(ctx: &mut Context, n: usize, core: &Core, new_records: &[&Record]) {
    for record in new_records {
        match &record.value {
            Some(Value::Task(task)) if matches!(task.reason, TaskReason::NoAddress(_)) => {
                ctx.coverage.hit("a task was waiting for an address");
            }
            Some(Value::Task(task)) if task.reason == TaskReason::AddressLost => {
                ctx.coverage
                    .hit("a task was replaced because it lost its address");
            }
            None if matches!(record.key, Key::Subnet(_)) => {
                ctx.coverage.hit("a subnet was released")
            }
            _ => {}
        }
    }

    if new_records.iter().any(|record| is_planned(record)) {
        check_leader(ctx, n, core);
    }
}

/// Returns whether a record results from a leader's plan.
fn is_planned(record: &Record) -> bool {
    if matches!(record.key, Key::VoterSet | Key::CanaryReport(..)) {
        return false;
    }

    record.key.is_leader_owned() && !record.is_provisional_task()
}

/// Checks N1 for the records of the leader `n`, which has planned since it last received a record.
pub fn check_leader(ctx: &mut Context, n: usize, core: &Core) {
    if let Some(conflict) = find_conflict(core) {
        ctx.report_violation("N1", || {
            format!("in the records of the leader n{n}, {conflict}")
        });
    }
}

/// Returns the subnet of a network in a node's records.
pub fn subnet_of(core: &Core, network: ObjectId) -> Option<&Subnet> {
    if let Value::Subnet(subnet) = core.inspect().store().get(&Key::Subnet(network))? {
        Some(subnet)
    } else {
        None
    }
}

/// Returns the id of the network with this name. A release refers to a network by its id.
pub fn network_id(cluster: ClusterId, name_or_id: &str) -> ObjectId {
    let by_name = || ObjectId::from_name(cluster, ObjectKind::Network, name_or_id);
    name_or_id.parse().unwrap_or_else(|_| by_name())
}

/// Returns everything that has an owner in a node's records.
fn allocations(core: &Core) -> Vec<Allocation> {
    let store = core.inspect().store();
    let mut all = Vec::new();

    for subnet in store.subnets() {
        let fixed = [
            subnet.prefix.network(),
            subnet.gateway,
            subnet.router,
            subnet.prefix.broadcast(),
        ];
        for ip in fixed {
            all.push(Allocation::new(ip, subnet.network, Owner::Subnet));
        }
    }

    for value in store.address_values() {
        match value {
            Value::VirtualIps(record) => {
                for (network, ip) in &record.addresses {
                    all.push(Allocation::new(
                        *ip,
                        *network,
                        Owner::VirtualIp(record.service),
                    ));
                }
            }
            Value::NodeBlocks(record) => {
                for (network, block) in &record.blocks {
                    if let Some(block) = block {
                        all.push(Allocation::new(*block, *network, Owner::Block(record.node)));
                    }
                }
            }
            _ => {}
        }
    }

    for task in store.tasks().filter(|task| task.desired.is_live()) {
        // A task that will not run again keeps its slot, but has no container that uses an address.
        if task.is_finished(store.status_of(task)) {
            continue;
        }

        for (network, ip) in &task.addresses {
            all.push(Allocation::new(*ip, *network, Owner::LiveTask(task.id)));
        }
    }

    all
}

/// Returns the owner of an address.
fn owner_of(allocations: &[Allocation], ip: Ipv4Addr) -> Option<Owner> {
    let allocation = allocations
        .iter()
        .find(|allocation| allocation.prefix.contains(&ip))?;
    Some(allocation.owner)
}

fn intersect(a: Ipv4Net, b: Ipv4Net) -> bool {
    a.network() <= b.broadcast() && b.network() <= a.broadcast()
}

/// Describes overlapping subnets, an address outside its subnet, or an address with two owners.
fn find_conflict(core: &Core) -> Option<String> {
    let subnets: Vec<&Subnet> = core.inspect().store().subnets().collect();
    for (index, subnet) in subnets.iter().enumerate() {
        let mut earlier = subnets[..index].iter();
        if let Some(other) = earlier.find(|other| intersect(subnet.prefix, other.prefix)) {
            return Some(format!(
                "subnet {} of {} overlaps {} of {}",
                subnet.prefix, subnet.name, other.prefix, other.name
            ));
        }
    }

    let mut allocations = allocations(core);
    for Allocation {
        prefix,
        network,
        owner,
    } in &allocations
    {
        let is_inside = subnets
            .iter()
            .any(|subnet| subnet.network == *network && subnet.prefix.contains(prefix));
        if !is_inside {
            return Some(format!(
                "{prefix} of {owner:?} is outside the subnet of its network"
            ));
        }
    }

    // If any two prefixes overlap, two neighbors in this order do.
    allocations.sort_unstable_by_key(|allocation| allocation.prefix.network());
    for (first, second) in allocations.iter().zip(allocations.iter().skip(1)) {
        if intersect(first.prefix, second.prefix) {
            return Some(format!(
                "{} belongs to {:?} and to {:?}",
                second.prefix.addr(),
                first.owner,
                second.owner
            ));
        }
    }

    None
}

/// Returns whether a network has a subnet with a free address. A task keeps its address until it
/// has ended.
fn has_free_address(core: &Core, network: ObjectId) -> bool {
    let Some(subnet) = subnet_of(core, network) else {
        return false;
    };

    let store = core.inspect().store();
    let allocations = allocations(core);
    let held: BTreeSet<Ipv4Addr> = store
        .tasks()
        .filter(|task| {
            !store
                .status_of(task)
                .is_some_and(|status| status.has_ended())
        })
        .filter_map(|task| task.addresses.get(&network).copied())
        .collect();

    subnet
        .range
        .hosts()
        .any(|ip| !held.contains(&ip) && owner_of(&allocations, ip).is_none())
}

/// Returns whether each network of a spec has a free address.
pub fn has_free_addresses(core: &Core, spec: &ServiceSpec) -> bool {
    spec.task.container.networks.iter().all(|reference| {
        let network = network_id(core.inspect().cluster_id(), &reference.target);
        subnet_of(core, network).is_some() && has_free_address(core, network)
    })
}

/// Describes an address that two containers share (N1), or a missing or leftover allocation (N4).
/// `core` is the leader of a converged cluster.
pub fn unsettled_address(nodes: &Nodes, core: &Core) -> Option<Violation> {
    if let Some(conflict) = find_conflict(core).or_else(|| shared_address(nodes, core)) {
        return Some(Violation::new("N1", conflict));
    }

    let problem = wrong_subnet(core).or_else(|| wrong_virtual_ip(core))?;
    Some(Violation::new("N4", problem))
}

/// Describes a running container whose address the records give to another owner.
fn shared_address(nodes: &Nodes, core: &Core) -> Option<String> {
    let allocations = allocations(core);
    for node in nodes.iter().filter(|node| !node.gone) {
        for (ip, user) in used_addresses(node) {
            let owner = owner_of(&allocations, ip);
            if owner != Some(user) {
                return Some(format!(
                    "{user:?} uses {ip} on n{}, but its owner is {owner:?}",
                    node.index
                ));
            }
        }
    }

    None
}

/// Returns the addresses of a machine's running containers, each with the owner that it must have.
fn used_addresses(node: &Node) -> Vec<(Ipv4Addr, Owner)> {
    let mut used = Vec::new();
    for container in node.engine.containers.values().filter(|c| c.is_running()) {
        for (_, ip) in overlay_addresses(&container.plan) {
            used.push((ip, Owner::LiveTask(container.plan.task)));
        }
    }
    for container in node.standalone.containers.values() {
        if let Some(ip) = container.address {
            used.push((ip, Owner::Block(node.id)));
        }
    }

    used
}

/// Describes a network whose subnet differs from its spec, or a subnet that should be released.
fn wrong_subnet(core: &Core) -> Option<String> {
    let store = core.inspect().store();
    for network in store.objects(ObjectKind::Network) {
        // The core rejects a request with an invalid spec, so it must never store one.
        let Ok(spec) = NetworkSpec::parse(&network.spec_json) else {
            return Some(format!("network {} has an invalid spec", network.spec_json));
        };

        let subnet = subnet_of(core, network.id);
        if !is_right_subnet(core, &spec, subnet) {
            return Some(format!(
                "network {} has the subnet {subnet:?}",
                network.spec_json
            ));
        }
    }

    let leftover = store
        .subnets()
        .filter(|subnet| store.object(ObjectKind::Network, subnet.network).is_none())
        .find(|subnet| !is_network_used(core, subnet.network))?;
    Some(format!(
        "the removed network {} keeps its subnet",
        leftover.name
    ))
}

/// Returns whether a network with this spec may have `subnet` in a converged cluster.
fn is_right_subnet(core: &Core, spec: &NetworkSpec, subnet: Option<&Subnet>) -> bool {
    // A network stays without a subnet only if it requests one that overlaps another.
    let Some(subnet) = subnet else {
        let store = core.inspect().store();
        return spec.subnet.is_some_and(|requested| {
            store
                .subnets()
                .any(|other| intersect(other.prefix, requested))
        });
    };

    let has_options = subnet.internal == spec.internal && subnet.attachable == spec.attachable;
    let has_prefix = spec
        .subnet
        .is_none_or(|requested| requested == subnet.prefix);
    has_options && has_prefix
}

/// Returns whether this is the ingress network, or a task that may run has an address on it.
fn is_network_used(core: &Core, network: ObjectId) -> bool {
    if network == ObjectId::ingress(core.query().cluster().id) {
        return true;
    }

    let store = core.inspect().store();
    store.tasks().any(|task| {
        let status = store.status_of(task);
        let may_run = !task.is_finished(status);
        task.addresses.contains_key(&network) && may_run
    })
}

/// Describes a service that lacks a virtual IP, or has one that it should not have.
fn wrong_virtual_ip(core: &Core) -> Option<String> {
    let store = core.inspect().store();
    for value in store.address_values() {
        if let Value::VirtualIps(record) = value
            && store.service(record.service).is_none()
        {
            return Some(format!(
                "the removed service {:?} keeps its virtual IPs",
                record.service
            ));
        }
    }

    let cluster = core.query().cluster().id;
    for service in core.query().services() {
        for reference in &service.spec.task.container.networks {
            let network = network_id(cluster, &reference.target);
            let has_virtual_ip = service.virtual_ips.contains_key(&network);
            let is_wrong = if service.spec.endpoint_mode == EndpointMode::Vip {
                !has_virtual_ip && has_free_address(core, network)
            } else {
                has_virtual_ip
            };

            if is_wrong {
                return Some(format!(
                    "service {} on {} has the virtual IPs {:?}",
                    service.service.name, reference.target, service.virtual_ips
                ));
            }
        }
    }

    None
}

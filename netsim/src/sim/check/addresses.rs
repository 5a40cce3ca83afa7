//! Address checks. They use only the records and the simulated engines, not the allocator.
//!
//! - N1: no address has two owners, and subnets do not overlap.
//! - N4: the leader has allocated every subnet and virtual IP for which there is room.
//! - N5: a task's containers have the addresses of its record, in every attempt.

use crate::sim::context::Context;
use crate::sim::engine::overlay_addresses;
use crate::sim::node::Nodes;
use peer_core::Core;
use peer_model::engine::ContainerPlan;
use peer_model::ids::{ClusterId, NodeId, ObjectId, ServiceId, TaskId};
use peer_model::network::{Addresses, Ipv4Net, NetworkSpec, Subnet};
use peer_model::object::ObjectKind;
use peer_model::record::{Key, Record, Value};
use peer_model::spec::{EndpointMode, ServiceSpec};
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
        let (task, addresses) = (plan.task, overlay_addresses(plan).collect::<Addresses>());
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
                format!("n{n} creates a container with {addresses:?} instead of {expected} addresses of {record:?}")
            });
        }
        for address in addresses.values() {
            if self
                .last_users
                .insert(*address, task)
                .is_some_and(|last| last != task)
            {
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
            Some(Value::Task(task)) if task.message.contains("has no free address") => {
                ctx.coverage.hit("a task was waiting for an address");
            }
            Some(Value::Task(task)) if task.message.contains("is no longer available") => {
                ctx.coverage
                    .hit("a task was replaced because it lost its address");
            }
            None if matches!(record.key, Key::Subnet(_)) => {
                ctx.coverage.hit("a subnet was released")
            }
            _ => {}
        }
    }
    let is_planned =
        |key: &Key| key.is_leader_owned() && !matches!(key, Key::VoterSet | Key::CanaryReport(..));
    if new_records
        .iter()
        .any(|record| is_planned(&record.key) && !record.is_provisional_task())
    {
        check_leader(ctx, n, core);
    }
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

/// Returns the id of the network with this name.
pub fn network_id(cluster: ClusterId, name: &str) -> ObjectId {
    ObjectId::from_name(cluster, ObjectKind::Network, name)
}

/// Returns every prefix that has an owner, with its network.
fn owned_prefixes(core: &Core) -> Vec<(Ipv4Net, ObjectId, Owner)> {
    let store = core.inspect().store();
    let mut owned = Vec::new();
    for subnet in store.subnets() {
        let fixed = [
            subnet.prefix.network(),
            subnet.gateway,
            subnet.router,
            subnet.prefix.broadcast(),
        ];
        owned.extend(fixed.map(|ip| (ip.into(), subnet.network, Owner::Subnet)));
    }
    for value in store.address_values() {
        match value {
            Value::VirtualIps(record) => {
                let owner = Owner::VirtualIp(record.service);
                owned.extend(
                    record
                        .addresses
                        .iter()
                        .map(|(network, ip)| ((*ip).into(), *network, owner)),
                );
            }
            Value::NodeBlocks(record) => {
                let owner = Owner::Block(record.node);
                owned.extend(
                    record
                        .blocks
                        .iter()
                        .filter_map(|(network, block)| Some(((*block)?, *network, owner))),
                );
            }
            _ => {}
        }
    }
    for task in store.tasks().filter(|task| task.desired.is_live()) {
        owned.extend(
            task.addresses
                .iter()
                .map(|(network, ip)| ((*ip).into(), *network, Owner::LiveTask(task.id))),
        );
    }
    owned
}

fn intersect(a: Ipv4Net, b: Ipv4Net) -> bool {
    a.network() <= b.broadcast() && b.network() <= a.broadcast()
}

/// Describes overlapping subnets, an address outside its subnet, or an address with two owners.
fn find_conflict(core: &Core) -> Option<String> {
    let subnets: Vec<&Subnet> = core.inspect().store().subnets().collect();
    for (index, a) in subnets.iter().enumerate() {
        if let Some(b) = subnets[..index]
            .iter()
            .find(|b| intersect(a.prefix, b.prefix))
        {
            return Some(format!(
                "subnet {} of {} overlaps {} of {}",
                a.prefix, a.name, b.prefix, b.name
            ));
        }
    }
    let mut owned = owned_prefixes(core);
    for (prefix, network, owner) in &owned {
        if !subnets
            .iter()
            .any(|subnet| subnet.network == *network && subnet.prefix.contains(prefix))
        {
            return Some(format!(
                "{prefix} of {owner:?} is outside the subnet of its network"
            ));
        }
    }
    owned.sort_unstable_by_key(|(prefix, ..)| prefix.network());
    let pair = owned
        .windows(2)
        .find(|pair| intersect(pair[0].0, pair[1].0))?;
    Some(format!(
        "{} belongs to {:?} and to {:?}",
        pair[1].0.addr(),
        pair[0].2,
        pair[1].2
    ))
}

/// Returns whether a network has a subnet with a free address. A task keeps its address until it
/// has ended.
fn has_free_address(core: &Core, network: ObjectId) -> bool {
    let Some(subnet) = subnet_of(core, network) else {
        return false;
    };
    let store = core.inspect().store();
    let owned = owned_prefixes(core);
    let stopping = store.tasks().filter(|task| {
        !store
            .status_of(task)
            .is_some_and(|status| status.has_ended())
    });
    let held: BTreeSet<Ipv4Addr> = stopping
        .filter_map(|task| task.addresses.get(&network).copied())
        .collect();
    subnet
        .range
        .hosts()
        .any(|ip| !held.contains(&ip) && !owned.iter().any(|(prefix, ..)| prefix.contains(&ip)))
}

/// Returns whether each network of a spec has a free address.
pub fn has_free_addresses(core: &Core, spec: &ServiceSpec) -> bool {
    let mut subnets = spec.task.container.networks.iter().map(|reference| {
        core.inspect()
            .store()
            .subnets()
            .find(|subnet| subnet.name == reference.target)
            .map(|subnet| subnet.network)
    });
    subnets.all(|network| network.is_some_and(|network| has_free_address(core, network)))
}

/// Describes an address that two containers share (N1), or a missing or leftover allocation (N4).
/// `core` is the leader of a converged cluster.
pub fn unsettled_address(nodes: &Nodes, core: &Core) -> Option<(&'static str, String)> {
    let conflict = find_conflict(core).or_else(|| shared_address(nodes, core));
    conflict
        .map(|text| ("N1", text))
        .or_else(|| Some(("N4", wrong_subnet(core).or_else(|| wrong_virtual_ip(core))?)))
}

/// Describes a running container whose address the records give to another owner.
fn shared_address(nodes: &Nodes, core: &Core) -> Option<String> {
    let owned = owned_prefixes(core);
    let owner_of = |ip: Ipv4Addr| {
        owned
            .iter()
            .find(|(prefix, ..)| prefix.contains(&ip))
            .map(|(.., owner)| *owner)
    };
    for node in nodes.iter().filter(|node| !node.gone) {
        let running = node
            .engine
            .containers
            .values()
            .filter(|container| container.is_running());
        let tasks = running.flat_map(|c| {
            overlay_addresses(&c.plan).map(|(_, ip)| (ip, Owner::LiveTask(c.plan.task)))
        });
        let standalone = node
            .standalone
            .containers
            .values()
            .filter_map(|c| Some((c.address?, Owner::Block(node.id))));
        if let Some((ip, user)) = tasks
            .chain(standalone)
            .find(|(ip, user)| owner_of(*ip) != Some(*user))
        {
            return Some(format!(
                "{user:?} uses {ip} on n{}, but its owner is {:?}",
                node.index,
                owner_of(ip)
            ));
        }
    }
    None
}

fn wrong_subnet(core: &Core) -> Option<String> {
    let store = core.inspect().store();
    for network in store.objects(ObjectKind::Network) {
        let spec = NetworkSpec::parse(&network.spec_json).ok()?;
        let is_right = match subnet_of(core, network.id) {
            Some(subnet) => {
                (subnet.internal, subnet.attachable) == (spec.internal, spec.attachable)
                    && spec
                        .subnet
                        .is_none_or(|requested| requested == subnet.prefix)
            }
            None => spec
                .subnet
                .is_some_and(|requested| store.subnets().any(|s| intersect(s.prefix, requested))),
        };
        if !is_right {
            return Some(format!(
                "network {} has the subnet {:?}",
                network.spec_json,
                subnet_of(core, network.id)
            ));
        }
    }
    let is_used = |network: ObjectId| {
        network == ObjectId::ingress(core.query().cluster().id)
            || store
                .tasks()
                .any(|t| t.addresses.contains_key(&network) && !t.is_finished(store.status_of(t)))
    };
    let mut orphans = store
        .subnets()
        .filter(|subnet| store.object(ObjectKind::Network, subnet.network).is_none());
    let leftover = orphans.find(|subnet| !is_used(subnet.network))?;
    Some(format!(
        "the removed network {} keeps its subnet",
        leftover.name
    ))
}

fn wrong_virtual_ip(core: &Core) -> Option<String> {
    let (store, cluster) = (core.inspect().store(), core.query().cluster().id);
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
    for service in core.query().services() {
        for reference in &service.spec.task.container.networks {
            let network = network_id(cluster, &reference.target);
            let is_wrong = match (
                service.spec.endpoint_mode,
                service.virtual_ips.get(&network),
            ) {
                (EndpointMode::Vip, virtual_ip) => {
                    virtual_ip.is_none() && has_free_address(core, network)
                }
                (_, virtual_ip) => virtual_ip.is_some(),
            };
            if is_wrong {
                let (name, all) = (&service.service.name, &service.virtual_ips);
                return Some(format!(
                    "service {name} on {} has the virtual IPs {all:?}",
                    reference.target
                ));
            }
        }
    }
    None
}

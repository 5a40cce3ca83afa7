//! Renders each kind of object as the JSON that the web UI reads.

use crate::address_use::AddressUse;
use peer_core::view::{NetworkView, NodeView, ServiceView, StandbyView, TaskView, VolumeView};
use peer_model::ids::ObjectId;
use peer_model::networks::{Addresses, NetworkSupport};
use peer_model::nodes::Liveness;
use peer_model::secrets::Object;
use peer_model::services::rollout::Rollout;
use peer_model::spec::{AppProtocol, Mode, MountKind, Order, PortGroup, PublishMode, ServiceSpec};
use peer_model::tasks::Slot;
use peer_model::time::WallTime;
use peer_operations::Snapshot;
use peer_operations::node_stats::{Usage, Utilization};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// CPU usage is rounded to this many millicores, so that small fluctuations produce no diff.
const CPU_STEP: u64 = 100;
/// Memory usage is rounded to this many bytes, for the same reason.
const MEMORY_STEP: u64 = 1 << 26;
/// The label that names the stack of a service or a network.
const STACK_LABEL: &str = "com.docker.stack.namespace";

type Networks<'a> = BTreeMap<ObjectId, &'a Object>;

pub(super) fn services_and_tasks(snapshot: &Snapshot) -> Vec<(String, Value)> {
    let networks: Networks<'_> = snapshot
        .networks
        .iter()
        .map(|view| (view.object.id, &view.object))
        .collect();

    let mut entries = Vec::new();
    let mut canaries = BTreeMap::new();
    for view in &snapshot.services {
        // The job of a hook or a command appears only among its owner's runs.
        if view.service.owner.is_some() {
            continue;
        }

        let key = format!("service/{}", view.service.public_id());
        entries.push((key, service(view, &networks)));

        if let Some(rollout) = &view.rollout
            && let Some(canary) = &rollout.canary
        {
            canaries.insert(view.service.id, canary);
        }
    }

    let absent: BTreeSet<_> = snapshot
        .nodes
        .iter()
        .filter(|node| matches!(node.liveness, Liveness::Away | Liveness::Down))
        .map(|node| node.id)
        .collect();

    for view in &snapshot.tasks {
        let canary = canaries.get(&view.task.service);
        let is_canary = canary.is_some_and(|canary| canary.has_slot(view.task.slot));
        let key = format!("task/{}", view.task.id);
        let is_node_present = view.task.node.is_none_or(|node| !absent.contains(&node));
        let state = view.state(is_node_present);
        entries.push((key, task(view, state, is_canary, &networks)));
    }

    entries
}

pub(super) fn cluster(snapshot: &Snapshot) -> Value {
    let view = &snapshot.cluster;
    let network = &snapshot.network_status;
    let leader = view
        .leader
        .map(|(node, term)| json!({"node": node.to_string(), "term": term.round}));

    json!({
        "id": view.id.to_string(),
        "self": view.node.to_string(),
        "created": millis(view.created),
        "leader": leader,
        "leaderSince": view.leader_since.map(|since| whole_second_millis(since.at)),
        "leaderSinceIsExact": view.leader_since.is_some_and(|since| since.is_exact),
        "voters": view.voters.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "epoch": view.voter_set_epoch,
        "quorum": view.has_quorum,
        "encrypted": network.settings.encrypted,
        "conditions": snapshot.conditions,
    })
}

pub(super) fn network(view: &NetworkView, addresses: AddressUse) -> Value {
    let subnet = view.subnet.as_ref();
    json!({
        "id": view.object.public_id().to_string(),
        "name": view.object.name,
        "stack": view.object.labels.get(STACK_LABEL),
        "subnet": subnet.map(|subnet| subnet.prefix.to_string()),
        "subnetError": view.subnet_error,
        "internal": subnet.is_some_and(|subnet| subnet.internal),
        "attachable": subnet.is_some_and(|subnet| subnet.attachable),
        "used": addresses.used,
        "capacity": addresses.capacity,
    })
}

pub(super) fn volume(view: &VolumeView) -> Value {
    let success = view
        .backup
        .as_ref()
        .and_then(|status| status.success.as_ref());
    let failure = view
        .backup
        .as_ref()
        .and_then(|status| status.failure.as_ref());
    let backup = success.map(|success| {
        json!({
            "time": millis(success.time),
            "repository": success.repository,
            "consistency": success.consistency.as_str(),
        })
    });

    json!({
        "name": view.binding.name,
        "node": view.hostname,
        "available": view.is_available,
        "missing": view.is_missing,
        "activity": view.binding.stopping_hold().map(|hold| hold.purpose.participle()),
        "services": view.services,
        "backup": backup,
        "backupError": failure.map(|failure| &failure.reason),
        "standby": view.standby.as_ref().map(standby),
    })
}

fn standby(view: &StandbyView) -> Value {
    json!({
        "node": view.hostname,
        "mode": view.mode.map(|mode| mode.as_str()),
        "state": view.state,
        // Whole seconds keep most refreshes from changing the entry.
        "lagSeconds": view.lag.map(|lag| lag.as_millis().div_ceil(1_000) as u64),
        "canFailOver": !view.usable.is_empty(),
    })
}

/// Renders addresses as an object whose keys are the public ids of their networks.
fn addresses(addresses: &Addresses, networks: &Networks<'_>) -> Value {
    addresses
        .iter()
        .filter_map(|(id, address)| {
            let network = networks.get(id)?;
            Some((network.public_id().to_string(), address.to_string()))
        })
        .collect()
}

pub(super) fn node(view: &NodeView) -> Value {
    let status = match view.liveness {
        Liveness::Alive => "ready",
        Liveness::Suspect => "suspect",
        Liveness::Away => "away",
        Liveness::Down => "down",
    };

    let description = view.description.as_ref();
    let network_error = description.and_then(|d| match &d.network {
        NetworkSupport::Unavailable(reason) => Some(reason),
        NetworkSupport::Available(_) => None,
    });

    // Omitted for a live node, where it would change constantly.
    let last_seen = view.last_seen.filter(|_| view.liveness != Liveness::Alive);

    json!({
        "id": view.id.to_string(),
        "name": description.map_or_else(|| view.id.to_string(), |d| d.hostname.clone()),
        "status": status,
        "lastSeen": last_seen.map(whole_second_millis),
        "availability": view.spec.availability.as_str(),
        "addr": description.map(|d| d.addr.to_string()),
        "engine": description.map(|d| d.engine_version.clone()),
        "agent": description.map(|d| d.agent_version.clone()),
        "networkError": network_error,
        "cpus": description.map(|d| d.nano_cpus),
        "memory": description.map(|d| d.memory_bytes),
        "labels": view.spec.labels,
        "joined": description.map(|d| millis(d.joined)),
        "leader": view.is_leader,
        "voter": view.is_voter,
        "role": view.role.as_str(),
    })
}

/// Returns the number of replicas, unless the service is global.
pub fn replicas(spec: &ServiceSpec) -> Option<u32> {
    match spec.mode {
        Mode::Replicated(n) => Some(n),
        Mode::ReplicatedJob { total, .. } => Some(total),
        Mode::Global | Mode::GlobalJob => None,
    }
}

fn service(view: &ServiceView, networks: &Networks<'_>) -> Value {
    let groups = view.spec.port_groups(&view.service.ports).into_iter();
    let ports: Vec<_> = groups.map(|group| port(view, group)).collect();

    let container = &view.spec.task.container;
    let network_ids: Vec<_> = container
        .networks
        .iter()
        .filter_map(|network| network_id(&network.target, networks))
        .collect();
    let volumes: BTreeSet<_> = container
        .mounts
        .iter()
        .filter(|mount| mount.kind == MountKind::Volume)
        .filter_map(|mount| mount.source.as_ref())
        .collect();

    let rollout = view.rollout.as_ref();
    let rolls_back = rollout.is_some_and(|rollout| rollout.state.is_rollback());
    let config = if rolls_back {
        view.spec.rollback
    } else {
        view.spec.update
    };

    json!({
        "id": view.service.public_id().to_string(),
        "name": view.service.name,
        "mode": view.spec.mode.as_str(),
        "state": view.state(),
        "replicas": replicas(&view.spec),
        "running": view.running,
        "desired": view.desired_now(),
        "image": container.image,
        "stack": view.spec.labels.get(STACK_LABEL),
        "networks": network_ids,
        "volumes": volumes,
        "canaryPolicy": view.spec.canary.is_some(),
        "canary": view.canary,
        "ports": ports,
        "virtualIps": addresses(&view.virtual_ips, networks),
        "rollout": rollout.map(rollout_progress),
        "parallelism": config.parallelism,
        "order": if config.order == Some(Order::StartFirst) { "start-first" } else { "stop-first" },
        "cpu": view.spec.task.resources.reserve_nano_cpus,
        "memory": view.spec.task.resources.reserve_memory,
        "updated": millis(view.service.updated),
    })
}

/// Renders a published port of a service, or a range of them.
fn port(view: &ServiceView, PortGroup { first, last }: PortGroup<'_>) -> Value {
    let mode = if first.mode == PublishMode::Host {
        "host"
    } else {
        "ingress"
    };
    let options = view.spec.port_options(first);

    json!({
        "published": first.published,
        "last": last,
        "target": first.target,
        "protocol": first.protocol.as_str(),
        "mode": mode,
        "http": options.protocol != AppProtocol::Tcp,
        "preview": options.preview,
        "private": view.spec.port_access(first).is_private(),
    })
}

/// Returns the public id of the network that a spec refers to by its name or its id.
fn network_id(target: &str, networks: &Networks<'_>) -> Option<String> {
    let network = match networks.values().find(|network| network.name == target) {
        Some(network) => network,
        None => networks.get(&target.parse().ok()?)?,
    };
    Some(network.public_id().to_string())
}

fn rollout_progress(rollout: &Rollout) -> Value {
    json!({
        "state": rollout.state.as_str(),
        "message": rollout.message,
        "total": rollout.total,
        "failed": rollout.failed.len(),
        "started": millis(rollout.started),
    })
}

fn task(view: &TaskView, state: &str, is_canary: bool, networks: &Networks<'_>) -> Value {
    let slot = match view.task.slot {
        Slot::Replica(n) => json!(n),
        // The task of a global service has no replica number.
        Slot::Node(_) => Value::Null,
    };
    let status = view.status.as_ref();

    let mut entry = json!({
        "id": view.task.id.to_string(),
        "service": view.service_id.to_string(),
        "slot": slot,
        "node": view.task.node.map(|n| n.to_string()),
        "image": view.spec.as_ref().map(|s| s.task.container.image.clone()),
        "desired": view.task.desired.as_str(),
        "state": state,
        "phase": status.map_or("pending", |s| s.phase.as_str()),
        "attempt": status.map_or(0, |s| s.attempt),
        "error": status.map(|s| s.error.clone()).filter(|e| !e.is_empty()),
        "note": Some(&view.task.message).filter(|m| !m.is_empty()),
        "staleReason": view.stale_reason,
        "since": millis(status.map_or(view.task.created, |s| s.since)),
        "addresses": addresses(&view.task.addresses, networks),
        "current": view.up_to_date,
        "canary": is_canary,
        "provisional": view.task.is_provisional,
    });

    // `run` is set for the tasks of scheduled jobs, hooks and commands. The last two have no
    // service entry from which the page could take their name.
    if view.task.run.is_some() && !view.service_name.is_empty() {
        entry["job"] = json!(view.service_name);
        entry["run"] = json!(view.task.run);
    }

    entry
}

/// Renders usage as `[used, total]` pairs. Unavailable values are null.
pub(super) fn resource_usage(usage: &Usage) -> Value {
    json!({
        "cpu": usage.cpu.map(|cpu| rounded_pair(cpu, CPU_STEP)),
        "memory": usage.memory.map(|memory| rounded_pair(memory, MEMORY_STEP)),
    })
}

/// Returns `[used, total]`, with `used` rounded to the nearest multiple of `step`.
fn rounded_pair(Utilization { used, total }: Utilization, step: u64) -> [u64; 2] {
    [used.saturating_add(step / 2) / step * step, total]
}

fn millis(wall: WallTime) -> u64 {
    wall.0
}

/// Returns milliseconds rounded down to whole seconds. The input is recomputed on each poll, and
/// its jitter must not produce a diff.
fn whole_second_millis(wall: WallTime) -> u64 {
    wall.0 / 1_000 * 1_000
}

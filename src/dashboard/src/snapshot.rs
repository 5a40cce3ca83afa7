//! The dashboard's state snapshot and the diff between two snapshots.
//!
//! A snapshot is built from the core's views and node usage. It never includes a spec's environment
//! or container labels.

use crate::address_use::{self, AddressUse};
use crate::node_stats::Usage;
use peer_api::Snapshot;
use peer_core::view::{NetworkView, NodeView, ServiceView, TaskView, VolumeView};
use peer_model::ids::{NodeId, ObjectId, TaskId};
use peer_model::network::{Addresses, NetworkSupport};
use peer_model::node::{EngineState, Liveness};
use peer_model::object::Object;
use peer_model::spec::{AppProtocol, Mode, MountKind, Order, PortGroup, PublishMode};
use peer_model::task::Slot;
use peer_model::time::WallTime;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

/// CPU usage is rounded to this many millicores, so that small fluctuations produce no diff.
const CPU_STEP: u64 = 100;
/// Memory usage is rounded to this many bytes, for the same reason.
const MEMORY_STEP: u64 = 1 << 26;
/// The label that names the stack of a service or a network.
const STACK_LABEL: &str = "com.docker.stack.namespace";

/// JSON values by key. The keys are `cluster`, `node/ID`, `usage/ID` (a node's resource usage),
/// `network/ID`, `volume/NAME`, `service/ID` and `task/ID`.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct DashboardSnapshot(pub BTreeMap<String, Value>);

impl DashboardSnapshot {
    /// Builds a snapshot. Usage is included only for nodes that are alive.
    pub fn build(snapshot: &Snapshot, usage: &BTreeMap<NodeId, Usage>) -> Self {
        let mut entries = BTreeMap::from([("cluster".to_owned(), cluster(snapshot))]);
        entries.extend(
            snapshot
                .nodes
                .iter()
                .map(|n| (format!("node/{}", n.id), node(n))),
        );
        let is_alive = |id: &NodeId| {
            snapshot
                .node(*id)
                .is_some_and(|node| node.liveness == Liveness::Alive)
        };
        entries.extend(
            usage
                .iter()
                .filter(|(id, _)| is_alive(id))
                .map(|(id, u)| (format!("usage/{id}"), resource_usage(u))),
        );
        let uses = address_use::by_network(snapshot);
        for view in &snapshot.networks {
            let addresses = uses.get(&view.object.id).copied().unwrap_or_default();
            entries.insert(
                format!("network/{}", view.object.public_id()),
                network(view, addresses),
            );
        }
        entries.extend(
            snapshot
                .volumes
                .iter()
                .map(|v| (format!("volume/{}", v.binding.name), volume(v))),
        );
        entries.extend(services_and_tasks(snapshot));
        Self(entries)
    }

    /// Builds the entries of the `changed` tasks and their services. A task that is not in
    /// `snapshot` was removed, and its entry is `null`.
    pub fn of_tasks(changed: &BTreeSet<TaskId>, snapshot: &Snapshot) -> Self {
        let mut entries: BTreeMap<_, _> = changed
            .iter()
            .map(|id| (format!("task/{id}"), Value::Null))
            .collect();
        entries.extend(services_and_tasks(snapshot));
        Self(entries)
    }

    /// Replaces entries, and removes those that are `null` in `update`. Returns the entries that
    /// made a difference.
    pub fn apply(&mut self, mut update: DashboardSnapshot) -> DashboardSnapshot {
        update.0.retain(|key, value| match value {
            Value::Null => self.0.remove(key).is_some(),
            _ => self.0.insert(key.clone(), value.clone()).as_ref() != Some(&*value),
        });
        update
    }

    /// Returns the entries that are new or changed since `older`, and `null` for each removed
    /// entry.
    pub fn diff(&self, older: &DashboardSnapshot) -> DashboardSnapshot {
        let changed = self
            .0
            .iter()
            .filter(|(key, value)| older.0.get(*key) != Some(value));
        let removed = older
            .0
            .keys()
            .filter(|key| !self.0.contains_key(*key))
            .map(|key| (key.clone(), Value::Null));
        DashboardSnapshot(
            changed
                .map(|(key, value)| (key.clone(), value.clone()))
                .chain(removed)
                .collect(),
        )
    }
}

type Networks<'a> = BTreeMap<ObjectId, &'a Object>;

fn services_and_tasks(snapshot: &Snapshot) -> Vec<(String, Value)> {
    let networks: Networks<'_> = snapshot
        .networks
        .iter()
        .map(|view| (view.object.id, &view.object))
        .collect();
    let canaries: BTreeMap<_, _> = snapshot
        .services
        .iter()
        .filter_map(|s| Some((s.service.id, s.rollout.as_ref()?.canary.as_ref()?)))
        .collect();
    let services = snapshot.services.iter().map(|s| {
        (
            format!("service/{}", s.service.public_id()),
            service(s, &networks),
        )
    });
    let tasks = snapshot.tasks.iter().map(|t| {
        let is_canary = canaries
            .get(&t.task.service)
            .is_some_and(|canary| canary.has_slot(t.task.slot));
        (format!("task/{}", t.task.id), task(t, is_canary, &networks))
    });
    services.chain(tasks).collect()
}

fn cluster(snapshot: &Snapshot) -> Value {
    let (view, network) = (&snapshot.cluster, &snapshot.network_status);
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
        "diskError": view.disk_error,
        "encrypted": network.settings.encrypted,
        "unreachable": network.unreachable.iter().map(ToString::to_string).collect::<Vec<_>>(),
        "routerError": network.failure,
    })
}

fn network(view: &NetworkView, addresses: AddressUse) -> Value {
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

fn volume(view: &VolumeView) -> Value {
    json!({
        "name": view.binding.name,
        "node": view.hostname,
        "available": view.is_available,
        "activity": view.binding.hold.map(|hold| hold.purpose.participle()),
        "services": view.services,
    })
}

/// Renders addresses as an object whose keys are the public ids of their networks.
fn addresses(addresses: &Addresses, networks: &Networks<'_>) -> Value {
    let entry = |(id, address): (&ObjectId, &Ipv4Addr)| {
        Some((
            networks.get(id)?.public_id().to_string(),
            address.to_string(),
        ))
    };
    addresses.iter().filter_map(entry).collect()
}

fn node(view: &NodeView) -> Value {
    let status = match view.liveness {
        Liveness::Alive => "ready",
        Liveness::Suspect => "suspect",
        Liveness::Away => "away",
        Liveness::Down => "down",
    };
    let description = view.description.as_ref();
    let engine_error = description.and_then(|d| match &d.engine {
        EngineState::Unreachable(reason) => Some(reason.clone()),
        EngineState::Unknown | EngineState::Ready => None,
    });
    let network_error = description.and_then(|d| match &d.network {
        NetworkSupport::Unavailable(reason) => Some(reason),
        NetworkSupport::Available(_) => None,
    });
    json!({
        "id": view.id.to_string(),
        "name": description.map_or_else(|| view.id.to_string(), |d| d.hostname.clone()),
        "status": status,
        // Omitted for a live node, where it would change constantly.
        "lastSeen": view.last_seen.filter(|_| view.liveness != Liveness::Alive).map(whole_second_millis),
        "availability": view.spec.availability.as_str(),
        "addr": description.map(|d| d.addr.to_string()),
        "engine": description.map(|d| d.engine_version.clone()),
        "agent": description.map(|d| d.agent_version.clone()),
        "engineError": engine_error,
        "diskPressure": view.disk_pressure.is_some(),
        "networkError": network_error,
        "cpus": description.map(|d| d.nano_cpus),
        "memory": description.map(|d| d.memory_bytes),
        "labels": view.spec.labels,
        "blockedPorts": description.map(|d| d.blocked_ports.clone()),
        "joined": description.map(|d| millis(d.joined)),
        "leader": view.is_leader,
        "voter": view.is_voter,
        "role": view.role.as_str(),
    })
}

fn service(view: &ServiceView, networks: &Networks<'_>) -> Value {
    let replicas = match view.spec.mode {
        Mode::Replicated(n) => Some(n),
        Mode::ReplicatedJob { total, .. } => Some(total),
        Mode::Global | Mode::GlobalJob => None,
    };
    let mode = view.spec.mode.as_str();
    let port = |PortGroup { first: p, last }: PortGroup<'_>| {
        let mode = if p.mode == PublishMode::Host {
            "host"
        } else {
            "ingress"
        };
        let options = view.spec.port_options(p);
        json!({
            "published": p.published,
            "last": last,
            "target": p.target,
            "protocol": p.protocol.as_str(),
            "mode": mode,
            "http": options.protocol != AppProtocol::Tcp,
            "preview": options.preview,
        })
    };
    let container = &view.spec.task.container;
    let network_id = |target: &str| {
        let by_name = networks.values().find(|network| network.name == target);
        by_name
            .or_else(|| networks.get(&target.parse().ok()?))
            .map(|network| network.public_id().to_string())
    };
    let volumes = container
        .mounts
        .iter()
        .filter(|mount| mount.kind == MountKind::Volume);
    let rolls_back = view.rollout.as_ref().is_some_and(|r| r.state.is_rollback());
    let config = if rolls_back {
        view.spec.rollback
    } else {
        view.spec.update
    };
    let rollout = view.rollout.as_ref().map(|r| {
        json!({
            "state": r.state.as_str(),
            "message": r.message,
            "total": r.total,
            "failed": r.failed.len(),
            "started": millis(r.started),
        })
    });
    json!({
        "id": view.service.public_id().to_string(),
        "name": view.service.name,
        "mode": mode,
        "replicas": replicas,
        "running": view.running,
        "desired": view.desired_now(),
        "image": container.image,
        "stack": view.spec.labels.get(STACK_LABEL),
        "networks": container.networks.iter().filter_map(|network| network_id(&network.target)).collect::<Vec<_>>(),
        "volumes": volumes.filter_map(|mount| mount.source.as_ref()).collect::<BTreeSet<_>>(),
        "canaryPolicy": view.spec.canary.is_some(),
        "canary": view.canary,
        "ports": view.spec.port_groups(&view.service.ports).into_iter().map(port).collect::<Vec<_>>(),
        "virtualIps": addresses(&view.virtual_ips, networks),
        "rollout": rollout,
        "pending": view.pending.map(|note| note.to_string()),
        "previous": view.service.previous.is_some(),
        "parallelism": config.parallelism,
        "order": if config.order == Some(Order::StartFirst) { "start-first" } else { "stop-first" },
        "cpu": view.spec.task.resources.reserve_nano_cpus,
        "memory": view.spec.task.resources.reserve_memory,
        "updated": millis(view.service.updated),
    })
}

fn task(view: &TaskView, is_canary: bool, networks: &Networks<'_>) -> Value {
    let slot = match view.task.slot {
        Slot::Replica(n) => json!(n),
        Slot::Node(_) => Value::Null,
    };
    let status = view.status.as_ref();
    json!({
        "id": view.task.id.to_string(),
        "service": view.service_id.to_string(),
        "slot": slot,
        "node": view.task.node.map(|n| n.to_string()),
        "image": view.spec.as_ref().map(|s| s.task.container.image.clone()),
        "desired": view.task.desired.as_str(),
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
    })
}

/// Renders usage as `[used, total]` pairs. Unavailable values are null.
fn resource_usage(usage: &Usage) -> Value {
    let rounded = |value: u64, step: u64| value.saturating_add(step / 2) / step * step;
    json!({
        "cpu": usage.cpu.map(|cpu| json!([rounded(cpu.used, CPU_STEP), cpu.total])),
        "memory": usage.memory.map(|memory| json!([rounded(memory.used, MEMORY_STEP), memory.total])),
    })
}

fn millis(wall: WallTime) -> u64 {
    wall.0
}

/// Returns milliseconds rounded down to whole seconds. The input is recomputed on each poll, and
/// its jitter must not produce a diff.
fn whole_second_millis(wall: WallTime) -> u64 {
    wall.0 / 1_000 * 1_000
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(entries: &[(&str, Value)]) -> DashboardSnapshot {
        DashboardSnapshot(
            entries
                .iter()
                .map(|(key, value)| ((*key).to_owned(), value.clone()))
                .collect(),
        )
    }

    #[test]
    fn diff_contains_changed_added_and_removed_entries() {
        let older = snapshot(&[
            ("c", json!(1)),
            ("t/1", json!("same")),
            ("t/2", json!("old")),
            ("t/3", json!(3)),
        ]);
        let newer = snapshot(&[
            ("c", json!(1)),
            ("t/1", json!("same")),
            ("t/2", json!("new")),
            ("t/4", json!(4)),
        ]);
        let expected = snapshot(&[
            ("t/2", json!("new")),
            ("t/3", Value::Null),
            ("t/4", json!(4)),
        ]);
        assert_eq!(newer.diff(&older), expected);
        let (mut updated, mut update) = (older.clone(), expected.clone());
        update
            .0
            .extend(snapshot(&[("t/1", json!("same")), ("t/5", Value::Null)]).0);
        assert_eq!((updated.apply(update), &updated), (expected, &newer));
        assert_eq!(newer.diff(&newer), DashboardSnapshot::default());
        assert_eq!(newer.diff(&DashboardSnapshot::default()), newer);
    }
}

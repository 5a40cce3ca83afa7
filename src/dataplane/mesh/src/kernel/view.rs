//! Status of the kernel data plane, built from the installed rules and the conntrack entries.
//!
//! The [crate's documentation](crate#terms) defines *backend*, *target*, *deregistered*, *range*
//! and *blocked*.

use super::rules::{direct_target, dnat_target};
use super::{BackendsByPort, MeshView};
use crate::{PortView, ReplicaState, ReplicaView};
use peer_linux::conntrack::{ConnectionState, ConntrackEntry};
use peer_model::ids::TaskId;
use peer_routing::{Backend, BackendAddress, Port};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;

/// Connection counts for one backend address.
#[derive(Default, Clone, Copy)]
struct ConnectionCounts {
    open: u64,
    /// Number of open TCP connections that have not received a reply.
    unreplied: u64,
}

/// Adds the kernel's state to `view`, which comes from the userspace data plane. Removes
/// deregistered replicas without connections from `backends_by_port`.
pub fn merge(
    mut view: MeshView,
    backends_by_port: &mut BackendsByPort,
    rules: &BTreeMap<Port, BTreeSet<SocketAddrV4>>,
    blocked_ranges: &BTreeMap<Port, String>,
    entries: &[ConntrackEntry],
) -> MeshView {
    view.plane = "kernel";
    let mut counts_by_addr = count_connections(entries);

    for port in &mut view.ports {
        let key = (port.protocol, port.port);

        // A range has no listener, so only the kernel can forward it.
        if port.last_port.is_some() {
            port.path = "kernel";
            port.blocked = blocked_ranges.get(&key).cloned();
        }

        let Some(targets) = rules.get(&key) else {
            continue;
        };
        port.path = "kernel";

        // A port that was taken from Swarm has a rule before it has a listener.
        if port.last_port.is_none() {
            port.blocked = None;
        }

        if let Some(backends) = backends_by_port.get_mut(&key) {
            merge_replicas(port, backends, targets, &mut counts_by_addr);
        }
    }

    view
}

fn count_connections(entries: &[ConntrackEntry]) -> BTreeMap<SocketAddrV4, ConnectionCounts> {
    let mut counts_by_addr: BTreeMap<SocketAddrV4, ConnectionCounts> = BTreeMap::new();
    for entry in entries.iter().filter(|entry| !entry.has_ended()) {
        let counts = counts_by_addr.entry(entry.backend_addr).or_default();
        counts.open += 1;
        if !entry.replied && entry.state != ConnectionState::Udp {
            counts.unreplied += 1;
        }
    }
    counts_by_addr
}

/// Adds the state and the connections of `backends` to `port`, whose rules have `targets`. Removes
/// the backends that are no longer in use.
fn merge_replicas(
    port: &mut PortView,
    backends: &mut BTreeMap<TaskId, Backend>,
    targets: &BTreeSet<SocketAddrV4>,
    counts_by_addr: &mut BTreeMap<SocketAddrV4, ConnectionCounts>,
) {
    let key = (port.protocol, port.port);
    for (task, backend) in std::mem::take(backends) {
        let is_listed = port.replicas.iter().any(|replica| replica.task == task);
        let direct_addr = direct_target(key, &backend).filter(|addr| targets.contains(addr));

        let is_routable;
        let counts;
        if is_listed && let Some(addr) = direct_addr {
            // The other node selects the replica, so all connections to that node are shown for
            // its first replica.
            is_routable = true;
            counts = counts_by_addr.remove(&addr).unwrap_or_default();
        } else if let Some(addr) = dnat_target(&backend) {
            // A remote replica may have no rule while the port prefers a local one.
            is_routable = targets.contains(&addr) || is_standby(port, task);
            counts = counts_by_addr.get(&addr).copied().unwrap_or_default();
        } else {
            continue;
        }

        if !is_listed {
            if !is_routable && counts.open == 0 {
                continue;
            }
            port.replicas.push(draining_replica(&backend));
        }
        add_counts(port, &backend, is_routable, counts);
        backends.insert(task, backend);
    }
}

/// Returns true if `port` prefers local replicas, and its route table lists `task` as routable.
fn is_standby(port: &PortView, task: TaskId) -> bool {
    let replica = port.replicas.iter().find(|replica| replica.task == task);
    let is_routable = replica.is_some_and(|replica| replica.state == ReplicaState::Routable);
    port.options.prefer_local && is_routable
}

fn add_counts(port: &mut PortView, backend: &Backend, is_routable: bool, counts: ConnectionCounts) {
    port.totals.open += counts.open;
    port.totals.failures += counts.unreplied;

    for replica in port
        .replicas
        .iter_mut()
        .filter(|replica| replica.task == backend.task)
    {
        replica.state = if is_routable {
            ReplicaState::Routable
        } else {
            ReplicaState::Draining
        };
        replica.open += counts.open;
        replica.failures += counts.unreplied;
    }
}

fn draining_replica(backend: &Backend) -> ReplicaView {
    ReplicaView {
        task: backend.task,
        node: backend.node,
        target: backend.target,
        local: matches!(backend.address, BackendAddress::Local(_)),
        state: ReplicaState::Draining,
        open: 0,
        total: 0,
        failures: 0,
    }
}

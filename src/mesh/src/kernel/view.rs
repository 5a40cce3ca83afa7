//! Status of the kernel data plane, built from the installed rules and the conntrack entries.

use super::rules::{direct_target, dnat_target};
use super::{BackendsByPort, MeshView};
use crate::{PortView, ReplicaState, ReplicaView};
use peer_linux::conntrack::{ConnectionState, ConntrackEntry};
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
    let mut counts_by_addr: BTreeMap<SocketAddrV4, ConnectionCounts> = BTreeMap::new();
    for entry in entries.iter().filter(|entry| !entry.has_ended()) {
        let counts = counts_by_addr.entry(entry.backend_addr).or_default();
        counts.open += 1;
        counts.unreplied += u64::from(!entry.replied && entry.state != ConnectionState::Udp);
    }
    for port in &mut view.ports {
        let key = (port.protocol, port.port);
        if port.last_port.is_some() {
            port.path = "kernel";
            port.blocked = blocked_ranges.get(&key).cloned();
        }
        let Some(targets) = rules.get(&key) else {
            continue;
        };
        port.path = "kernel";
        let Some(backends) = backends_by_port.get_mut(&key) else {
            continue;
        };
        backends.retain(|task, backend| {
            let (is_routable, counts) =
                match direct_target(key, backend).filter(|addr| targets.contains(addr)) {
                    // The other node selects the replica, so its first one gets all of its connections.
                    Some(addr) if port.replicas.iter().any(|replica| replica.task == *task) => {
                        (true, counts_by_addr.remove(&addr).unwrap_or_default())
                    }
                    _ => {
                        let Some(addr) = dnat_target(backend) else {
                            return false;
                        };
                        (
                            targets.contains(&addr),
                            counts_by_addr.get(&addr).copied().unwrap_or_default(),
                        )
                    }
                };
            let is_listed = port.replicas.iter().any(|replica| replica.task == *task);
            if !is_listed && !is_routable && counts.open == 0 {
                return false;
            }
            if !is_listed {
                port.replicas.push(draining_replica(backend));
            }
            add_counts(port, backend, is_routable, counts);
            true
        });
    }
    view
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

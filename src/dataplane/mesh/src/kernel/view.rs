//! Status of the kernel data plane, built from the installed rules and the conntrack entries.
//!
//! A deregistered replica is shown as draining until its connections have ended.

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

/// How the kernel sends a port's new connections to one backend, and the address under which
/// conntrack lists them.
#[derive(Clone, Copy)]
enum Forwarding {
    /// A rule sends them to the same published port on the backend's node, which selects the
    /// replica.
    Direct(SocketAddrV4),
    /// A rule translates them to the backend's own address.
    Dnat(SocketAddrV4),
    /// The backend is routable, but is held in reserve because the port prefers local replicas.
    Standby(SocketAddrV4),
    /// The backend receives no new connections. Earlier ones may still be open.
    Draining(SocketAddrV4),
}

impl Forwarding {
    /// Returns the case that applies to `backend` of `port`, whose rules have `targets`. Returns
    /// `None` if the kernel cannot reach the backend.
    fn of(port: &PortView, backend: &Backend, targets: &BTreeSet<SocketAddrV4>) -> Option<Self> {
        if is_listed(port, backend.task)
            && let Some(addr) = direct_target((port.protocol, port.port), backend)
            && targets.contains(&addr)
        {
            return Some(Self::Direct(addr));
        }

        let addr = dnat_target(backend)?;
        if targets.contains(&addr) {
            Some(Self::Dnat(addr))
        } else if is_standby(port, backend.task) {
            Some(Self::Standby(addr))
        } else {
            Some(Self::Draining(addr))
        }
    }

    fn replica_state(self) -> ReplicaState {
        match self {
            Self::Direct(_) | Self::Dnat(_) | Self::Standby(_) => ReplicaState::Routable,
            Self::Draining(_) => ReplicaState::Draining,
        }
    }
}

/// Adds the kernel's state to `view`, which comes from the userspace data plane. Removes
/// deregistered replicas without connections from `backends_by_port`.
///
/// `rules` has the targets of each port's installed rules. `blocked_ranges` has the reason for each
/// range of ports that this node cannot forward.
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

        // A single port with a rule is reachable even if its bind has failed. That happens after a
        // migration, while Swarm's engine still has the socket.
        if port.last_port.is_none() {
            port.blocked = None;
        }

        if let Some(backends) = backends_by_port.get_mut(&key) {
            let unused_tasks = merge_replicas(port, backends, targets, &mut counts_by_addr);
            for task in unused_tasks {
                backends.remove(&task);
            }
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

/// Adds the state and the connections of `backends` to `port`, whose rules have `targets`. Returns
/// the tasks that the kernel no longer uses.
fn merge_replicas(
    port: &mut PortView,
    backends: &BTreeMap<TaskId, Backend>,
    targets: &BTreeSet<SocketAddrV4>,
    counts_by_addr: &mut BTreeMap<SocketAddrV4, ConnectionCounts>,
) -> Vec<TaskId> {
    let mut unused_tasks = Vec::new();

    for (&task, backend) in backends {
        let Some(forwarding) = Forwarding::of(port, backend, targets) else {
            unused_tasks.push(task);
            continue;
        };

        let counts = match forwarding {
            // The replicas of one node share this address. Removing its counts shows them only
            // once, for that node's first replica.
            Forwarding::Direct(addr) => counts_by_addr.remove(&addr).unwrap_or_default(),
            Forwarding::Dnat(addr) | Forwarding::Standby(addr) | Forwarding::Draining(addr) => {
                counts_by_addr.get(&addr).copied().unwrap_or_default()
            }
        };

        // A deregistered replica is shown for as long as it has a rule or a connection.
        if !is_listed(port, task) {
            if matches!(forwarding, Forwarding::Draining(_)) && counts.open == 0 {
                unused_tasks.push(task);
                continue;
            }
            port.replicas.push(draining_replica(backend));
        }

        set_state_and_add_counts(port, task, forwarding, counts);
    }

    unused_tasks
}

/// Returns true if `port` shows a replica for `task`.
fn is_listed(port: &PortView, task: TaskId) -> bool {
    port.replicas.iter().any(|replica| replica.task == task)
}

/// Returns true if `port` prefers local replicas, and its route table lists `task` as routable.
fn is_standby(port: &PortView, task: TaskId) -> bool {
    let replica = port.replicas.iter().find(|replica| replica.task == task);
    let is_routable = replica.is_some_and(|replica| replica.state == ReplicaState::Routable);
    port.options.prefer_local && is_routable
}

/// Sets the state of the replica of `task`, and adds `counts` to it and to the port's totals.
fn set_state_and_add_counts(
    port: &mut PortView,
    task: TaskId,
    forwarding: Forwarding,
    counts: ConnectionCounts,
) {
    port.totals.open += counts.open;
    port.totals.failures += counts.unreplied;

    for replica in port
        .replicas
        .iter_mut()
        .filter(|replica| replica.task == task)
    {
        replica.state = forwarding.replica_state();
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

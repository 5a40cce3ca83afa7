//! Status of the kernel data plane, built from the installed rules and the conntrack entries.

use super::conntrack::{Entry, Flow};
use super::rules::led_to;
use super::{Led, View};
use crate::{PortView, ReplicaState, ReplicaView};
use peer_routing::{Backend, Port, Reach};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddrV4;

/// Connection counts for one backend address.
#[derive(Default, Clone, Copy)]
struct Tracked {
    open: u64,
    /// Number of open TCP connections that have not received a reply.
    unanswered: u64,
}

/// Adds the kernel's state to `view`, which comes from the userspace data plane. Removes
/// deregistered replicas without connections from `backends_by_port`.
pub fn of(
    mut user: View,
    led: &mut Led,
    rules: &BTreeMap<Port, BTreeSet<SocketAddrV4>>,
    entries: &[Entry],
    plain: bool,
) -> View {
    user.plane = "kernel";
    let mut tracked: BTreeMap<SocketAddrV4, Tracked> = BTreeMap::new();
    for entry in entries.iter().filter(|entry| !entry.is_over()) {
        let at = tracked.entry(entry.at).or_default();
        at.open += 1;
        at.unanswered += u64::from(!entry.replied && entry.flow != Flow::Udp);
    }
    for port in &mut user.ports {
        let number = (port.protocol, port.port);
        let Some(targets) = rules.get(&number) else { continue };
        port.path = "kernel";
        let Some(led) = led.get_mut(&number) else { continue };
        led.retain(|task, backend| {
            let Some(at) = led_to(backend, plain) else { return false };
            let (is_led, here) = (targets.contains(&at), tracked.get(&at).copied().unwrap_or_default());
            let known = port.replicas.iter().any(|replica| replica.task == *task);
            if !known && !is_led && here.open == 0 {
                return false;
            }
            if !known {
                port.replicas.push(shown(backend));
            }
            add(port, backend, is_led, here);
            true
        });
    }
    user
}

fn add(port: &mut PortView, backend: &Backend, is_led: bool, here: Tracked) {
    port.totals.open += here.open;
    port.totals.failures += here.unanswered;
    for replica in port.replicas.iter_mut().filter(|replica| replica.task == backend.task) {
        replica.state = if is_led { ReplicaState::Routable } else { ReplicaState::Draining };
        replica.open += here.open;
        replica.failures += here.unanswered;
    }
}

fn shown(backend: &Backend) -> ReplicaView {
    ReplicaView {
        task: backend.task,
        node: backend.node,
        target: backend.target,
        local: matches!(backend.reach, Reach::Local(_)),
        state: ReplicaState::Draining,
        open: 0,
        total: 0,
        failures: 0,
    }
}

//! Detection and reporting of the ports that some or all clients cannot reach.
//!
//! An address of a port is *taken* if another program listens there. The ports of the edge have a
//! report of their own. After a migration, a UDP port also has a problem while the conntrack
//! entries of its flows still lead to Swarm.

use super::socket_set::Addresses;
use super::{Listeners, Ranges};
use crate::https::Entrance;
use crate::swarm_rules;
use peer_model::limits::MAX_PROXIED_RANGE;
use peer_routing::{MeshEvent, Port, RouteTable};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

/// The problems of all ports, as found by one reconciliation.
#[derive(Default)]
pub(super) struct PortProblems {
    /// The ports that some or all clients cannot reach, each with the reason.
    pub(super) reasons: BTreeMap<Port, String>,
    /// Those of them that have no socket at all.
    pub(super) blocked: BTreeMap<Port, String>,
    /// The addresses of open ports on which another program listens.
    pub(super) taken: BTreeSet<(Port, IpAddr)>,
}

impl PortProblems {
    /// Records the result of opening the sockets of `port`: its taken addresses, or the error.
    fn record_bind(&mut self, port: Port, result: io::Result<Vec<IpAddr>>) {
        match result {
            Ok(taken_ips) if taken_ips.is_empty() => {}
            Ok(taken_ips) => {
                self.reasons.insert(port, taken_reason(port, &taken_ips));
                self.taken
                    .extend(taken_ips.into_iter().map(|ip| (port, ip)));
            }
            Err(error) => {
                self.blocked.insert(port, blocked_reason(port, &error));
            }
        }
    }

    /// Removes the problems of `edge_ports`, and returns their reasons by port number.
    pub(super) fn remove_edge_ports(
        &mut self,
        edge_ports: &BTreeMap<Port, Entrance>,
    ) -> BTreeMap<u16, String> {
        let mut removed = BTreeMap::new();
        for port @ (_, number) in edge_ports.keys() {
            self.blocked.remove(port);
            self.taken.retain(|(taken_port, _)| taken_port != port);
            if let Some(reason) = self.reasons.remove(port) {
                removed.insert(*number, reason);
            }
        }
        removed
    }
}

impl Listeners {
    /// Collects the problems of all ports. `results` are those of opening the `desired` sockets.
    /// Without the kernel data plane, it also moves Swarm's flows, which can fail too.
    pub(super) async fn find_problems(
        &mut self,
        table: &RouteTable,
        desired: &BTreeMap<Port, Addresses>,
        results: BTreeMap<Port, io::Result<Vec<IpAddr>>>,
    ) -> PortProblems {
        let mut found = PortProblems::default();
        for (port, result) in results {
            found.record_bind(port, result);
        }

        match self.ranges {
            // The kernel data plane also moves Swarm's flows, once it has installed a port's rules.
            Ranges::ForwardedByKernel => {}
            Ranges::Blocked => {
                for (port, last) in &table.ranges {
                    let reason = blocked_range_reason(*port, *last);
                    found.blocked.entry(*port).or_insert(reason);
                }
                found.reasons.extend(self.move_swarm_flows(table).await);
            }
        }
        found.reasons.extend(found.blocked.clone());

        // The sockets stay open, so that connections survive if the address returns.
        if self.has_lost_address() {
            for port in table.ports.keys().chain(self.edge_ports.keys()) {
                // A port with a `listen` option has addresses of its own.
                if !matches!(desired.get(port), Some(Addresses::Only(_))) {
                    found
                        .reasons
                        .insert(*port, lost_address_reason(*port, self.bind));
                }
            }
        }

        found
    }

    /// Moves the clients of the open UDP ports that a migration has given to peer. Returns the
    /// ports whose clients still reach Swarm, each with the reason.
    async fn move_swarm_flows(&mut self, table: &RouteTable) -> BTreeMap<Port, String> {
        let is_open = |port: &Port| self.sockets.is_open(port);
        let mut pending = self.swarm_flows.pending(table, is_open);
        if pending.is_empty() {
            return BTreeMap::new();
        }

        // Swarm's rule runs before any socket, so a deleted flow would return to Swarm.
        let mut reasons = swarm_rules::ports_served_by_swarm(&pending).await;
        pending.retain(|port| !reasons.contains_key(port));

        let failures = self.swarm_flows.delete(pending).await;
        reasons.extend(failures);
        reasons
    }

    /// Returns true if the ports are published on one address, which the machine can lose.
    pub(super) fn depends_on_address(&self) -> bool {
        !self.bind.is_unspecified() && !self.bind.is_loopback()
    }

    /// Returns true if the machine no longer has the address on which the ports are published.
    fn has_lost_address(&self) -> bool {
        if !self.depends_on_address() {
            return false;
        }

        // A bind to any free port fails in this way only if the address is gone.
        let bound = std::net::UdpSocket::bind((self.bind, 0));
        bound.is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
    }

    /// Sends [`MeshEvent::PortsBlocked`]. TCP and UDP share the entry of their port number.
    pub(super) async fn report_problems(&mut self, problems: BTreeMap<Port, String>) {
        let mut reasons: BTreeMap<u16, String> = BTreeMap::new();
        for ((_, number), reason) in &problems {
            let text = reasons.entry(*number).or_default();
            if !text.is_empty() {
                text.push_str("; ");
            }
            text.push_str(reason);
        }

        self.problems = problems;
        let _ = self.events.send(MeshEvent::PortsBlocked(reasons)).await;
    }

    /// Sends [`MeshEvent::EdgePortsBlocked`] if `problems` have changed.
    pub(super) async fn report_edge_problems(&mut self, problems: BTreeMap<u16, String>) {
        if problems != self.edge_problems {
            self.edge_problems.clone_from(&problems);
            let _ = self
                .events
                .send(MeshEvent::EdgePortsBlocked(problems))
                .await;
        }
    }

    /// Sends [`MeshEvent::PortsUnmatched`] if the ports without a desired address have changed.
    pub(super) async fn report_unmatched(&self, desired: &BTreeMap<Port, Addresses>) {
        let nowhere = Addresses::Only(BTreeSet::new());
        let mut unmatched = BTreeSet::new();
        for (port, addresses) in desired {
            if *addresses == nowhere {
                unmatched.insert(*port);
            }
        }

        // `set_unmatched` stores the ports, and returns true if they have changed.
        if self.server.context.routing.set_unmatched(&unmatched) {
            let numbers = unmatched.iter().map(|(_, number)| *number).collect();
            let _ = self.events.send(MeshEvent::PortsUnmatched(numbers)).await;
        }
    }
}

fn blocked_reason((protocol, number): Port, error: &io::Error) -> String {
    let protocol = protocol.as_str();
    if error.kind() == io::ErrorKind::AddrInUse {
        format!("{number}/{protocol} is in use by another program")
    } else {
        format!("cannot bind {number}/{protocol}: {error}")
    }
}

fn lost_address_reason((protocol, number): Port, address: IpAddr) -> String {
    format!(
        "{number}/{} needs the address {address}: restore it, or change the agent's --publish-addr",
        protocol.as_str()
    )
}

fn taken_reason((protocol, number): Port, addresses: &[IpAddr]) -> String {
    let addresses: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
    format!(
        "{number}/{} is in use by another program on {}, and is published on the other addresses",
        protocol.as_str(),
        addresses.join(", ")
    )
}

fn blocked_range_reason((protocol, first): Port, last: u16) -> String {
    format!(
        "the range {first}-{last}/{} needs the kernel data plane, because the userspace data plane \
         opens ranges of at most {MAX_PROXIED_RANGE} ports",
        protocol.as_str()
    )
}

//! The task that applies route tables, and opens and closes the sockets of published ports and of
//! the edge.
//!
//! [`desired_sockets`] computes where each port should listen, and `socket_set` opens those
//! sockets. `accept` serves them, and passes each connection to its proxy.
//!
//! The *edge* serves the HTTP routes, on the HTTP and HTTPS ports. An *inherited* socket comes from
//! the previous agent process. An address is *taken* if another program listens on it.
//!
//! The [crate's documentation](crate#terms) defines *route table*, *range*, *private* and
//! *blocked*.

mod accept;
mod port_proxy;
mod relay;
mod socket;
mod socket_set;
#[cfg(test)]
mod tests;

pub use accept::Server;
pub use relay::RelayAcceptor;

use crate::https::{self, Entrance};
use crate::swarm_flows::SwarmFlows;
use crate::{MeshEventSender, swarm_rules};
use peer_io_util::held_sockets::{HOLD_TIME, SocketHolder};
use peer_model::limits::MAX_PROXIED_RANGE;
use peer_model::spec::PortAccess;
use peer_routing::{MeshEvent, Port, RouteTable};
use socket_set::{Addresses, SocketSet, machine_addresses};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

/// Interval between attempts to bind a port that another program owns, and between checks of the
/// machine's addresses.
const REBIND_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum time for which connection attempts that used an older route table delay
/// [`MeshEvent::Applied`].
const PENDING_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How this node handles the published ranges of ports, which have no listener.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Ranges {
    /// The kernel data plane forwards them.
    ForwardedByKernel,
    /// Nothing forwards them, so they are reported as blocked.
    Blocked,
}

/// The background task that applies route tables and opens and closes listeners.
pub struct Listeners {
    /// The agent's `--publish-addr`.
    bind: IpAddr,
    ranges: Ranges,
    server: Server,
    events: MeshEventSender,
    sockets: SocketSet,
    /// The machine's addresses when they were last read. Only `listen` needs them.
    addresses: BTreeSet<IpAddr>,
    /// The ports that some or all clients cannot reach, each with the reason.
    problems: BTreeMap<Port, String>,
    /// The ports of the edge at the last reconciliation.
    edge_ports: BTreeMap<Port, Entrance>,
    /// Like `problems`, for the ports of the edge.
    edge_problems: BTreeMap<u16, String>,
    swarm_flows: SwarmFlows,
}

/// Returns the addresses on which each port should have a socket. `machine` has the machine's
/// addresses, and `bind` is the agent's `--publish-addr`.
fn desired_sockets(
    table: &RouteTable,
    bind: IpAddr,
    machine: &BTreeSet<IpAddr>,
) -> BTreeMap<Port, Addresses> {
    let mut desired = BTreeMap::new();

    for port in table.ports.keys() {
        if table.ranges.contains_key(port) {
            continue;
        }

        let addresses = match table.access.get(port) {
            Some(access) if !access.listen.is_empty() => {
                Addresses::Only(listen_addresses(access, bind, machine))
            }
            _ => Addresses::Published,
        };
        desired.insert(*port, addresses);
    }

    for port in https::ports(table).into_keys() {
        desired.insert(port, Addresses::Published);
    }

    desired
}

/// Returns the addresses of this node that a port's `listen` selects.
fn listen_addresses(
    access: &PortAccess,
    bind: IpAddr,
    machine: &BTreeSet<IpAddr>,
) -> BTreeSet<IpAddr> {
    // A service must not open an outside address that the node's operator has excluded.
    let is_permitted = |ip: &IpAddr| bind.is_unspecified() || *ip == bind || ip.is_loopback();

    let mut selected: BTreeSet<IpAddr> = machine
        .iter()
        .copied()
        .filter(|ip| is_permitted(ip) && access.listens_on(*ip))
        .collect();

    // Every address in 127.0.0.0/8 can be bound, although the interface lists only one.
    for network in &access.listen {
        let ip = network.addr();
        if ip.is_ipv4() && ip.is_loopback() && network.prefix_len() == network.max_prefix_len() {
            selected.insert(ip);
        }
    }

    selected
}

/// Returns true if any port has the option `listen`.
fn has_listen_option(table: &RouteTable) -> bool {
    table
        .access
        .values()
        .any(|access| !access.listen.is_empty())
}

/// An active route table for which [`MeshEvent::Applied`] has not been sent yet.
struct PendingTable {
    version: u64,
    /// Closes when every connection that was routed with the previous table has connected or
    /// failed.
    earlier_connects: mpsc::Receiver<()>,
    deadline: Instant,
}

/// Completes when `oldest` can be reported as applied. Never completes for `None`.
async fn wait_until_applied(oldest: Option<&mut PendingTable>) {
    let Some(pending) = oldest else {
        return std::future::pending().await;
    };

    // Nothing is sent on the channel, so this waits until it closes.
    let _ = tokio::time::timeout_at(pending.deadline, pending.earlier_connects.recv()).await;
}

impl Listeners {
    /// Creates the state. `holder` has the sockets of the previous agent.
    pub fn new(
        bind: IpAddr,
        ranges: Ranges,
        server: Server,
        events: MeshEventSender,
        holder: SocketHolder,
    ) -> Self {
        Self {
            bind,
            ranges,
            server,
            events,
            sockets: SocketSet::new(bind, holder),
            addresses: BTreeSet::new(),
            problems: BTreeMap::new(),
            edge_ports: BTreeMap::new(),
            edge_problems: BTreeMap::new(),
            swarm_flows: SwarmFlows::default(),
        }
    }

    /// Applies each of `tables`. The caller drops the future to stop.
    pub async fn run(mut self, mut tables: watch::Receiver<(u64, Arc<RouteTable>)>) {
        // The core starts with an empty table of version 0, which must not close inherited sockets.
        // If the cluster has no port any more, it may never send another table.
        let mut awaits_table = !self.sockets.is_empty();
        let mut rebind = Instant::now() + HOLD_TIME;
        let withdrawal = self.server.context.routing.withdrawal().clone();

        // Each table stays in this queue until all connections that were routed with earlier tables
        // have connected.
        let mut pending: VecDeque<PendingTable> = VecDeque::new();

        loop {
            // A branch that does not `continue` or return leads to the reconciliation below.
            tokio::select! {
                changed = tables.changed() => {
                    let Ok(()) = changed else { return };
                    let (version, table) = tables.borrow_and_update().clone();
                    pending.push_back(self.activate_table(version, &table));
                    if awaits_table && version == 0 {
                        continue;
                    }
                }
                () = wait_until_applied(pending.front_mut()) => {
                    let version = pending.pop_front().map_or(0, |pending| pending.version);
                    if self.events.send(MeshEvent::Applied { version }).await.is_err() {
                        return;
                    }
                    continue;
                }
                () = tokio::time::sleep_until(rebind), if awaits_table || self.must_rebind() => {}
                () = withdrawal.cancelled(), if !self.sockets.is_empty() => {}
            }

            awaits_table = false;
            rebind = Instant::now() + REBIND_INTERVAL;
            self.reconcile_listeners().await;
        }
    }

    /// Routes new connections and requests with `table`.
    fn activate_table(&self, version: u64, table: &Arc<RouteTable>) -> PendingTable {
        let earlier_connects = self.server.context.routing.replace_table(table.clone());
        self.server.context.pool.retain_routable(table);

        PendingTable {
            version,
            earlier_connects,
            deadline: Instant::now() + PENDING_CONNECT_TIMEOUT,
        }
    }

    /// Opens the desired sockets, closes all others, and reports the ports that have a problem.
    async fn reconcile_listeners(&mut self) {
        if self.server.context.routing.withdrawal().is_cancelled() {
            self.sockets.reconcile(&BTreeMap::new(), &self.server).await;
            return;
        }

        let table = self.server.context.routing.table();

        // A failure, for example a lack of descriptors, must not close any port.
        if has_listen_option(&table) {
            match machine_addresses() {
                Ok(addresses) => self.addresses = addresses,
                Err(error) => tracing::warn!(%error, "cannot read the machine's addresses"),
            }
        }

        self.update_edge_ports(&table);
        let desired = desired_sockets(&table, self.bind, &self.addresses);
        let results = self.sockets.reconcile(&desired, &self.server).await;
        self.report_unmatched(&desired).await;

        // `blocked` has the ports without any socket. `problems` has those, and also the ports that
        // only some clients cannot reach.
        let mut blocked = BTreeMap::new();
        if self.ranges == Ranges::Blocked {
            for (port, last) in &table.ranges {
                blocked.insert(*port, blocked_range_reason(*port, *last));
            }
        }

        let mut problems = BTreeMap::new();
        let mut taken = BTreeSet::new();
        for (port, result) in results {
            match result {
                Ok(taken_ips) if taken_ips.is_empty() => {}
                Ok(taken_ips) => {
                    problems.insert(port, taken_reason(port, &taken_ips));
                    taken.extend(taken_ips.into_iter().map(|ip| (port, ip)));
                }
                Err(error) => {
                    blocked.insert(port, blocked_reason(port, &error));
                }
            }
        }

        // The kernel data plane moves Swarm's flows itself, once it has installed the port's rules.
        let has_kernel_data_plane = self.ranges == Ranges::ForwardedByKernel;
        if !has_kernel_data_plane {
            let still_on_swarm = self.move_swarm_flows(&table).await;
            problems.extend(still_on_swarm);
        }
        problems.extend(blocked.clone());

        // The sockets stay open, so that connections survive if the address returns.
        if self.has_lost_address() {
            for port in table.ports.keys().chain(self.edge_ports.keys()) {
                if !matches!(desired.get(port), Some(Addresses::Only(_))) {
                    problems.insert(*port, lost_address_reason(*port, self.bind));
                }
            }
        }

        // The edge has its own report, and the kernel data plane has no rules for its ports.
        let mut edge_problems = BTreeMap::new();
        for port @ (_, number) in self.edge_ports.keys() {
            blocked.remove(port);
            taken.retain(|(taken_port, _)| taken_port != port);
            if let Some(reason) = problems.remove(port) {
                edge_problems.insert(*number, reason);
            }
        }
        self.report_edge_problems(edge_problems).await;

        if problems != self.problems {
            self.server.context.routing.set_taken_addresses(taken);
            self.server.context.routing.set_blocked(blocked);
            self.report_problems(problems).await;
        }
    }

    /// Records the ports of the edge. Closes the HTTP connections of a port that has joined or left
    /// the edge, or has switched between HTTP and HTTPS. They would otherwise be served as before.
    fn update_edge_ports(&mut self, table: &RouteTable) {
        let current = https::ports(table);

        for port in current.keys().chain(self.edge_ports.keys()) {
            if current.get(port) != self.edge_ports.get(port) {
                self.sockets.restart(port);
            }
        }

        self.edge_ports = current;
    }

    /// Sends [`MeshEvent::EdgePortsBlocked`] if `problems` have changed.
    async fn report_edge_problems(&mut self, problems: BTreeMap<u16, String>) {
        if problems != self.edge_problems {
            self.edge_problems.clone_from(&problems);
            let _ = self
                .events
                .send(MeshEvent::EdgePortsBlocked(problems))
                .await;
        }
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
    fn depends_on_address(&self) -> bool {
        !self.bind.is_unspecified() && !self.bind.is_loopback()
    }

    /// Returns true if the machine no longer has the address on which the ports are published.
    fn has_lost_address(&self) -> bool {
        if !self.depends_on_address() {
            return false;
        }

        let bound = std::net::UdpSocket::bind((self.bind, 0));
        bound.is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
    }

    /// Returns true if a port's state may change with another program or the machine's addresses.
    fn must_rebind(&self) -> bool {
        if self.depends_on_address() || has_listen_option(&self.server.context.routing.table()) {
            return true;
        }

        !self.problems.is_empty() || !self.edge_problems.is_empty() || self.sockets.has_split_port()
    }

    /// Sends [`MeshEvent::PortsUnmatched`] if the ports without a desired address have changed.
    async fn report_unmatched(&self, desired: &BTreeMap<Port, Addresses>) {
        let nowhere = Addresses::Only(BTreeSet::new());
        let mut unmatched = BTreeSet::new();
        for (port, addresses) in desired {
            if *addresses == nowhere {
                unmatched.insert(*port);
            }
        }

        if self.server.context.routing.set_unmatched(&unmatched) {
            let numbers = unmatched.iter().map(|(_, number)| *number).collect();
            let _ = self.events.send(MeshEvent::PortsUnmatched(numbers)).await;
        }
    }

    /// Sends [`MeshEvent::PortsBlocked`]. TCP and UDP share the entry of their port number.
    async fn report_problems(&mut self, problems: BTreeMap<Port, String>) {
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

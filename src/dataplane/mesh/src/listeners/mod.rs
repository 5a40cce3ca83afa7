//! The task that opens and closes the sockets of published ports and of the edge.
//!
//! For each new route table, it switches the routing, and then updates the sockets. It reports the
//! table as applied once the connections that were routed with earlier tables have connected.
//!
//! [`desired_sockets`] computes where each port should listen, and `socket_set` opens those
//! sockets. `accept` serves them, and passes each connection to its proxy. `problems` reports the
//! ports that clients cannot reach.

mod accept;
mod desired;
mod port_proxy;
mod problems;
mod relay;
mod socket;
mod socket_set;
#[cfg(test)]
mod tests;

pub use accept::Server;
pub use relay::RelayAcceptor;

use crate::MeshEventSender;
use crate::https::{self, Entrance};
use crate::swarm_flows::SwarmFlows;
use desired::{desired_sockets, has_listen_option};
use peer_io_util::held_sockets::{HOLD_TIME, SocketHolder};
use peer_routing::{MeshEvent, Port, RouteTable};
use socket_set::{SocketSet, machine_addresses};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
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
    /// The machine's addresses when they were last read. Only ports with a `listen` option need
    /// them.
    addresses: BTreeSet<IpAddr>,
    /// The ports that some or all clients cannot reach, each with the reason.
    problems: BTreeMap<Port, String>,
    /// The ports of the edge at the last reconciliation.
    edge_ports: BTreeMap<Port, Entrance>,
    /// Like `problems`, for the ports of the edge.
    edge_problems: BTreeMap<u16, String>,
    /// Deletes the conntrack entries that keep UDP clients on Swarm after a migration.
    swarm_flows: SwarmFlows,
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
        // The first table, version 0, is an empty placeholder, which must not close inherited
        // sockets. They stay until a real table arrives, but at most for `HOLD_TIME`, because a
        // cluster without ports may never send one.
        let mut awaits_table = !self.sockets.is_empty();
        let mut rebind = Instant::now() + HOLD_TIME;
        // This is cancelled when the node is removed from the cluster. All sockets then close.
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

        let mut found = self.find_problems(&table, &desired, results).await;

        // The edge has its own report, and the kernel data plane has no rules for its ports.
        let edge_problems = found.remove_edge_ports(&self.edge_ports);
        self.report_edge_problems(edge_problems).await;

        if found.reasons != self.problems {
            self.server.context.routing.set_taken_addresses(found.taken);
            self.server.context.routing.set_blocked(found.blocked);
            self.report_problems(found.reasons).await;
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

    /// Returns true if a port's state may change with another program or the machine's addresses.
    fn must_rebind(&self) -> bool {
        if self.depends_on_address() || has_listen_option(&self.server.context.routing.table()) {
            return true;
        }

        // A *split* port has one socket per address, because another program listens on one
        // address.
        !self.problems.is_empty() || !self.edge_problems.is_empty() || self.sockets.has_split_port()
    }
}

//! The task that applies route tables, and opens and closes the sockets of published ports.
//!
//! If another program listens on a port at one address, the wildcard address cannot be bound. The
//! port then gets one socket for each other address of the machine.

mod accept;

pub use accept::{ConnectionPermits, MAX_CONNECTIONS};

use crate::http::ProxyContext;
use crate::swarm_flows::SwarmFlows;
use crate::{MeshEventSender, kernel, udp};
use accept::{ConnectionLimits, MAX_PORT_CONNECTIONS, accept_loop, listen};
use peer_model::limits::MAX_PROXIED_RANGE;
use peer_model::spec::Protocol;
use peer_routing::{MeshEvent, Port, RouteTable};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

/// Interval between attempts to bind a port that another program owns.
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
    pub bind: IpAddr,
    pub ranges: Ranges,
    pub context: Arc<ProxyContext>,
    pub events: MeshEventSender,
    pub connection_permits: Arc<Semaphore>,
    /// Limits on UDP flows, shared by all ports.
    pub udp_limits: udp::FlowLimits,
    pub http_clients: TaskTracker,
    pub stop: CancellationToken,
    /// The ports that have a listener.
    pub open: BTreeMap<Port, Sockets>,
    /// The ports that some or all clients cannot reach, each with the reason.
    pub problems: BTreeMap<Port, String>,
    pub swarm_flows: SwarmFlows,
}

/// The sockets of one port by their address. Dropping a guard closes its socket.
pub type Sockets = BTreeMap<IpAddr, DropGuard>;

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
    pub async fn run(mut self, mut tables: watch::Receiver<(u64, Arc<RouteTable>)>) {
        let mut rebind = Instant::now() + REBIND_INTERVAL;
        // Each table stays in this queue until all connections that were routed with earlier tables
        // have connected.
        let mut pending: VecDeque<PendingTable> = VecDeque::new();

        loop {
            tokio::select! {
                () = self.stop.cancelled() => return,
                changed = tables.changed() => {
                    let Ok(()) = changed else { return };
                    let (version, table) = tables.borrow_and_update().clone();
                    pending.push_back(self.activate_table(version, &table));
                }
                () = wait_until_applied(pending.front_mut()) => {
                    let version = pending.pop_front().map_or(0, |pending| pending.version);
                    if self.events.send(MeshEvent::Applied { version }).await.is_err() {
                        return;
                    }
                    continue;
                }
                () = tokio::time::sleep_until(rebind), if self.must_rebind() => {}
            }

            rebind = Instant::now() + REBIND_INTERVAL;
            self.reconcile_listeners().await;
        }
    }

    /// Routes new connections and requests with `table`.
    fn activate_table(&self, version: u64, table: &Arc<RouteTable>) -> PendingTable {
        let earlier_connects = self.context.routing.replace_table(table.clone());
        self.context.pool.retain_routable(table);

        PendingTable {
            version,
            earlier_connects,
            deadline: Instant::now() + PENDING_CONNECT_TIMEOUT,
        }
    }

    /// Opens a listener for each single port in the route table and closes all others.
    async fn reconcile_listeners(&mut self) {
        let table = self.context.routing.table();
        let desired: BTreeSet<Port> = table
            .ports
            .keys()
            .filter(|port| !table.ranges.contains_key(port))
            .copied()
            .collect();

        self.open.retain(|port, _| desired.contains(port));

        let mut blocked = BTreeMap::new();
        if self.ranges == Ranges::Blocked {
            for (port, last) in &table.ranges {
                blocked.insert(*port, blocked_range_reason(*port, *last));
            }
        }

        let mut problems = BTreeMap::new();
        let mut taken = BTreeSet::new();
        for port in desired {
            let mut sockets = self.open.remove(&port).unwrap_or_default();
            match self.open_sockets(port, &mut sockets) {
                Ok(addresses) if addresses.is_empty() => {}
                Ok(addresses) => {
                    problems.insert(port, taken_reason(port, &addresses));
                    taken.extend(addresses.into_iter().map(|ip| (port, ip)));
                }
                Err(error) => {
                    blocked.insert(port, blocked_reason(port, &error));
                }
            }

            if !sockets.is_empty() {
                self.open.insert(port, sockets);
            }
        }

        // The kernel data plane takes a port with its rules, and moves the flows after them.
        if self.ranges != Ranges::ForwardedByKernel {
            let still_on_swarm = self.move_swarm_flows(&table).await;
            problems.extend(still_on_swarm);
        }
        problems.extend(blocked.clone());

        // The sockets stay open, so that connections survive if the address returns.
        if self.has_lost_address() {
            for port in table.ports.keys() {
                problems.insert(*port, lost_address_reason(*port, self.bind));
            }
        }

        if problems != self.problems {
            self.context.routing.set_taken_addresses(taken);
            self.context.routing.set_blocked(blocked);
            self.report_problems(problems).await;
        }
    }

    /// Moves the clients of the open UDP ports that a migration has given to peer. Returns the
    /// ports whose clients still reach Swarm, each with the reason.
    async fn move_swarm_flows(&mut self, table: &RouteTable) -> BTreeMap<Port, String> {
        let is_open = |port: &Port| self.open.contains_key(port);
        let mut pending = self.swarm_flows.pending(table, is_open);
        if pending.is_empty() {
            return BTreeMap::new();
        }

        // Swarm's rule runs before any socket, so a deleted flow would return to Swarm.
        let mut reasons = kernel::ports_served_by_swarm(&pending).await;
        pending.retain(|port| !reasons.contains_key(port));

        let failures = self.swarm_flows.delete(pending).await;
        reasons.extend(failures);
        reasons
    }

    /// Returns true if the ports are published on one address, which the machine can lose.
    fn depends_on_address(&self) -> bool {
        !self.bind.is_unspecified() && !self.bind.is_loopback()
    }

    fn has_lost_address(&self) -> bool {
        if !self.depends_on_address() {
            return false;
        }

        let bound = std::net::UdpSocket::bind((self.bind, 0));
        bound.is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
    }

    /// Returns true if a port's state may change with another program or the machine's addresses.
    fn must_rebind(&self) -> bool {
        if self.depends_on_address() {
            return true;
        }

        let is_partial = |sockets: &Sockets| !sockets.contains_key(&self.bind);
        !self.problems.is_empty() || self.open.values().any(is_partial)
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

    /// Adds the missing sockets of `port`. Returns the addresses that another program has, except
    /// for loopback addresses, which no client of the cluster uses.
    ///
    /// A port with separate sockets never returns to the wildcard address. That would keep the
    /// other program from restarting.
    fn open_sockets(&self, port: Port, sockets: &mut Sockets) -> io::Result<Vec<IpAddr>> {
        if sockets.is_empty() {
            // Other systems let a single address take the traffic of a program's wildcard socket.
            let may_split = cfg!(target_os = "linux") && self.bind.is_unspecified();
            match self.open_socket(port, self.bind) {
                Ok(socket) => {
                    sockets.insert(self.bind, socket);
                }
                Err(error) if may_split && error.kind() == io::ErrorKind::AddrInUse => {}
                Err(error) => return Err(error),
            }
        }
        if sockets.contains_key(&self.bind) {
            return Ok(Vec::new());
        }

        let addresses = machine_addresses()?;
        sockets.retain(|ip, _| addresses.contains(ip));

        let mut taken = Vec::new();
        for ip in addresses {
            // IPv4 comes first. If another program has all of it, the port is that program's.
            let is_port_lost = ip.is_ipv6() && sockets.is_empty();
            if is_port_lost || sockets.contains_key(&ip) {
                continue;
            }

            match self.open_socket(port, ip) {
                Ok(socket) => {
                    sockets.insert(ip, socket);
                }
                // The address is not usable yet, or has just been removed.
                Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {}
                Err(_) if ip.is_loopback() => {}
                Err(_) => taken.push(ip),
            }
        }

        if sockets.is_empty() {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        Ok(taken)
    }

    /// Serves `port` on `ip` until the returned guard is dropped.
    fn open_socket(&self, port: Port, ip: IpAddr) -> io::Result<DropGuard> {
        let stop = self.stop.child_token();
        self.open_listener(port, ip, stop.clone())?;
        Ok(stop.drop_guard())
    }

    /// Binds `port` on `ip`, and spawns a task that serves it until `stop` is cancelled.
    fn open_listener(&self, port: Port, ip: IpAddr, stop: CancellationToken) -> io::Result<()> {
        let (protocol, number) = port;
        let addr = SocketAddr::new(ip, number);
        let context = self.context.clone();

        if protocol == Protocol::Udp {
            let listener = udp::Listener::bind(addr)?;
            let limits = self.udp_limits.clone();
            tokio::spawn(udp::serve(listener, port, context, limits, stop));
            return Ok(());
        }

        let listener = listen(addr)?;
        let limits = ConnectionLimits {
            port: number,
            port_permits: Arc::new(Semaphore::new(MAX_PORT_CONNECTIONS)),
            node_permits: self.connection_permits.clone(),
            last_warning: None,
        };
        let http_clients = self.http_clients.clone();
        tokio::spawn(accept_loop(
            listener,
            port,
            context,
            limits,
            http_clients,
            stop,
        ));
        Ok(())
    }
}

/// Returns the addresses of this machine, except for link-local ones.
fn machine_addresses() -> io::Result<BTreeSet<IpAddr>> {
    let interfaces = if_addrs::get_if_addrs()?;
    let usable = interfaces
        .iter()
        .filter(|interface| !interface.is_link_local());
    Ok(usable.map(if_addrs::Interface::ip).collect())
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

//! The sockets of all published ports, and their reconciliation with the desired ones.
//!
//! If another program listens on a port at one address, the wildcard address cannot be bound. The
//! port is then *split*: it gets one socket for each other address of the machine. This is
//! unrelated to the split of a canary release.
//!
//! The network daemon (the *holder*) keeps a *copy* of each socket's descriptor, so that the port
//! stays open while the agent restarts. The next agent *inherits* the sockets from it.
//!
//! # Invariants
//!
//! - An inherited socket serves no client until the agent's current list of ports includes it.
//! - The network daemon learns of a closed socket before this module binds a new one.
//! - Dropping the set leaves the daemon's copies open, for the next agent.

use super::accept::Server;
use super::socket::Socket;
use peer_io_util::held_sockets::{HeldSocket, SharedSocket, SocketHolder};
use peer_model::spec::Protocol;
use peer_routing::Port;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// How long a bind waits for the copies of a closed UDP socket to disappear.
const RELEASE_WAIT: Duration = Duration::from_secs(1);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long such a copy can exist. By then, the agent has replaced a daemon that hangs.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);

/// The addresses on which a port should listen.
#[derive(Debug, PartialEq, Eq)]
pub enum Addresses {
    /// The agent's `--publish-addr`, which is the wildcard address by default.
    Published,
    /// Only these addresses. There may be none.
    Only(BTreeSet<IpAddr>),
}

/// The sockets of all ports.
pub struct SocketSet {
    /// The agent's `--publish-addr`.
    bind: IpAddr,
    /// The ports that have a socket.
    ports: BTreeMap<Port, PortSockets>,
    /// When a socket of each UDP port was closed, within the last [`RELEASE_TIMEOUT`].
    released: BTreeMap<Port, Instant>,
    /// Passes the current sockets to the network daemon.
    holder: watch::Sender<Vec<SharedSocket>>,
    /// True if `holder` has not received the current sockets.
    is_holder_outdated: bool,
}

/// The sockets of one port.
#[derive(Default)]
struct PortSockets {
    by_address: BTreeMap<IpAddr, OpenSocket>,
    is_split: bool,
}

struct OpenSocket {
    socket: Socket,
    /// Ends the task that serves the socket. `None` until that task is started.
    stop: Option<CancellationToken>,
}

impl PortSockets {
    fn insert(&mut self, ip: IpAddr, socket: Socket) {
        self.by_address
            .insert(ip, OpenSocket { socket, stop: None });
    }

    /// Closes the sockets whose address is not wanted. Returns true if there were any.
    fn close_unless(&mut self, is_wanted: impl Fn(&IpAddr) -> bool) -> bool {
        let count = self.by_address.len();

        for (ip, open) in std::mem::take(&mut self.by_address) {
            if is_wanted(&ip) {
                self.by_address.insert(ip, open);
                continue;
            }

            if let Some(stop) = &open.stop {
                stop.cancel();
            }
            open.socket.shut_down();
        }

        self.by_address.len() < count
    }
}

impl SocketSet {
    /// Creates the set with the sockets of the previous agent.
    pub fn new(bind: IpAddr, holder: SocketHolder) -> Self {
        let mut ports: BTreeMap<Port, PortSockets> = BTreeMap::new();

        for held in holder.inherited {
            let (socket, port, ip) = match Socket::inherit(held.socket) {
                Ok(inherited) => inherited,
                Err(error) => {
                    tracing::warn!(%error, "cannot use a socket of the previous agent");
                    continue;
                }
            };

            // The socket for `0.0.0.0` is usually bound to `::`.
            let is_wildcard = ip.is_unspecified() && bind.is_unspecified();
            let sockets = ports.entry(port).or_default();
            sockets.insert(if is_wildcard { bind } else { ip }, socket);
            sockets.is_split = held.is_split;
        }

        Self {
            bind,
            ports,
            released: BTreeMap::new(),
            holder: holder.current,
            is_holder_outdated: true,
        }
    }

    /// Returns true if no port has a socket.
    pub fn is_empty(&self) -> bool {
        self.ports.is_empty()
    }

    /// Returns true if `port` has a socket.
    pub fn is_open(&self, port: &Port) -> bool {
        self.ports.contains_key(port)
    }

    /// Returns true if any port is split.
    pub fn has_split_port(&self) -> bool {
        self.ports.values().any(|sockets| sockets.is_split)
    }

    /// Stops serving `port` until the next [`Self::reconcile`]. Its HTTP connections close between
    /// requests, and its sockets stay open.
    pub fn restart(&mut self, port: &Port) {
        let Some(sockets) = self.ports.get_mut(port) else {
            return;
        };

        for open in sockets.by_address.values_mut() {
            if let Some(stop) = open.stop.take() {
                stop.cancel();
            }
        }
    }

    /// Closes the sockets that are not `desired`, opens the missing ones, and serves all of them.
    ///
    /// Returns for each desired port the addresses that it lacks because of another program, or the
    /// error if it could open none.
    pub async fn reconcile(
        &mut self,
        desired: &BTreeMap<Port, Addresses>,
        server: &Server,
    ) -> BTreeMap<Port, io::Result<Vec<IpAddr>>> {
        // The daemon must learn of the closed sockets first, because its copies can block a bind.
        self.close_undesired(desired);
        self.update_holder();

        let mut results = BTreeMap::new();
        for (&port, addresses) in desired {
            let mut sockets = self.ports.remove(&port).unwrap_or_default();
            let count = sockets.by_address.len();

            let result = match addresses {
                Addresses::Published => self.open_published(port, &mut sockets).await,
                Addresses::Only(ips) => self.open_private(port, ips, &mut sockets).await,
            };
            results.insert(port, result);
            self.is_holder_outdated |= sockets.by_address.len() != count;

            for open in sockets.by_address.values_mut() {
                if open.stop.is_none() {
                    open.stop = Some(server.serve(port, &open.socket));
                    self.is_holder_outdated = true;
                }
            }
            if !sockets.by_address.is_empty() {
                self.ports.insert(port, sockets);
            }
        }

        self.update_holder();
        results
    }

    fn close_undesired(&mut self, desired: &BTreeMap<Port, Addresses>) {
        self.released.retain(|_, at| at.elapsed() < RELEASE_TIMEOUT);
        let bind = self.bind;

        for (port, sockets) in &mut self.ports {
            let was_split = sockets.is_split;
            let has_closed = match desired.get(port) {
                // The port stays split. `open_split` closes the sockets of vanished addresses.
                Some(Addresses::Published) if was_split && bind.is_unspecified() => continue,
                Some(Addresses::Published) => sockets.close_unless(|ip| *ip == bind),
                Some(Addresses::Only(ips)) => sockets.close_unless(|ip| ips.contains(ip)),
                None => sockets.close_unless(|_| false),
            };
            sockets.is_split = false;
            self.is_holder_outdated |= has_closed || was_split;

            // A copy of a closed UDP socket can make the next bind fail, so record the time. A port
            // that was split is exempt, because another program explains such a failure.
            let (protocol, _) = port;
            if has_closed && !was_split && *protocol == Protocol::Udp {
                self.released.insert(*port, Instant::now());
            }
        }

        self.ports
            .retain(|_, sockets| !sockets.by_address.is_empty());
    }

    /// Passes the current sockets to the network daemon, if they have changed.
    fn update_holder(&mut self) {
        if !self.is_holder_outdated {
            return;
        }
        self.is_holder_outdated = false;

        let mut shared = Vec::new();
        for sockets in self.ports.values() {
            for open in sockets.by_address.values() {
                shared.push(HeldSocket {
                    socket: open.socket.share(),
                    is_split: sockets.is_split,
                });
            }
        }
        self.holder.send_replace(shared);
    }

    /// Adds the missing sockets of a port that has no `listen` option to select its addresses.
    /// Returns the same as [`open_split`].
    ///
    /// A split port never returns to the wildcard address. That would keep the other program from
    /// restarting.
    async fn open_published(
        &self,
        port: Port,
        sockets: &mut PortSockets,
    ) -> io::Result<Vec<IpAddr>> {
        if sockets.by_address.is_empty() {
            match self.bind_when_released(port, self.bind).await {
                Ok(socket) => sockets.insert(self.bind, socket),
                Err(error) if self.may_split(port, &error) => sockets.is_split = true,
                Err(error) => return Err(error),
            }
        }

        if sockets.is_split {
            open_split(port, sockets)
        } else {
            Ok(Vec::new())
        }
    }

    /// Returns true if `port` should be split after its bind has failed with `error`.
    fn may_split(&self, port: Port, error: &io::Error) -> bool {
        // Other systems let a single address take the traffic of a program's wildcard socket.
        if !cfg!(target_os = "linux") || !self.bind.is_unspecified() {
            return false;
        }

        // A split is permanent, so a copy of this agent's own socket must not cause one.
        if self.released.contains_key(&port) {
            return false;
        }

        error.kind() == io::ErrorKind::AddrInUse
    }

    /// Adds the missing sockets of a port whose `listen` option selects `ips`. Returns the
    /// addresses that another program has.
    async fn open_private(
        &self,
        port: Port,
        ips: &BTreeSet<IpAddr>,
        sockets: &mut PortSockets,
    ) -> io::Result<Vec<IpAddr>> {
        let mut taken = Vec::new();
        let mut last_error = None;

        for &ip in ips {
            if sockets.by_address.contains_key(&ip) {
                continue;
            }

            match self.bind_when_released(port, ip).await {
                Ok(socket) => sockets.insert(ip, socket),
                Err(error) => {
                    // `AddrNotAvailable` means that the address is not usable yet, or has just been
                    // removed.
                    if error.kind() != io::ErrorKind::AddrNotAvailable {
                        taken.push(ip);
                    }
                    last_error = Some(error);
                }
            }
        }

        match last_error {
            Some(error) if sockets.by_address.is_empty() => Err(error),
            _ => Ok(taken),
        }
    }

    /// Binds `port` on `ip`. If a socket of this port has just been closed, waits briefly until its
    /// flows and the network daemon have released it.
    async fn bind_when_released(&self, port: Port, ip: IpAddr) -> io::Result<Socket> {
        loop {
            let released_at = self.released.get(&port);
            let may_wait = released_at.is_some_and(|at| at.elapsed() < RELEASE_WAIT);

            match Socket::bind(port, ip) {
                Err(error) if may_wait && error.kind() == io::ErrorKind::AddrInUse => {}
                result => return result,
            }
            tokio::time::sleep(RELEASE_POLL_INTERVAL).await;
        }
    }
}

/// Gives a split port one socket for each address of the machine. Returns the addresses that
/// another program has, except for loopback addresses, which no client of the cluster uses.
fn open_split(port: Port, sockets: &mut PortSockets) -> io::Result<Vec<IpAddr>> {
    let addresses = machine_addresses()?;
    sockets.close_unless(|ip| addresses.contains(ip));

    let mut taken = Vec::new();
    for ip in addresses {
        // The IPv4 addresses sort first. If none of them could be bound, the port belongs to the
        // other program, so its IPv6 addresses are skipped too.
        let is_port_lost = ip.is_ipv6() && sockets.by_address.is_empty();
        if is_port_lost || sockets.by_address.contains_key(&ip) {
            continue;
        }

        match Socket::bind(port, ip) {
            Ok(socket) => sockets.insert(ip, socket),
            // The address is not usable yet, or has just been removed.
            Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {}
            Err(_) if ip.is_loopback() => {}
            Err(_) => taken.push(ip),
        }
    }

    if sockets.by_address.is_empty() {
        return Err(io::ErrorKind::AddrInUse.into());
    }
    Ok(taken)
}

/// Returns the addresses of this machine, except for link-local ones.
pub fn machine_addresses() -> io::Result<BTreeSet<IpAddr>> {
    let interfaces = if_addrs::get_if_addrs()?;
    let usable = interfaces
        .iter()
        .filter(|interface| !interface.is_link_local());
    Ok(usable.map(if_addrs::Interface::ip).collect())
}

//! Shared state of [`super::Net`] and its tasks.
//!
//! This module registers and removes links and decides the next action for each peer. All decisions
//! are made under one lock, and their events are emitted in the same order.

use super::links::{Link, Links, Outgoing, Peer};
use super::close_reason::{self, Refusal};
use super::tls::{self, BanList, TlsError};
use super::{JoinService, NetEvent, Timing, dial, recv, quic_config};
use crate::join_rate_limit::Guesses;
use peer_identity::Identity;
use peer_model::ids::NodeId;
use peer_runtime::conn_limit::{Complaints, Places};
use quinn::{Connection, Endpoint};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

/// Delay before the next message may trigger a new dial, after the peer was unreachable.
const RETRY_SILENT: Duration = Duration::from_millis(100);
/// The same delay after a rejection. It is longer, because a rejection rarely changes quickly.
const RETRY_REFUSED: Duration = Duration::from_secs(1);
/// Minimum interval between dials to a node's new address while its old link is still open.
const REDIAL: Duration = Duration::from_secs(5);
/// Maximum number of concurrent incoming handshakes. Above half of it, clients must first validate
/// their address with a QUIC retry.
pub const MAX_HANDSHAKES: usize = 256;
/// Maximum number of concurrent joins.
pub const MAX_JOINS: usize = 32;

/// The state that all transport tasks share.
pub struct Shared {
    /// This node's id.
    pub us: NodeId,
    /// The random id of this agent process, sent in the hello of each link.
    pub instance: u64,
    /// The QUIC endpoint for incoming and outgoing connections.
    pub endpoint: Endpoint,
    /// Timeouts and intervals.
    pub timing: Timing,
    /// The nodes that were removed from the cluster.
    pub banned: BanList,
    /// The event queue to the agent.
    pub events: mpsc::Sender<NetEvent>,
    /// Decides whether to admit joining nodes.
    pub join: JoinService,
    /// Blocks sources that send too many wrong join secrets.
    pub guesses: Mutex<Guesses>,
    complaints: Mutex<Complaints>,
    /// Limits concurrent incoming handshakes.
    pub handshakes: Arc<Places>,
    /// Limits concurrent joins.
    pub joins: Arc<Places>,
    /// The tasks that a graceful close waits for.
    pub tasks: TaskTracker,
    credentials: RwLock<Credentials>,
    links: Mutex<Links>,
    /// Ordered queue of link events. It is unbounded, so it can be written under the lock. A task
    /// forwards it to `events`.
    herald: mpsc::UnboundedSender<NetEvent>,
}

/// This node's identity and the client configuration built from it.
#[derive(Clone)]
pub struct Credentials {
    /// This node's certificate and keys.
    pub identity: Arc<Identity>,
    /// The configuration for dialing members.
    pub client: quinn::ClientConfig,
}

impl Credentials {
    /// Builds the client configuration. Fails if `identity` is unusable for TLS.
    pub fn new(identity: Arc<Identity>, banned: &BanList, timing: &Timing) -> Result<Self, TlsError> {
        let mut client = quinn::ClientConfig::new(Arc::new(tls::client(&identity, banned)?));
        client.transport_config(Arc::new(quic_config::member(timing)));
        Ok(Self { identity, client })
    }
}

/// The next action of a peer's send loop.
pub enum Step {
    /// Send one message.
    Send {
        /// The link to use.
        link: Arc<Link>,
        /// The message.
        item: Outgoing,
        /// The peer's limit on unacknowledged bytes.
        in_flight: Arc<Semaphore>,
    },
    /// Wait for the dial in progress, and then request the next step.
    Wait(watch::Receiver<()>),
    /// Exit the loop.
    Done,
}

/// The result of looking up a link for a tunnel.
pub enum Way {
    /// A live link exists.
    Link(Arc<Link>),
    /// A dial is in progress. Wait for the receiver, and then look up the link again.
    Wait(watch::Receiver<()>),
    /// No link can be established, for the given reason.
    None(String),
}

/// The arguments of [`NetState::new`].
pub struct Parts {
    /// This node's identity and client configuration.
    pub credentials: Credentials,
    /// The random id of this agent process.
    pub instance: u64,
    /// The bound QUIC endpoint.
    pub endpoint: Endpoint,
    /// Timeouts and intervals.
    pub timing: Timing,
    /// The ban list, shared with the TLS verifiers.
    pub banned: BanList,
    /// The event queue to the agent.
    pub events: mpsc::Sender<NetEvent>,
    /// The ordered queue of link events.
    pub herald: mpsc::UnboundedSender<NetEvent>,
    /// Decides whether to admit joining nodes.
    pub join: JoinService,
}

impl Shared {
    /// Creates the state with no links.
    pub fn new(parts: Parts) -> Self {
        Self {
            us: parts.credentials.identity.node(),
            instance: parts.instance,
            endpoint: parts.endpoint,
            timing: parts.timing,
            banned: parts.banned,
            events: parts.events,
            join: parts.join,
            guesses: Mutex::new(Guesses::default()),
            complaints: Mutex::new(Complaints::default()),
            handshakes: Places::new(MAX_HANDSHAKES),
            joins: Places::new(MAX_JOINS),
            tasks: TaskTracker::new(),
            credentials: RwLock::new(parts.credentials),
            links: Mutex::new(Links::default()),
            herald: parts.herald,
        }
    }

    /// Returns the current credentials.
    pub fn credentials(&self) -> Credentials {
        self.credentials.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Replaces the credentials for future connections.
    pub fn set_credentials(&self, credentials: Credentials) {
        *self.credentials.write().unwrap_or_else(PoisonError::into_inner) = credentials;
    }

    fn links(&self) -> MutexGuard<'_, Links> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Logs a rejected connection as a warning, or at debug level if there were too many recently.
    pub fn complain(&self, from: SocketAddr, why: &str) {
        let mut complaints = self.complaints.lock().unwrap_or_else(PoisonError::into_inner);
        if complaints.may_complain(Instant::now()) {
            tracing::warn!(%from, "rejected a connection: {why}");
        } else {
            tracing::debug!(%from, "rejected a connection: {why}");
        }
    }

    fn announce(&self, event: NetEvent) {
        // Sending fails only after the agent has stopped.
        let _ = self.herald.send(event);
    }

    /// Records `addr` as the address of `node`, and returns the preferred live link, if any.
    pub fn link_at(self: &Arc<Self>, node: NodeId, addr: SocketAddr) -> Option<Arc<Link>> {
        let mut links = self.links();
        if links.closing || self.is_out_of_bounds(node) {
            return None;
        }
        let peer = links.peer(node);
        self.note_addr(peer, node, addr);
        peer.best()
    }

    /// Returns the preferred live link to `node`, if any.
    pub fn link(&self, node: NodeId) -> Option<Arc<Link>> {
        self.links().peers.get(&node)?.best()
    }

    /// Returns the number of registered links to `node`.
    pub fn connections(&self, node: NodeId) -> usize {
        self.links().peers.get(&node).map_or(0, |peer| peer.links.len())
    }

    /// Queues a message and starts the peer's send loop if necessary. Drops the message during
    /// shutdown, or if `node` is banned or is this node.
    pub fn enqueue(self: &Arc<Self>, node: NodeId, addr: SocketAddr, item: Outgoing) {
        let mut links = self.links();
        if links.closing || self.is_out_of_bounds(node) {
            return;
        }
        let peer = links.peer(node);
        self.note_addr(peer, node, addr);
        let dropped = peer.queue.push(item);
        if dropped > 0 {
            tracing::debug!(%node, dropped, "queue full: dropped the oldest messages");
        }
        if !peer.pumping {
            peer.pumping = true;
            self.tasks.spawn(super::send::run(self.clone(), node));
        }
    }

    /// Returns the next action for the send loop of `node`, and dials if necessary. Drops the queue
    /// if there is no link and dialing is not possible now.
    pub fn next_step(self: &Arc<Self>, node: NodeId) -> Step {
        let mut links = self.links();
        let closing = links.closing;
        let Some(peer) = links.peers.get_mut(&node) else { return Step::Done };
        let wait = match (peer.best(), peer.retry_at) {
            (Some(link), _) => match peer.queue.pop() {
                Some(item) => return Step::Send { link, item, in_flight: peer.in_flight.clone() },
                None => None,
            },
            (None, _) if closing || peer.queue.is_empty() => None,
            (None, Some(at)) if at > Instant::now() => None,
            (None, _) => self.start_dial(peer, node),
        };
        wait.map_or_else(
            || {
                peer.queue.clear();
                peer.pumping = false;
                Step::Done
            },
            Step::Wait,
        )
    }

    /// Puts a message back at the front of the queue after its connection closed. A message is
    /// retried only once.
    pub fn give_back(&self, node: NodeId, mut item: Outgoing) {
        const MAX_TRIES: u8 = 2;
        item.tries += 1;
        if let Some(peer) = self.links().peers.get_mut(&node).filter(|_| item.tries < MAX_TRIES) {
            peer.queue.push_front(item);
        }
    }

    /// Returns a link for a tunnel, and dials if there is none. If `waited_for_dial` is true,
    /// reports the last dial's failure instead of dialing again.
    pub fn way_to(self: &Arc<Self>, node: NodeId, addr: SocketAddr, asked: bool) -> Way {
        let mut links = self.links();
        if links.closing {
            return Way::None("the agent is stopping".to_owned());
        }
        if self.is_out_of_bounds(node) {
            return Way::None("the node was removed from the cluster".to_owned());
        }
        let peer = links.peer(node);
        self.note_addr(peer, node, addr);
        if let Some(link) = peer.best() {
            link.tunnels.store(true, Ordering::Relaxed);
            return Way::Link(link);
        }
        match &peer.failure {
            Some(failure) if asked && !peer.dialing => Way::None(failure.to_string()),
            _ => self.start_dial(peer, node).map_or_else(|| Way::None("no address".to_owned()), Way::Wait),
        }
    }

    fn is_out_of_bounds(&self, node: NodeId) -> bool {
        node == self.us || self.banned.contains(node)
    }

    /// Records the peer's address, and dials it if it changed. After a node moves, its old link can
    /// still look alive to both sides.
    fn note_addr(self: &Arc<Self>, peer: &mut Peer, node: NodeId, addr: SocketAddr) {
        if peer.addr.replace(addr).is_none_or(|old| old == addr) {
            return;
        }
        let leads_there = peer.links.iter().any(|link| dial::canonical(link.conn.remote_address()) == addr);
        let just_did = peer.redialed_at.is_some_and(|at| at.elapsed() < REDIAL);
        if !peer.links.is_empty() && !leads_there && !just_did {
            peer.redialed_at = Some(Instant::now());
            self.start_dial(peer, node);
        }
    }

    fn start_dial(self: &Arc<Self>, peer: &mut Peer, node: NodeId) -> Option<watch::Receiver<()>> {
        let addr = peer.addr?;
        let changed = peer.changed.subscribe();
        if !peer.dialing {
            peer.dialing = true;
            self.tasks.spawn(dial::run(self.clone(), node, addr));
        }
        Some(changed)
    }

    /// Records a failed dial. Unless another link exists, drops the queue, delays the next dial and
    /// reports the failure.
    pub fn dial_failed(&self, node: NodeId, addr: SocketAddr, refusal: Refusal) {
        let mut links = self.links();
        let closing = links.closing;
        let Some(peer) = links.peers.get_mut(&node) else { return };
        peer.dialing = false;
        peer.changed.send_replace(());
        if closing || peer.best().is_some() {
            return;
        }
        if refusal == Refusal::Shut {
            self.announce(NetEvent::Unattended { node });
        }
        let silent = matches!(refusal, Refusal::Silent(_) | Refusal::Shut);
        peer.retry_at = Some(Instant::now() + if silent { RETRY_SILENT } else { RETRY_REFUSED });
        let dropped = peer.queue.clear();
        if peer.failure.as_ref() == Some(&refusal) {
            tracing::debug!(%node, %addr, dropped, "still failing to connect: {refusal}");
            return;
        }
        tracing::warn!(%node, %addr, dropped, "failed to connect: {refusal}");
        peer.failure = Some(refusal.clone());
        if !silent {
            let removed = refusal == Refusal::Removed;
            self.announce(NetEvent::Refused { by: node, removed, why: refusal.to_string() });
        }
    }

    /// Registers a mutually authenticated connection as a link and starts its receive loop. Closes
    /// it instead during shutdown, if the node is banned, or if `instance` was superseded.
    pub fn register(self: &Arc<Self>, conn: Connection, node: NodeId, opened_by: NodeId, instance: u64) {
        let mut links = self.links();
        if opened_by == self.us
            && let Some(peer) = links.peers.get_mut(&node)
        {
            peer.dialing = false;
            peer.changed.send_replace(());
        }
        if links.closing {
            return close_reason::close(&conn, close_reason::STOPPING);
        }
        if self.banned.contains(node) {
            return close_reason::close(&conn, close_reason::BANNED);
        }
        let number = links.next_number();
        let link = Arc::new(Link::new(conn, node, opened_by, instance, number));
        let peer = links.peer(node);
        let times = peer.comes_back(instance);
        if times > 0 {
            let (one, other) = (link.conn.remote_address(), peer.best().map(|link| link.conn.remote_address()));
            if times > 1 {
                tracing::error!(%node, %one, ?other, "two agents run as this node: was its data directory copied?");
            }
            return close_reason::close(&link.conn, close_reason::COPIED);
        }
        let was_up = !peer.links.is_empty();
        for old in peer.add(link.clone()) {
            close_reason::close(&old.conn, close_reason::SUPERSEDED);
        }
        if !was_up {
            self.announce(NetEvent::LinkUp { node });
        }
        self.tasks.spawn(recv::run(self.clone(), link));
    }

    /// Removes a closed link. Reports if it was the peer's last link, or if the peer closed it
    /// because this node was removed.
    pub fn unregister(&self, link: &Link) {
        let mut links = self.links();
        let Some(peer) = links.peers.get_mut(&link.node) else { return };
        if peer.remove(link) && peer.links.is_empty() {
            self.announce(NetEvent::LinkLost { node: link.node });
        }
        let said = link.conn.close_reason().map(|error| close_reason::explain(&error));
        if said == Some(Refusal::Removed) {
            self.announce(NetEvent::Refused { by: link.node, removed: true, why: Refusal::Removed.to_string() });
        }
    }

    /// Returns every link, with a flag that is true if it is a duplicate that should be closed.
    pub fn all_links(&self) -> Vec<(Arc<Link>, bool)> {
        let links = self.links();
        let judged =
            |peer: &Peer, link: &Arc<Link>| (link.clone(), peer.is_redundant(link, self.us, self.timing.linger));
        links.peers.values().flat_map(|peer| peer.links.iter().map(|link| judged(peer, link))).collect()
    }

    /// Bans `nodes` and closes their links.
    ///
    /// The ban list is updated before the lock is taken. A concurrent handshake therefore either
    /// sees the ban, or registers its link in time to be closed here.
    pub fn ban(&self, nodes: &BTreeSet<NodeId>) {
        let others: BTreeSet<NodeId> = nodes.iter().copied().filter(|node| *node != self.us).collect();
        self.banned.add(&others);
        let mut links = self.links();
        for node in &others {
            let Some(peer) = links.peers.remove(node) else { continue };
            for link in &peer.links {
                close_reason::close(&link.conn, close_reason::BANNED);
            }
            peer.changed.send_replace(());
            if !peer.links.is_empty() {
                self.announce(NetEvent::LinkLost { node: *node });
            }
        }
    }

    /// Stops accepting new messages, links and tunnels.
    pub fn start_closing(&self) {
        self.links().closing = true;
    }

    /// Returns true if no connected peer has queued or unacknowledged messages.
    pub fn is_flushed(&self) -> bool {
        self.links().peers.values().filter(|peer| peer.best().is_some()).all(|peer| {
            peer.queue.is_empty()
                && !peer.pumping
                && peer.in_flight.available_permits() == super::links::MAX_IN_FLIGHT_BYTES
        })
    }
}

//! Shared state of [`super::Net`] and its tasks.
//!
//! This module registers and removes links and decides the next action for each peer. All decisions
//! are made under one lock, and their events are emitted in the same order.
//!
//! The *roster* lists the key and the role of each member, and the removed nodes. The [crate's
//! documentation](crate#terms) defines *peer*, *dial*, *link*, *retired*, *instance* and *banned*.

use super::close_reason::{self, ConnectFailure};
use super::duplicates::{DuplicateTable, Instance};
use super::links::{Link, LinkUse, OutgoingMessage, Peer, PeerTable};
use super::tls::{self, TlsError};
use super::{JoinService, NetEvent, Refusal, Timing, dial, quic_config, recv};
use crate::join_rate_limit::JoinRateLimiter;
use parking_lot::{Mutex, MutexGuard, RwLock};
use peer_identity::{Credential, Identity, Roster, Untrusted};
use peer_io_util::conn_limit::ConnectionLimiter;
use peer_io_util::log_throttle::LogThrottle;
use peer_model::ids::NodeId;
use peer_model::trust::RosterEntry;
use peer_model::wire::version::VersionRange;
use quinn::{Connection, Endpoint, VarInt};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

/// Delay before the next message may trigger a new dial, after the peer was unreachable.
const RETRY_AFTER_UNREACHABLE: Duration = Duration::from_millis(100);
/// The same delay after a rejection. It is longer, because a rejection rarely changes quickly.
const RETRY_AFTER_REJECTION: Duration = Duration::from_secs(1);
/// Minimum interval between dials to a node's new address while its old link is still open.
const REDIAL_INTERVAL: Duration = Duration::from_secs(5);
/// How long a connection waits for the admission of an unlisted node, which may be in transit.
const ADMISSION_WAIT: Duration = Duration::from_secs(1);
/// Maximum number of concurrent incoming handshakes. Above half of this limit, clients must first
/// validate their address with a QUIC retry.
pub const MAX_HANDSHAKES: usize = 256;
/// Maximum number of concurrent joins.
pub const MAX_JOINS: usize = 32;
/// Maximum number of join requests that the agent processes at once.
const MAX_ADMISSIONS: usize = 16;

/// The state that all transport tasks share.
pub struct NetState {
    /// This node's id.
    pub local_id: NodeId,
    /// This agent process, as every hello describes it.
    pub instance: Instance,
    /// The QUIC endpoint for incoming and outgoing connections.
    pub endpoint: Endpoint,
    /// Timeouts and intervals.
    pub timing: Timing,
    /// The protocol versions that this agent supports.
    pub protocol: VersionRange,
    /// The members and the removed nodes. Code that holds `peer_table` may borrow it, but not the
    /// reverse.
    roster: watch::Sender<Roster>,
    /// The event queue to the agent.
    pub events: mpsc::Sender<NetEvent>,
    /// Decides whether to admit joining nodes.
    pub join: JoinService,
    /// Blocks sources that send too many wrong join secrets.
    pub join_rate_limiter: Mutex<JoinRateLimiter>,
    log_throttle: Mutex<LogThrottle>,
    /// Limits concurrent incoming handshakes.
    pub handshake_limiter: Arc<ConnectionLimiter>,
    /// Limits concurrent joins.
    pub join_limiter: Arc<ConnectionLimiter>,
    /// Limits the join requests in progress, which are never evicted.
    pub admissions: Semaphore,
    /// The tasks that a graceful close waits for.
    pub tasks: TaskTracker,
    /// The runtime of all transport tasks. quinn runs a connection on the runtime that opened it.
    pub runtime: Handle,
    credentials: RwLock<Credentials>,
    peer_table: Mutex<PeerTable>,
    duplicates: Mutex<DuplicateTable>,
    /// The first refusal of this agent as a duplicate.
    pub refusal: OnceLock<Refusal>,
    /// Ordered queue of link events. It is unbounded, so it can be written under the lock. A task
    /// forwards it to `events`.
    link_events: mpsc::UnboundedSender<NetEvent>,
}

/// This node's identity and the client configuration built from it.
#[derive(Clone)]
pub struct Credentials {
    /// This node's keys and credential.
    pub identity: Arc<Identity>,
    /// The configuration for dialing members.
    pub client: quinn::ClientConfig,
}

impl Credentials {
    /// Builds the client configuration. Fails if `identity` is unusable for TLS.
    pub fn new(identity: Arc<Identity>, timing: &Timing) -> Result<Self, TlsError> {
        let mut client = quinn::ClientConfig::new(Arc::new(tls::client_config(Some(&identity))?));
        client.transport_config(Arc::new(quic_config::member(timing)));
        Ok(Self { identity, client })
    }
}

/// The next action of a peer's send loop.
pub enum SendStep {
    /// Send one message.
    Send {
        /// The link to use.
        link: LinkUse,
        /// The message.
        item: OutgoingMessage,
        /// The peer's limit on unacknowledged bytes.
        in_flight: Arc<Semaphore>,
    },
    /// A dial is in progress. Wait until this channel signals that the dial has ended or the peer's
    /// links have changed, and then request the next step.
    Wait(watch::Receiver<()>),
    /// Exit the loop.
    Done,
}

/// The result of looking up a link for a tunnel.
pub enum LinkLookup {
    /// A live link exists.
    Ready(LinkUse),
    /// A dial is in progress. Wait until this channel signals that the dial has ended or the peer's
    /// links have changed, and then look up the link again.
    Wait(watch::Receiver<()>),
    /// No link can be established, for the given reason.
    Unavailable(String),
}

/// The arguments of [`NetState::new`].
pub struct NetStateParams {
    /// This node's identity and client configuration.
    pub credentials: Credentials,
    /// The instance id of this agent process.
    pub instance: u64,
    /// The bound QUIC endpoint.
    pub endpoint: Endpoint,
    /// Timeouts and intervals.
    pub timing: Timing,
    /// The protocol versions that this agent supports.
    pub protocol: VersionRange,
    /// The members and the removed nodes.
    pub roster: Roster,
    /// The event queue to the agent.
    pub events: mpsc::Sender<NetEvent>,
    /// The ordered queue of link events.
    pub link_events: mpsc::UnboundedSender<NetEvent>,
    /// Decides whether to admit joining nodes.
    pub join: JoinService,
}

impl NetState {
    /// Creates the state with no links, for the current runtime.
    pub fn new(params: NetStateParams) -> Self {
        Self {
            local_id: params.credentials.identity.node(),
            instance: Instance::new(params.instance, 0),
            endpoint: params.endpoint,
            timing: params.timing,
            protocol: params.protocol,
            roster: watch::Sender::new(params.roster),
            events: params.events,
            join: params.join,
            join_rate_limiter: Mutex::new(JoinRateLimiter::default()),
            log_throttle: Mutex::new(LogThrottle::default()),
            handshake_limiter: ConnectionLimiter::new(MAX_HANDSHAKES),
            join_limiter: ConnectionLimiter::new(MAX_JOINS),
            admissions: Semaphore::new(MAX_ADMISSIONS),
            tasks: TaskTracker::new(),
            runtime: Handle::current(),
            credentials: RwLock::new(params.credentials),
            peer_table: Mutex::new(PeerTable::default()),
            duplicates: Mutex::default(),
            refusal: OnceLock::new(),
            link_events: params.link_events,
        }
    }

    /// Starts a task that a graceful close waits for.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn_on(task, &self.runtime);
    }

    /// Returns the current credentials.
    pub fn credentials(&self) -> Credentials {
        self.credentials.read().clone()
    }

    /// Replaces the credentials for future connections.
    pub fn set_credentials(&self, credentials: Credentials) {
        *self.credentials.write() = credentials;
    }

    /// Returns the members and the removed nodes.
    pub fn roster(&self) -> watch::Ref<'_, Roster> {
        self.roster.borrow()
    }

    /// Checks that a credential belongs to a member. Waits briefly if its node is not listed.
    pub async fn authorize(&self, credential: &Credential) -> Result<(), Untrusted> {
        let mut changes = self.roster.subscribe();
        let deadline = Instant::now() + ADMISSION_WAIT;

        loop {
            let result = changes.borrow_and_update().authorize(credential);
            if result != Err(Untrusted::Unlisted) {
                return result;
            }

            let changed = tokio::time::timeout_at(deadline, changes.changed()).await;
            if changed.is_err() {
                return result;
            }
        }
    }

    /// Adds or replaces entries of the list of members.
    pub fn update_roster(&self, entries: BTreeMap<NodeId, RosterEntry>) {
        self.roster.send_modify(|roster| roster.update(entries));
        self.end_unauthorized_links();
    }

    /// See [`Roster::vouch_for`].
    pub fn vouch_for(&self, credential: &Credential) {
        self.roster
            .send_modify(|roster| roster.vouch_for(credential));
    }

    /// Ends the links whose credentials are no longer accepted. A link with a replaced key is only
    /// retired, so that its open tunnels continue.
    fn end_unauthorized_links(&self) {
        for link in self.all_links() {
            if link.is_key_replaced() {
                continue;
            }

            let result = self.roster().authorize(&link.credential);
            match result {
                Ok(()) => {}
                Err(Untrusted::ReplacedKey) => link.mark_key_replaced(),
                Err(_) => close_reason::close(&link.conn, close_reason::NOT_A_MEMBER),
            }
        }
    }

    fn peer_table(&self) -> MutexGuard<'_, PeerTable> {
        self.peer_table.lock()
    }

    /// Returns the refused agents that this node has seen.
    pub fn duplicates(&self) -> MutexGuard<'_, DuplicateTable> {
        self.duplicates.lock()
    }

    /// Logs a rejected connection as a warning, or at debug level if there were too many recently.
    pub fn log_rejection(&self, from: SocketAddr, reason: &str) {
        let mut log_throttle = self.log_throttle.lock();

        if log_throttle.allow(Instant::now()) {
            tracing::warn!(%from, "rejected a connection: {reason}");
        } else {
            tracing::debug!(%from, "rejected a connection: {reason}");
        }
    }

    fn emit(&self, event: NetEvent) {
        // Sending fails only after the agent has stopped.
        let _ = self.link_events.send(event);
    }

    /// Records `addr` as the address of `node`, and returns the preferred live link, if any.
    pub fn update_addr_and_get_link(
        self: &Arc<Self>,
        node: NodeId,
        addr: SocketAddr,
    ) -> Option<Arc<Link>> {
        let mut peer_table = self.peer_table();
        if peer_table.closing || self.is_self_or_banned(node) {
            return None;
        }

        let peer = peer_table.peer(node);
        self.update_addr(peer, node, addr);
        peer.preferred_link()
    }

    /// Returns the preferred live link to `node`, if any.
    pub fn link(&self, node: NodeId) -> Option<Arc<Link>> {
        self.peer_table().peers.get(&node)?.preferred_link()
    }

    /// Returns the live links to `node`.
    pub fn links_to(&self, node: NodeId) -> Vec<Arc<Link>> {
        let peer_table = self.peer_table();
        let Some(peer) = peer_table.peers.get(&node) else {
            return Vec::new();
        };

        peer.links
            .iter()
            .filter(|link| link.is_live())
            .cloned()
            .collect()
    }

    /// Dials `node`. The returned channel signals when the dial has ended or a link exists. Returns
    /// `None` during shutdown, or if `node` is banned or is this node.
    pub fn connect(
        self: &Arc<Self>,
        node: NodeId,
        addr: SocketAddr,
    ) -> Option<watch::Receiver<()>> {
        let mut peer_table = self.peer_table();
        if peer_table.closing || self.is_self_or_banned(node) {
            return None;
        }

        let peer = peer_table.peer(node);
        peer.addr = Some(addr);
        self.start_dial(peer, node)
    }

    /// Returns the number of registered links to `node`.
    pub fn connection_count(&self, node: NodeId) -> usize {
        self.peer_table()
            .peers
            .get(&node)
            .map_or(0, |peer| peer.links.len())
    }

    /// Queues a message and starts the peer's send loop if necessary. Drops the message during
    /// shutdown, or if `node` is banned or is this node.
    pub fn enqueue(self: &Arc<Self>, node: NodeId, addr: SocketAddr, item: OutgoingMessage) {
        let mut peer_table = self.peer_table();
        if peer_table.closing || self.is_self_or_banned(node) {
            return;
        }

        let peer = peer_table.peer(node);
        self.update_addr(peer, node, addr);

        let dropped = peer.queue.push(item);
        if dropped > 0 {
            tracing::debug!(%node, dropped, "queue full: dropped the oldest messages");
        }

        if !peer.sending {
            peer.sending = true;
            self.spawn(super::send::run(self.clone(), node));
        }
    }

    /// Returns the next action for the send loop of `node`, and dials if necessary. Drops the queue
    /// if there is no link and dialing is not possible now.
    pub fn next_step(self: &Arc<Self>, node: NodeId) -> SendStep {
        let mut peer_table = self.peer_table();
        let closing = peer_table.closing;
        let Some(peer) = peer_table.peers.get_mut(&node) else {
            return SendStep::Done;
        };

        if let Some(link) = peer.preferred_link() {
            if let Some(item) = peer.queue.pop() {
                return SendStep::Send {
                    link: LinkUse::new(link),
                    item,
                    in_flight: peer.in_flight.clone(),
                };
            }
        } else if !closing && peer.is_dial_due() {
            let dial = self.start_dial(peer, node);
            if let Some(changed) = dial {
                return SendStep::Wait(changed);
            }
        }

        // The queue is empty, or its messages have no link and no dial is possible now.
        peer.queue.clear();
        peer.sending = false;
        SendStep::Done
    }

    /// Puts a message back at the front of the queue after its link closed. A message is retried
    /// only once.
    pub fn requeue(&self, node: NodeId, mut item: OutgoingMessage) {
        const MAX_ATTEMPTS: u8 = 2;

        item.failed_attempts += 1;
        if item.failed_attempts >= MAX_ATTEMPTS {
            return;
        }

        if let Some(peer) = self.peer_table().peers.get_mut(&node) {
            peer.queue.push_front(item);
        }
    }

    /// Returns a link for a tunnel, and dials if there is none. If `waited_for_dial` is true,
    /// reports the last dial's failure instead of dialing again.
    pub fn link_for_tunnel(
        self: &Arc<Self>,
        node: NodeId,
        addr: SocketAddr,
        waited_for_dial: bool,
    ) -> LinkLookup {
        let mut peer_table = self.peer_table();
        if peer_table.closing {
            return LinkLookup::Unavailable("the agent is stopping".to_owned());
        }
        if self.is_self_or_banned(node) {
            return LinkLookup::Unavailable("the node was removed from the cluster".to_owned());
        }

        let peer = peer_table.peer(node);
        self.update_addr(peer, node, addr);
        if let Some(link) = peer.preferred_link() {
            return LinkLookup::Ready(LinkUse::new(link));
        }

        let has_dial_ended = waited_for_dial && !peer.dialing;
        if has_dial_ended && let Some(failure) = &peer.failure {
            return LinkLookup::Unavailable(failure.to_string());
        }

        match self.start_dial(peer, node) {
            Some(changed) => LinkLookup::Wait(changed),
            None => LinkLookup::Unavailable("no address".to_owned()),
        }
    }

    fn is_self_or_banned(&self, node: NodeId) -> bool {
        node == self.local_id || self.roster().removal_record(node).is_some()
    }

    /// Records the peer's address, and dials the new address if the address changed. After a node
    /// moves, its old link can still appear live to both sides.
    fn update_addr(self: &Arc<Self>, peer: &mut Peer, node: NodeId, addr: SocketAddr) {
        let old_addr = peer.addr.replace(addr);
        if old_addr.is_none_or(|old| old == addr) {
            return;
        }

        let has_link_to_addr = peer.links.iter().any(|link| link.remote_addr() == addr);
        let redialed_recently = peer
            .redialed_at
            .is_some_and(|at| at.elapsed() < REDIAL_INTERVAL);

        if !peer.links.is_empty() && !has_link_to_addr && !redialed_recently {
            peer.redialed_at = Some(Instant::now());
            self.start_dial(peer, node);
        }
    }

    /// Dials the peer unless a dial is in progress. Returns a channel that signals the end of the
    /// dial or a change of the links, or `None` if the peer has no address.
    fn start_dial(self: &Arc<Self>, peer: &mut Peer, node: NodeId) -> Option<watch::Receiver<()>> {
        let addr = peer.addr?;
        let changed = peer.changed.subscribe();

        if !peer.dialing {
            peer.dialing = true;
            self.spawn(dial::run(self.clone(), node, addr));
        }
        Some(changed)
    }

    /// Records a failed dial. Unless another link exists, drops the queue, delays the next dial and
    /// reports the failure.
    pub fn dial_failed(&self, node: NodeId, addr: SocketAddr, failure: ConnectFailure) {
        let mut peer_table = self.peer_table();
        let closing = peer_table.closing;
        let Some(peer) = peer_table.peers.get_mut(&node) else {
            return;
        };

        peer.end_dial();

        if closing || peer.preferred_link().is_some() {
            return;
        }

        if failure == ConnectFailure::PortClosed {
            self.emit(NetEvent::PortClosed { node });
        }

        let is_unreachable = matches!(
            failure,
            ConnectFailure::Unreachable(_) | ConnectFailure::PortClosed
        );
        let retry_delay = if is_unreachable {
            RETRY_AFTER_UNREACHABLE
        } else {
            RETRY_AFTER_REJECTION
        };
        peer.retry_at = Some(Instant::now() + retry_delay);
        let dropped = peer.queue.clear();

        if peer.failure.as_ref() == Some(&failure) {
            tracing::debug!(%node, %addr, dropped, "still failing to connect: {failure}");
            return;
        }

        tracing::warn!(%node, %addr, dropped, "failed to connect: {failure}");
        peer.failure = Some(failure.clone());
        if !is_unreachable {
            self.emit(NetEvent::Rejected {
                by: node,
                reason: failure.to_string(),
            });
        }
    }

    /// Ends a dial to which `node` responded with this node's removal record.
    pub fn removal_received(&self, node: NodeId, addr: SocketAddr, record: Vec<u8>) {
        self.emit(NetEvent::RemovalRecord {
            from: node,
            bytes: record,
        });
        self.dial_failed(
            node,
            addr,
            ConnectFailure::Rejected("this node was removed from the cluster".to_owned()),
        );
    }

    /// Ends a dial that `by` refused, because an older agent at `active` runs as this node. Closes
    /// all links and permits no new ones.
    pub fn refusal_received(&self, by: NodeId, active: SocketAddr) {
        self.start_closing();

        let refusal = Refusal { by, active };
        let is_first_refusal = self.refusal.set(refusal).is_ok();
        if is_first_refusal {
            self.emit(NetEvent::Refused(refusal));
        }

        self.close_links(close_reason::DUPLICATE_NODE);
        if let Some(peer) = self.peer_table().peers.get_mut(&by) {
            peer.end_dial();
        }
    }

    /// Closes all links with `code`.
    pub fn close_links(&self, code: VarInt) {
        for link in self.all_links() {
            close_reason::close(&link.conn, code);
        }
    }

    /// Registers a mutually authenticated connection as a link and starts its receive loop. The
    /// link replaces those to other instances of the node. Closes the connection instead during
    /// shutdown, or if the credential has become invalid since it was checked.
    pub fn register(
        self: &Arc<Self>,
        conn: Connection,
        credential: Credential,
        opened_by: NodeId,
        instance: Instance,
    ) {
        let node = credential.node();
        let mut peer_table = self.peer_table();

        if opened_by == self.local_id
            && let Some(peer) = peer_table.peers.get_mut(&node)
        {
            peer.end_dial();
        }

        if peer_table.closing {
            close_reason::close(&conn, close_reason::STOPPING);
            return;
        }

        // This check is made under the lock, which `ban` relies on.
        if let Err(reason) = self.roster().authorize(&credential) {
            let code = match reason {
                Untrusted::Removed => close_reason::BANNED,
                _ => close_reason::NOT_A_MEMBER,
            };
            close_reason::close(&conn, code);
            return;
        }

        let link_id = peer_table.next_link_id();
        let link = Arc::new(Link::new(conn, credential, opened_by, instance, link_id));
        let peer = peer_table.peer(node);
        let was_up = peer.is_up();
        let superseded = peer.add(link.clone());
        for old in superseded {
            close_reason::close(&old.conn, close_reason::SUPERSEDED);
        }

        if !was_up {
            self.emit(NetEvent::LinkUp { node });
        }
        self.spawn(recv::run(self.clone(), link));
    }

    /// Removes a closed link. Emits an event if the link was the peer's last link and was not
    /// retired. If the close code claims that this node was removed, dials the peer again to get
    /// the removal record.
    pub fn unregister(self: &Arc<Self>, link: &Link) {
        let mut peer_table = self.peer_table();
        let closing = peer_table.closing;
        let Some(peer) = peer_table.peers.get_mut(&link.node) else {
            return;
        };

        let was_registered = peer.remove(link);
        if was_registered && !link.is_retired() && !peer.is_up() {
            self.emit(NetEvent::LinkLost { node: link.node });
        }

        let failure = link
            .conn
            .close_reason()
            .map(|error| close_reason::classify(&error));
        if failure == Some(ConnectFailure::Banned) && !closing {
            peer.addr.get_or_insert(link.remote_addr());
            self.start_dial(peer, link.node);
        }
    }

    /// Returns every link.
    pub fn all_links(&self) -> Vec<Arc<Link>> {
        self.peer_table()
            .peers
            .values()
            .flat_map(|peer| &peer.links)
            .cloned()
            .collect()
    }

    /// Sets the nodes whose links stay open while they are unused.
    pub fn keep_links(&self, nodes: BTreeSet<NodeId>) {
        self.peer_table().kept = nodes;
    }

    /// Retires the links that this node opened and no longer needs.
    pub fn retire_unneeded_links(&self) {
        self.peer_table()
            .retire_unneeded(self.local_id, &self.timing);
    }

    /// Bans `nodes` and closes their links.
    ///
    /// The roster is updated before the lock is taken. A concurrent handshake therefore either
    /// sees the ban, or registers its link in time to be closed here.
    pub fn ban(&self, mut nodes: BTreeMap<NodeId, Vec<u8>>) {
        nodes.remove(&self.local_id);
        let others: Vec<NodeId> = nodes.keys().copied().collect();
        self.roster.send_modify(|roster| roster.remove(nodes));

        let mut peer_table = self.peer_table();
        for node in &others {
            let Some(peer) = peer_table.peers.remove(node) else {
                continue;
            };

            for link in &peer.links {
                close_reason::close(&link.conn, close_reason::BANNED);
            }
            peer.changed.send_replace(());
            if !peer.links.is_empty() {
                self.emit(NetEvent::LinkLost { node: *node });
            }
        }
        drop(peer_table);

        self.end_unauthorized_links();
    }

    /// Stops accepting new messages, links and tunnels.
    pub fn start_closing(&self) {
        self.peer_table().closing = true;
    }

    /// Returns true if no new links are accepted.
    pub fn is_closing(&self) -> bool {
        self.peer_table().closing
    }

    /// Returns true if messages wait for a dial that can be expected to succeed.
    pub fn awaits_links(&self) -> bool {
        self.peer_table().peers.values().any(Peer::awaits_link)
    }

    /// Returns true if no connected peer has queued or unacknowledged messages.
    pub fn is_flushed(&self) -> bool {
        self.peer_table()
            .peers
            .values()
            .filter(|peer| peer.preferred_link().is_some())
            .all(Peer::is_flushed)
    }
}

//! Shared state of [`super::Net`] and its tasks.
//!
//! This module registers and removes links. `outgoing` selects the link for a message or a tunnel,
//! `dials` starts and ends dials, and `roster` authorizes members. All decisions about a peer are
//! made under one lock, and their events are emitted in the same order.

mod dials;
mod outgoing;
mod roster;

pub use outgoing::{LinkLookup, SendStep};

use super::close_reason::{self, ConnectFailure};
use super::duplicates::{DuplicateTable, Instance};
use super::links::{Link, Peer, PeerTable};
use super::tls::{self, TlsError};
use super::{JoinService, NetEvent, Refusal, Timing, quic_config, recv};
use crate::join_rate_limit::JoinRateLimiter;
use parking_lot::{Mutex, MutexGuard, RwLock};
use peer_identity::{Credential, Identity, Roster, Untrusted};
use peer_io_util::conn_limit::ConnectionLimiter;
use peer_io_util::log_throttle::LogThrottle;
use peer_model::ids::NodeId;
use peer_model::wire::version::VersionRange;
use quinn::{Connection, Endpoint, VarInt};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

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
    /// This agent process, as it is described to each peer.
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

    /// Registers a mutually authenticated connection as a link and starts its receive loop. The
    /// link replaces those to other processes of that node's agent. Closes the connection instead
    /// during shutdown, or if the credential has become invalid since it was checked.
    pub fn register(
        self: &Arc<Self>,
        conn: Connection,
        credential: Credential,
        opened_by: NodeId,
        instance: Instance,
    ) {
        let node = credential.node();
        let mut peer_table = self.peer_table();

        // Only a link that this node opened is the result of its own dial.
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

    /// Closes all links with `code`.
    pub fn close_links(&self, code: VarInt) {
        for link in self.all_links() {
            close_reason::close(&link.conn, code);
        }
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

    /// Returns the number of registered links to `node`.
    pub fn connection_count(&self, node: NodeId) -> usize {
        self.peer_table()
            .peers
            .get(&node)
            .map_or(0, |peer| peer.links.len())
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
}

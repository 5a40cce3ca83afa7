//! QUIC transport between members, on one UDP socket.
//!
//! - The sender of a message is identified only by the credential of its connection.
//! - Sending is best effort and never blocks. Queues are bounded and drop their oldest messages.
//! - Links are opened on demand. An unused link is closed, unless the caller keeps it with
//!   [`Net::keep_links`]. Such a close loses no message and emits no event.
//! - Messages are opaque bytes to this crate. They must not be empty.
//!
//! `dial` and `accept` create links, `recv` reads from them, and `send` writes to them.
//! `send_buffer` shares a saturated link among its streams.
//! `maintenance` checks links periodically, and `state` tracks them. `join_client` and
//! `join_server` implement joining a cluster, with `join_rate_limit` against guessed tokens. `tls`
//! and `quic_config` configure connections, and `close_reason` classifies their errors.
//! `duplicates` decides between two agents with the same node id. [`interface`] parses address
//! arguments.
//!
//! # Terms
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms.
//!
//! - **Peer**: the remote node. To **dial** a peer is to open a connection to that peer.
//! - **Connection**: any QUIC connection, including an unauthenticated connection and a connection
//!   from a joining node.
//! - **Link**: a connection between two members that has completed mutual TLS authentication and
//!   the hello exchange. Only links carry messages and tunnels. A link is **live** until either
//!   side closes it or it times out.
//! - **Retired**: a link that gets no new messages or tunnels, and is about to be closed.
//! - **Hello**: the first data that each member sends after the TLS handshake. A hello contains the
//!   sender's instance id and uptime.
//! - **Instance id** (`instance`): a random number that the transport chooses at startup, to
//!   distinguish two agent processes with the same node id. A generation cannot do that: it is a
//!   persisted counter, so a copied data directory repeats it, and a membership rejoin increases it
//!   without a new process. Instance ids have no order and are never persisted. An instance is
//!   **superseded** when another instance of the same node establishes a link.
//! - **Message**: a byte string that is sent in one datagram or one unidirectional stream.
//! - **Tunnel**: a bidirectional stream on a link, which the caller reads and writes directly.
//! - **Rejected**: one side declined a connection or a request. In contrast, an **unreachable**
//!   peer did not respond.
//! - **Banned**: removed from the cluster. A banned node gets no link. If it dials this node, it
//!   receives its **removal record** instead of a hello, and nothing else. Close codes and TLS
//!   alerts can be forged, so they never count as proof of a removal.
//! - **Port probe**: a UDP packet that tests whether the peer's host reports the agent's port as
//!   closed.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O"
)]

mod accept;
mod admission;
mod close_reason;
mod config;
mod dial;
mod duplicates;
mod endpoint;
mod event;
#[cfg(test)]
mod golden_tests;
mod in_transit;
pub mod interface;
mod join_client;
mod join_rate_limit;
mod join_server;
mod links;
mod maintenance;
mod port_probe;
mod quic_config;
mod recv;
mod send;
mod send_buffer;
mod state;
pub mod stream;
mod timers;
mod tls;
mod tunnel;

pub use admission::{JoinApproval, JoinAttempt, JoinFuture, JoinRejection, JoinService};
pub use config::{NetConfig, Timing};
pub use duplicates::DUPLICATE_REPORT_INTERVAL;
pub use event::{NetEvent, Refusal};
pub use join_client::{JoinError, JoinOutcome, JoinParams, join};
pub use tls::TlsError;
pub use tunnel::{RecvStream, SendStream};

use bytes::Bytes;
use endpoint::{bind, open_endpoint, server_config};
use links::OutgoingMessage;
use peer_identity::random::{self, RandomError};
use peer_identity::{Identity, Roster};
use peer_model::ids::NodeId;
use peer_model::limits::MAX_MESSAGE_BYTES;
use peer_model::trust::RosterEntry;
use state::{Credentials, LinkLookup, NetState, NetStateParams};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// The default UDP port of an agent.
pub const DEFAULT_PORT: u16 = 7373;

/// Capacity of the event queue to the agent. Reading pauses while it is full.
const MAX_EVENTS: usize = 1_024;
/// How long a graceful close waits for the dials that queued messages need.
const DIAL_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a graceful close then waits for queued and in-flight messages.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a graceful close then waits for connections and tasks to finish.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Handle to the transport. Clones are cheap. It runs until [`Net::close`].
#[derive(Clone)]
pub struct Net {
    state: Arc<NetState>,
}

impl Net {
    /// Binds the socket and starts the background tasks. Returns the handle and the event queue.
    /// Must be called within a tokio runtime. All of the transport's tasks run on that runtime,
    /// even if the handle is used on another one.
    ///
    /// # Errors
    /// Fails if the address cannot be bound, the identity is unusable for TLS, or no randomness is
    /// available.
    pub fn start(
        config: NetConfig,
        join: JoinService,
    ) -> Result<(Self, mpsc::Receiver<NetEvent>), NetError> {
        let NetConfig {
            listen,
            identity,
            members,
            banned,
            timing,
            protocol,
        } = config;

        let mut roster = Roster::new(&identity);
        roster.update(members);
        roster.remove(banned);

        let server = server_config(&identity, &timing)?;
        let endpoint =
            open_endpoint(listen, &identity, server).map_err(|error| NetError::Listen {
                addr: listen,
                error,
            })?;

        let (events, receiver) = mpsc::channel(MAX_EVENTS);
        let (link_event_sender, link_events) = mpsc::unbounded_channel();
        let state = Arc::new(NetState::new(NetStateParams {
            credentials: Credentials::new(identity, &timing)?,
            instance: random::number()?,
            endpoint,
            timing,
            protocol,
            roster,
            events: events.clone(),
            link_events: link_event_sender,
            join,
        }));

        state.spawn(accept::run(state.clone()));
        tokio::spawn(maintenance::run(Arc::downgrade(&state)));
        tokio::spawn(forward_link_events(link_events, events));
        Ok((Self { state }, receiver))
    }

    /// Sends a message without blocking. With `datagram`, uses a QUIC datagram if the message fits.
    /// The message is lost if it is too large, the node is unreachable, the node's send queue
    /// overflows, or the link fails. A large message is dropped while an equal one is in transit.
    pub fn send(&self, to: NodeId, addr: SocketAddr, bytes: Vec<u8>, datagram: bool) {
        if bytes.len() > MAX_MESSAGE_BYTES {
            tracing::error!(
                %to,
                "dropped a message of {} bytes: the limit is {MAX_MESSAGE_BYTES}",
                bytes.len()
            );
            return;
        }

        let bytes = Bytes::from(bytes);
        if datagram && let Some(link) = self.state.update_addr_and_get_link(to, addr) {
            let was_sent = send::try_datagram(&link, &bytes);
            if was_sent {
                return;
            }
        }

        let message = OutgoingMessage {
            bytes,
            datagram,
            failed_attempts: 0,
        };
        self.state.enqueue(to, addr, message);
    }

    /// Dials `members`. Returns when one of them has accepted or refused this agent, or when all
    /// dials have failed. Cancel-safe.
    ///
    /// The agent calls this at startup, so that an agent with a copied data directory is normally
    /// refused before it starts a container.
    pub async fn introduce(&self, members: impl IntoIterator<Item = (NodeId, SocketAddr)>) {
        let mut dials = JoinSet::new();
        for (node, addr) in members {
            if let Some(mut changed) = self.state.connect(node, addr) {
                dials.spawn(async move { changed.changed().await.map(|()| node) });
            }
        }

        while let Some(ended) = dials.join_next().await {
            if self.refusal().is_some() {
                return;
            }
            if let Ok(Ok(node)) = ended
                && self.is_connected(node)
            {
                return;
            }
        }
    }

    /// Opens a link to whichever member listens at `addr`, and returns its id. With `is_vouched`,
    /// that may be a node which this node does not list yet: see [`Roster::vouch_for`].
    ///
    /// # Errors
    /// Fails if no other member of this cluster accepts a link within the handshake timeout.
    pub async fn find_member(
        &self,
        addr: SocketAddr,
        is_vouched: bool,
    ) -> Result<NodeId, FindError> {
        let target = if is_vouched {
            dial::Target::Vouched
        } else {
            dial::Target::AnyMember
        };

        let finding = dial::find_member(self.state.clone(), target, addr);
        match self.state.runtime.spawn(finding).await {
            Ok(result) => result,
            Err(error) => Err(FindError::Failed(error.to_string())),
        }
    }

    /// Returns the refusal of this agent as a duplicate, if there was one. It is final.
    pub fn refusal(&self) -> Option<Refusal> {
        self.state.refusal.get().copied()
    }

    /// Reports to the agent at `addr` that this refused agent is still running, so that the
    /// recipient lists it in [`Net::duplicates`]. The recipient is another member or the original
    /// agent. For the original, `node` is this node's own id.
    pub fn report_duplicate(&self, node: NodeId, addr: SocketAddr) {
        self.state
            .runtime
            .spawn(dial::report_duplicate(self.state.clone(), node, addr));
    }

    /// Returns the node id and the address of each refused agent that was recently seen.
    pub fn duplicates(&self) -> Vec<(NodeId, SocketAddr)> {
        self.state.duplicates().current()
    }

    /// Closes all links, so that later messages use new ones. Call it when this node's address has
    /// changed: the links that peers opened to the old address would otherwise have to time out.
    pub fn reconnect(&self) {
        self.state.close_links(close_reason::ADDRESS_CHANGED);
    }

    /// Sets the nodes whose links stay open while they are unused. Opens no link.
    pub fn keep_links(&self, nodes: BTreeSet<NodeId>) {
        self.state.keep_links(nodes);
    }

    /// Returns the number of links to all nodes.
    pub fn link_count(&self) -> usize {
        self.state.all_links().len()
    }

    /// Closes the links to `nodes` and rejects future connections with those nodes. Each node
    /// receives the given removal record when it dials this node. A ban cannot be lifted.
    pub fn ban(&self, nodes: BTreeMap<NodeId, Vec<u8>>) {
        self.state.ban(nodes);
    }

    /// Adds or replaces entries of the *roster*, which has the key and the role with which each
    /// member is accepted. Ends the links that the new entries invalidate.
    pub fn update_roster(&self, entries: BTreeMap<NodeId, RosterEntry>) {
        self.state.update_roster(entries);
    }

    /// Opens a tunnel to a node, and dials first if necessary.
    ///
    /// # Errors
    /// Fails if the node is banned or unreachable, if the transport is closing, or after twice the
    /// handshake timeout.
    pub async fn open_tunnel(
        &self,
        to: NodeId,
        addr: SocketAddr,
    ) -> Result<(SendStream, RecvStream), TunnelError> {
        let time_limit = 2 * self.state.timing.handshake;
        let reason = match timeout(time_limit, self.dial_and_open_stream(to, addr)).await {
            Ok(Ok(streams)) => return Ok(streams),
            Ok(Err(reason)) => reason,
            Err(_) => "timed out".to_owned(),
        };

        Err(TunnelError {
            node: to,
            addr,
            reason,
        })
    }

    /// Opens a tunnel without a time limit. The error is a [`TunnelError::reason`].
    async fn dial_and_open_stream(
        &self,
        to: NodeId,
        addr: SocketAddr,
    ) -> Result<(SendStream, RecvStream), String> {
        let mut waited_for_dial = false;
        loop {
            match self.state.link_for_tunnel(to, addr, waited_for_dial) {
                LinkLookup::Unavailable(reason) => return Err(reason),
                LinkLookup::Wait(mut changed) => {
                    waited_for_dial = true;
                    // This fails if the peer was banned. The next iteration detects that.
                    let _ = changed.changed().await;
                }
                // If the link has just closed, the next iteration skips that link.
                LinkLookup::Ready(link) => match link.conn.open_bi().await {
                    Ok(streams) => return Ok(tunnel::wrap(streams, link)),
                    Err(error) => {
                        let failure = close_reason::classify(&error);
                        tracing::debug!(%to, "failed to open a stream: {failure}");
                    }
                },
            }
        }
    }

    /// Returns this node's identity, with its current signing key.
    pub fn identity(&self) -> Arc<Identity> {
        self.state.credentials().identity
    }

    /// Uses a new signing key for new connections. Each peer retires the existing links when it
    /// receives that key in a record.
    pub fn replace_identity(&self, identity: Arc<Identity>) -> Result<(), NetError> {
        let server = server_config(&identity, &self.state.timing)?;
        self.state
            .set_credentials(Credentials::new(identity, &self.state.timing)?);
        self.state.endpoint.set_server_config(Some(server));
        Ok(())
    }

    /// Returns the address of the UDP socket.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.state.endpoint.local_addr()
    }

    /// Returns true if there is a live link to `node`.
    pub fn is_connected(&self, node: NodeId) -> bool {
        self.state.link(node).is_some()
    }

    /// Returns the number of links to `node`. The number is usually one, and briefly two after both
    /// sides dialed at the same time.
    pub fn connection_count(&self, node: NodeId) -> usize {
        self.state.connection_count(node)
    }

    /// Returns the estimated round-trip time to `node`, or `None` without a link.
    pub fn rtt(&self, node: NodeId) -> Option<Duration> {
        self.state.link(node).map(|link| link.conn.rtt())
    }

    /// Returns the remote address of the link to `node`, or `None` without a link.
    pub fn remote_addr(&self, node: NodeId) -> Option<SocketAddr> {
        self.state.link(node).map(|link| link.remote_addr())
    }

    /// Waits briefly for pending messages and then closes all connections. Takes at most about two
    /// seconds.
    pub async fn close(&self) {
        // Messages that are not delivered in time are lost.
        poll_until(DIAL_FLUSH_TIMEOUT, || !self.state.awaits_links()).await;
        self.state.start_closing();
        poll_until(FLUSH_TIMEOUT, || self.state.is_flushed()).await;

        self.state
            .endpoint
            .close(close_reason::STOPPING, b"the agent is stopping");

        self.state.tasks.close();
        let _ = timeout(CLOSE_TIMEOUT, async {
            self.state.endpoint.wait_idle().await;
            self.state.tasks.wait().await;
        })
        .await;

        self.release_port();
    }

    /// Releases the UDP port by rebinding the endpoint to a temporary socket.
    ///
    /// A request or a dial in progress may still hold the endpoint, but the next agent in this
    /// process needs the port. quinn also keeps the previous socket, so the endpoint is rebound
    /// twice.
    fn release_port(&self) {
        let _runtime = self.state.runtime.enter();
        for _ in 0..2 {
            let rebound = bind((std::net::Ipv4Addr::LOCALHOST, 0).into())
                .and_then(|socket| self.state.endpoint.rebind(socket));
            if let Err(error) = rebound {
                tracing::debug!(
                    %error,
                    "failed to release the UDP port; it stays bound until the transport is dropped"
                );
                return;
            }
        }
    }
}

/// Waits until `is_done` returns true, for at most `time_limit`.
async fn poll_until(time_limit: Duration, is_done: impl Fn() -> bool) {
    let polling = async {
        while !is_done() {
            sleep(Duration::from_millis(5)).await;
        }
    };
    let _ = timeout(time_limit, polling).await;
}

/// Forwards link events to the agent in order, even if the agent's queue is temporarily full.
async fn forward_link_events(
    mut link_events: mpsc::UnboundedReceiver<NetEvent>,
    events: mpsc::Sender<NetEvent>,
) {
    while let Some(event) = link_events.recv().await {
        if events.send(event).await.is_err() {
            return;
        }
    }
}

/// An error from starting or reconfiguring the transport.
#[derive(Debug, thiserror::Error)]
pub enum NetError {
    /// The UDP socket could not be set up.
    #[error("cannot listen on {addr} (UDP): {error}")]
    Listen {
        /// The requested address.
        addr: SocketAddr,
        /// The operating system's error.
        error: io::Error,
    },
    /// The TLS configuration could not be built from the identity.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The system's random number generator failed.
    #[error(transparent)]
    Random(#[from] RandomError),
}

/// An error from [`Net::find_member`]. It is not authenticated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FindError {
    /// A node of another cluster listens at the address.
    #[error("the node at that address belongs to another cluster")]
    OtherCluster,
    /// No link was established, for this reason.
    #[error("{0}")]
    Failed(String),
}

/// An error from [`Net::open_tunnel`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("no tunnel to node {node} at {addr}: {reason}")]
pub struct TunnelError {
    /// The node that could not be reached.
    pub node: NodeId,
    /// The address that was tried.
    pub addr: SocketAddr,
    /// A description of the failure.
    pub reason: String,
}

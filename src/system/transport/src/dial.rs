//! Outgoing connections to members.
//!
//! TLS authenticates the remote node, and then both sides send a hello. It has the supported
//! protocol versions, so its encoding can never change. It also has an instance id, so that
//! restarts are detected.
//!
//! The server checks the client's credential only after the handshake, so its hello is the result:
//!
//! - It accepts the client. With a common version, the connection becomes a link.
//! - It has banned the client, and sends the removal record.
//! - It *refuses* the client, because an older process runs as the same node.

use super::close_reason::{self, ConnectFailure, classify};
use super::duplicates::{self, Instance};
use super::links::Link;
use super::port_probe;
use super::state::NetState;
use super::{FindError, tls};
use peer_identity::Credential;
use peer_model::ids::NodeId;
use peer_model::limits::MAX_MESSAGE_BYTES;
use peer_model::wire::codec;
use peer_model::wire::version::VersionRange;
use quinn::{Connection, ReadToEndError};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::time::timeout;

const MAX_CLIENT_HELLO_BYTES: usize = 64;

/// A hello: the content of the first unidirectional stream in each direction.
#[derive(Debug, Serialize, Deserialize)]
pub enum Hello {
    /// The sender accepts the connection as a link.
    Member {
        /// The instance id of the sender's process.
        instance: u64,
        /// How long that process has been running.
        uptime_ms: u64,
        /// The protocol versions that the sender supports.
        protocol: VersionRange,
    },
    /// The server has banned the client.
    Removed {
        /// The client's encoded removal record.
        record: Vec<u8>,
    },
    /// The server refuses the client, because an older agent runs as the same node.
    Refused {
        /// The address of the older agent.
        active: SocketAddr,
    },
    /// The client was refused earlier, and is still running. It requests no link.
    Duplicate,
}

impl Hello {
    /// Returns the hello with which this agent requests or accepts a link.
    pub fn member(state: &NetState) -> Self {
        Self::Member {
            instance: state.instance.id,
            uptime_ms: state.instance.uptime_ms(),
            protocol: state.protocol,
        }
    }
}

/// A connection whose server was authorized and has sent its hello.
struct DialResponse {
    conn: Connection,
    credential: Credential,
    hello: Hello,
}

/// The node that a dial must reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// Exactly this member.
    Node(NodeId),
    /// Any other member.
    AnyMember,
    /// Any other member, or an unlisted node for which the operator vouches.
    Vouched,
}

/// Connects to `node` at `addr`, and registers the link or records the failure.
pub async fn run(state: Arc<NetState>, node: NodeId, addr: SocketAddr) {
    match dial(&state, Target::Node(node), addr, || Hello::member(&state)).await {
        Ok(response) => handle_response(&state, addr, response).await,
        Err(failure) => state.dial_failed(node, addr, failure),
    }
}

/// Opens a link to whichever member listens at `addr`, and returns its id.
pub async fn find_member(
    state: Arc<NetState>,
    target: Target,
    addr: SocketAddr,
) -> Result<NodeId, FindError> {
    for link in state.all_links() {
        if link.is_live() && link.remote_addr() == addr {
            return Ok(link.node);
        }
    }

    let response = match dial(&state, target, addr, || Hello::member(&state)).await {
        Ok(response) => response,
        Err(ConnectFailure::OtherCluster) => return Err(FindError::OtherCluster),
        Err(failure) => return Err(FindError::Failed(failure.to_string())),
    };

    let node = response.credential.node();
    handle_response(&state, addr, response).await;
    if state.link(node).is_none() {
        return Err(FindError::Failed(format!("node {node} refused the link")));
    }
    Ok(node)
}

/// Registers the link, or records why the server's hello does not permit one.
async fn handle_response(state: &Arc<NetState>, addr: SocketAddr, response: DialResponse) {
    let DialResponse {
        conn,
        credential,
        hello,
    } = response;
    let node = credential.node();

    match hello {
        Hello::Member {
            instance,
            uptime_ms,
            protocol,
        } => {
            if let Err(error) = state.protocol.negotiate(protocol) {
                close_reason::close(&conn, close_reason::INCOMPATIBLE);
                state.dial_failed(node, addr, ConnectFailure::Rejected(error.to_string()));
                return;
            }

            let instance = Instance::new(instance, uptime_ms);
            let older = duplicates::find_older_instance(state, node, instance, addr).await;
            if let Some(active) = older {
                close_reason::close(&conn, close_reason::DUPLICATE_NODE);
                let reason = format!("the node is already running at {active}");
                state.dial_failed(node, addr, ConnectFailure::Rejected(reason));
                return;
            }

            state.register(conn, credential, state.local_id, instance);
        }
        Hello::Removed { record } => state.removal_received(node, addr, record),
        Hello::Refused { active } => handle_refusal(state, node, addr, active),
        Hello::Duplicate => state.dial_failed(node, addr, protocol_violation("unexpected hello")),
    }
}

/// Handles the report of `node` that an older agent at `active` runs with this node's identity.
fn handle_refusal(state: &NetState, node: NodeId, addr: SocketAddr, active: SocketAddr) {
    // A refusal stops this agent's tasks, so a worker must not be able to cause one.
    let is_trusted = state.roster().is_full(node);
    if is_trusted {
        state.refusal_received(node, active);
        return;
    }

    let reason =
        format!("the remote node reports another agent with this node's identity at {active}");
    state.dial_failed(node, addr, ConnectFailure::Rejected(reason));
}

/// Reports to `node` that this agent is a refused duplicate.
pub async fn report_duplicate(state: Arc<NetState>, node: NodeId, addr: SocketAddr) {
    // The server closes the connection without a response. A lost report is repeated.
    let _ = dial(&state, Target::Node(node), addr, || Hello::Duplicate).await;
}

/// Calls [`connect`], but fails after the handshake timeout or as soon as the port is found closed.
async fn dial(
    state: &NetState,
    target: Target,
    addr: SocketAddr,
    hello: impl FnOnce() -> Hello,
) -> Result<DialResponse, ConnectFailure> {
    let attempt = async {
        tokio::select! {
            result = connect(state, target, addr, hello) => result,
            () = port_probe::complete_if_closed(addr) => Err(ConnectFailure::PortClosed),
        }
    };

    let time_limit = state.timing.handshake;
    timeout(time_limit, attempt).await.unwrap_or_else(|_| {
        let reason = format!("no response within {} s", time_limit.as_secs_f32());
        Err(ConnectFailure::Unreachable(reason))
    })
}

/// Connects and exchanges hellos. `hello` is called after the handshake, so its uptime is current.
async fn connect(
    state: &NetState,
    target: Target,
    addr: SocketAddr,
    hello: impl FnOnce() -> Hello,
) -> Result<DialResponse, ConnectFailure> {
    let connecting = state
        .endpoint
        .connect_with(state.credentials().client, addr, tls::SERVER_NAME)
        .map_err(|e| ConnectFailure::Unreachable(format!("cannot connect: {e}")))?;
    let conn = connecting.await.map_err(|e| classify(&e))?;

    let credential =
        tls::peer_credential(&conn).ok_or_else(|| protocol_violation("no credential"))?;
    let responder = credential.node();
    match target {
        Target::Node(node) if node != responder => {
            return Err(ConnectFailure::Rejected(format!(
                "a different node responded at that address: {responder}"
            )));
        }
        Target::AnyMember | Target::Vouched if responder == state.local_id => {
            let reason = "that is the address of this node".to_owned();
            return Err(ConnectFailure::Rejected(reason));
        }
        Target::Vouched => state.vouch_for(&credential),
        Target::Node(_) | Target::AnyMember => {}
    }

    state
        .authorize(&credential)
        .await
        .map_err(|reason| ConnectFailure::Rejected(reason.to_string()))?;

    send_hello(&conn, &hello()).await?;
    let hello = read_hello(&conn).await?;
    Ok(DialResponse {
        conn,
        credential,
        hello,
    })
}

fn protocol_violation(detail: &str) -> ConnectFailure {
    ConnectFailure::Rejected(format!("protocol violation ({detail})"))
}

/// Returns the peer's hello.
pub async fn read_hello(conn: &Connection) -> Result<Hello, ConnectFailure> {
    let mut recv = conn.accept_uni().await.map_err(|e| classify(&e))?;

    // Only a server's hello can contain a removal record.
    let max_bytes = if conn.side().is_client() {
        MAX_MESSAGE_BYTES
    } else {
        MAX_CLIENT_HELLO_BYTES
    };

    let bytes = recv.read_to_end(max_bytes).await.map_err(|e| match e {
        ReadToEndError::Read(_) if conn.close_reason().is_some() => close_failure(conn),
        _ => protocol_violation("cannot read the peer's hello"),
    })?;
    codec::decode(&bytes, max_bytes).map_err(|e| protocol_violation(&e.to_string()))
}

/// Sends a hello that rejects the client, and waits until the client closes the connection.
pub async fn send_rejection(conn: &Connection, hello: &Hello) {
    if send_hello(conn, hello).await.is_ok() {
        // Closing first could discard the hello before the client has read it.
        conn.closed().await;
    }
}

/// Sends `hello` on a new stream.
pub async fn send_hello(conn: &Connection, hello: &Hello) -> Result<(), ConnectFailure> {
    let mut send = conn.open_uni().await.map_err(|e| classify(&e))?;
    send.write_all(&codec::encode(hello))
        .await
        .map_err(|_| close_failure(conn))?;
    send.finish().map_err(|_| close_failure(conn))
}

/// Explains why a stream of `conn` failed.
fn close_failure(conn: &Connection) -> ConnectFailure {
    match conn.close_reason() {
        Some(error) => classify(&error),
        None => ConnectFailure::Rejected("the stream was refused".to_owned()),
    }
}

/// Converts an IPv4-mapped IPv6 address, as a dual-stack socket reports it, to IPv4.
pub fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

impl Link {
    /// Returns the peer's address in canonical form.
    pub fn remote_addr(&self) -> SocketAddr {
        canonical(self.conn.remote_address())
    }
}

//! Outgoing connections to members.
//!
//! TLS authenticates the remote node, and then both sides send a hello. The server's hello confirms
//! that the server accepted the client: in TLS 1.3, the client finishes before the server has
//! verified the client's certificate. Each hello also contains the sender's instance id, so that
//! restarts are detected. A server that has banned the client sends the removal record instead.

use super::close_reason::{ConnectFailure, classify};
use super::links::Link;
use super::port_probe;
use super::state::NetState;
use super::tls;
use peer_identity::NodeName;
use peer_model::ids::NodeId;
use peer_model::limits::MAX_MESSAGE_BYTES;
use peer_model::wire::codec;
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
    },
    /// The server has banned the client.
    Removed {
        /// The client's encoded removal record.
        record: Vec<u8>,
    },
}

/// Connects to `node` at `addr`, and registers the link or records the failure.
pub async fn run(state: Arc<NetState>, node: NodeId, addr: SocketAddr) {
    match dial(&state, node, addr).await {
        Ok((conn, Hello::Member { instance })) => state.register(conn, node, state.local_id, instance),
        Ok((_, Hello::Removed { record })) => state.removal_received(node, addr, record),
        Err(failure) => state.dial_failed(node, addr, failure),
    }
}

async fn dial(state: &NetState, node: NodeId, addr: SocketAddr) -> Result<(Connection, Hello), ConnectFailure> {
    let time_limit = state.timing.handshake;
    let attempt = async {
        let credentials = state.credentials();
        let name = NodeName { node, cluster: credentials.identity.cluster() }.dns();
        let connecting = state
            .endpoint
            .connect_with(credentials.client, addr, &name)
            .map_err(|e| ConnectFailure::Unreachable(format!("cannot connect: {e}")))?;
        let conn = connecting.await.map_err(|e| classify(&e))?;
        // The TLS verifier has already checked the node id. Check again as defense in depth.
        if tls::authenticated_node(&conn) != Some(node) {
            return Err(ConnectFailure::Rejected("a different node responded at that address".to_owned()));
        }
        let hello = exchange_hellos(&conn, state.instance).await?;
        Ok((conn, hello))
    };
    let port_closed = async {
        port_probe::complete_if_closed(addr).await;
        Err(ConnectFailure::PortClosed)
    };
    let outcome = async {
        tokio::select! {
            result = attempt => result,
            result = port_closed => result,
        }
    };
    timeout(time_limit, outcome).await.unwrap_or_else(|_| {
        Err(ConnectFailure::Unreachable(format!("no response within {} s", time_limit.as_secs_f32())))
    })
}

/// Sends this process's instance id in a hello, and returns the peer's hello.
pub async fn exchange_hellos(conn: &Connection, instance: u64) -> Result<Hello, ConnectFailure> {
    let protocol_violation = |detail: &str| ConnectFailure::Rejected(format!("protocol violation ({detail})"));
    send_hello(conn, &Hello::Member { instance }).await?;
    let mut recv = conn.accept_uni().await.map_err(|e| classify(&e))?;
    let max_bytes = if conn.side().is_client() { MAX_MESSAGE_BYTES } else { MAX_CLIENT_HELLO_BYTES };
    let bytes = recv.read_to_end(max_bytes).await.map_err(|e| match e {
        ReadToEndError::Read(_) if conn.close_reason().is_some() => close_failure(conn),
        _ => protocol_violation("cannot read the peer's hello"),
    })?;
    codec::decode(&bytes, max_bytes).map_err(|e| protocol_violation(&e.to_string()))
}

/// Sends a banned client its removal record, and waits until the client closes the connection.
/// Reads nothing from the client.
pub async fn send_removal_record(conn: &Connection, record: Vec<u8>) {
    if send_hello(conn, &Hello::Removed { record }).await.is_ok() {
        // Closing first could discard the record before the client has read it.
        conn.closed().await;
    }
}

async fn send_hello(conn: &Connection, hello: &Hello) -> Result<(), ConnectFailure> {
    let mut send = conn.open_uni().await.map_err(|e| classify(&e))?;
    send.write_all(&codec::encode(hello)).await.map_err(|_| close_failure(conn))?;
    send.finish().map_err(|_| close_failure(conn))
}

fn close_failure(conn: &Connection) -> ConnectFailure {
    conn.close_reason().map_or_else(|| ConnectFailure::Rejected("the stream was refused".to_owned()), |e| classify(&e))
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

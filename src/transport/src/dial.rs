//! Outgoing connections to members.
//!
//! TLS authenticates the remote node, and then both sides send a hello. The server's hello confirms
//! that the server accepted the client: in TLS 1.3, the client finishes before the server has
//! verified the client's certificate. Each hello also contains the sender's instance id, so that
//! restarts are detected.

use super::close_reason::{ConnectFailure, classify};
use super::links::Link;
use super::port_probe;
use super::state::NetState;
use super::tls;
use peer_identity::NodeName;
use peer_model::ids::NodeId;
use peer_model::wire::codec;
use quinn::{Connection, ConnectionError, ReadToEndError};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::time::timeout;

const MAX_HELLO_BYTES: usize = 64;

/// A hello: the content of the first unidirectional stream in each direction.
#[derive(Debug, Serialize, Deserialize)]
struct Hello {
    instance: u64,
}

/// Connects to `node` at `addr`, and registers the link or records the failure.
pub async fn run(state: Arc<NetState>, node: NodeId, addr: SocketAddr) {
    match dial(&state, node, addr).await {
        Ok((conn, instance)) => state.register(conn, node, state.local_id, instance),
        Err(failure) => state.dial_failed(node, addr, failure),
    }
}

async fn dial(state: &NetState, node: NodeId, addr: SocketAddr) -> Result<(Connection, u64), ConnectFailure> {
    let time_limit = state.timing.handshake;
    let attempt = async {
        let credentials = state.credentials();
        let name = NodeName { node, cluster: credentials.identity.cluster() }.dns();
        let connecting = state
            .endpoint
            .connect_with(credentials.client, addr, &name)
            .map_err(|e| ConnectFailure::Unreachable(format!("cannot connect: {e}")))?;
        let conn = connecting.await.map_err(|e| distrust_unauthenticated(classify(&e)))?;
        // The TLS verifier has already checked the node id. Check again as defense in depth.
        if tls::authenticated_node(&conn) != Some(node) {
            return Err(ConnectFailure::Rejected("a different node responded at that address".to_owned()));
        }
        let instance = exchange_hellos(&conn, state.instance).await?;
        Ok((conn, instance))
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

/// Downgrades a removal notice that arrived before the peer was authenticated. An on-path attacker
/// can forge such a notice, so the notice must not trigger the actions of a removed node.
fn distrust_unauthenticated(failure: ConnectFailure) -> ConnectFailure {
    match failure {
        ConnectFailure::Removed => {
            ConnectFailure::Rejected("an unauthenticated peer claims that this node was removed".to_owned())
        }
        other => other,
    }
}

/// Sends this process's instance id in a hello, and returns the instance id from the peer's hello.
pub async fn exchange_hellos(conn: &Connection, instance: u64) -> Result<u64, ConnectFailure> {
    let connection_lost = |e: ConnectionError| classify(&e);
    let protocol_violation = |detail: &str| ConnectFailure::Rejected(format!("protocol violation ({detail})"));
    let mut send = conn.open_uni().await.map_err(connection_lost)?;
    let hello = codec::encode(&Hello { instance });
    send.write_all(&hello).await.map_err(|_| close_failure(conn))?;
    send.finish().map_err(|_| close_failure(conn))?;
    let mut recv = conn.accept_uni().await.map_err(connection_lost)?;
    let bytes = recv.read_to_end(MAX_HELLO_BYTES).await.map_err(|e| match e {
        ReadToEndError::Read(_) if conn.close_reason().is_some() => close_failure(conn),
        _ => protocol_violation("cannot read the peer's hello"),
    })?;
    let hello: Hello = codec::decode(&bytes, MAX_HELLO_BYTES).map_err(|e| protocol_violation(&e.to_string()))?;
    Ok(hello.instance)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unauthenticated_removal_notice_is_not_trusted() {
        assert!(matches!(distrust_unauthenticated(ConnectFailure::Removed), ConnectFailure::Rejected(_)));
        assert_eq!(distrust_unauthenticated(ConnectFailure::OtherCluster), ConnectFailure::OtherCluster);
    }
}

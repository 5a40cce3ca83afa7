//! Outgoing connections to members.
//!
//! TLS authenticates the remote node, and then both sides send a hello. The hello confirms to the
//! dialer that it was accepted: in TLS 1.3, the client finishes before the server has verified the
//! client's certificate. The hello also identifies each side's agent process, so that restarts are
//! detected.

use super::port_probe;
use super::links::Link;
use super::close_reason::{Refusal, explain};
use super::state::Shared;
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

/// The content of the first unidirectional stream in each direction.
#[derive(Debug, Serialize, Deserialize)]
struct Hello {
    instance: u64,
}

/// Connects to `node` at `addr`, and registers the link or records the failure.
pub async fn run(shared: Arc<Shared>, node: NodeId, addr: SocketAddr) {
    match dial(&shared, node, addr).await {
        Ok((conn, instance)) => shared.register(conn, node, shared.us, instance),
        Err(refusal) => shared.dial_failed(node, addr, refusal),
    }
}

async fn dial(shared: &Shared, node: NodeId, addr: SocketAddr) -> Result<(Connection, u64), Refusal> {
    let limit = shared.timing.handshake;
    let attempt = async {
        let credentials = shared.credentials();
        let name = NodeName { node, cluster: credentials.identity.cluster() }.dns();
        let connecting = shared
            .endpoint
            .connect_with(credentials.client, addr, &name)
            .map_err(|e| Refusal::Silent(format!("can't connect: {e}")))?;
        let conn = connecting.await.map_err(|e| unproven(explain(&e)))?;
        // The TLS verifier has already checked this. Check again as defense in depth.
        if tls::proven_node(&conn) != Some(node) {
            return Err(Refusal::Said("a different node responded at that address".to_owned()));
        }
        let instance = greet(&conn, shared.instance).await?;
        Ok((conn, instance))
    };
    let shut = async {
        port_probe::until_shut(addr).await;
        Err(Refusal::Shut)
    };
    let either = async {
        tokio::select! {
            result = attempt => result,
            result = shut => result,
        }
    };
    timeout(limit, either)
        .await
        .unwrap_or_else(|_| Err(Refusal::Silent(format!("no response within {} s", limit.as_secs_f32()))))
}

/// Downgrades a removal notice that arrived before the peer was authenticated. An on-path attacker
/// can forge it, so it must not trigger the actions of a removed node.
fn unproven(refusal: Refusal) -> Refusal {
    match refusal {
        Refusal::Removed => Refusal::Said("an unauthenticated peer claims that this node was removed".to_owned()),
        other => other,
    }
}

/// Sends this process's `instance` id and returns the peer's.
pub async fn greet(conn: &Connection, instance: u64) -> Result<u64, Refusal> {
    let lost = |e: ConnectionError| explain(&e);
    let odd = |what: &str| Refusal::Said(format!("protocol violation ({what})"));
    let mut send = conn.open_uni().await.map_err(lost)?;
    let hello = codec::encode(&Hello { instance });
    send.write_all(&hello).await.map_err(|_| closed(conn))?;
    send.finish().map_err(|_| closed(conn))?;
    let mut recv = conn.accept_uni().await.map_err(lost)?;
    let bytes = recv.read_to_end(MAX_HELLO_BYTES).await.map_err(|e| match e {
        ReadToEndError::Read(_) if conn.close_reason().is_some() => closed(conn),
        _ => odd("cannot read the peer's hello"),
    })?;
    let hello: Hello = codec::decode(&bytes, MAX_HELLO_BYTES).map_err(|e| odd(&e.to_string()))?;
    Ok(hello.instance)
}

fn closed(conn: &Connection) -> Refusal {
    conn.close_reason().map_or_else(|| Refusal::Said("the stream was refused".to_owned()), |e| explain(&e))
}

/// Converts an IPv4-mapped IPv6 address, as a dual-stack socket reports it, to IPv4.
pub fn canonical(addr: SocketAddr) -> SocketAddr {
    SocketAddr::new(addr.ip().to_canonical(), addr.port())
}

impl Link {
    /// Returns the peer's address in canonical form.
    pub fn remote(&self) -> SocketAddr {
        canonical(self.conn.remote_address())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stranger_on_the_way_can_not_say_that_this_node_was_removed() {
        assert!(matches!(unproven(Refusal::Removed), Refusal::Said(_)));
        assert_eq!(unproven(Refusal::OtherCluster), Refusal::OtherCluster);
    }
}

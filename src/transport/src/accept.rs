//! Accept loop for incoming QUIC connections.
//!
//! Each connection passes the connection limiter and then the TLS handshake. Its ALPN protocol then
//! selects the member hello or the join server. No application data is read before that.

use super::close_reason::{self, close};
use super::state::{MAX_HANDSHAKES, Shared};
use super::{dial, join_server, tls, quic_config};
use peer_runtime::conn_limit::Place;
use quinn::crypto::rustls::HandshakeData;
use quinn::{Connection, Incoming};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::time::timeout;

/// Accepts connections until the endpoint is closed.
pub async fn run(shared: Arc<Shared>) {
    while let Some(incoming) = shared.endpoint.accept().await {
        let crowded = shared.handshakes.free() < MAX_HANDSHAKES / 2;
        if crowded && incoming.may_retry() && !incoming.remote_address_validated() {
            // This cannot fail, because `may_retry` returned true.
            let _ = incoming.retry();
            continue;
        }
        match shared.handshakes.take(incoming.remote_address().ip()) {
            Some(place) => drop(shared.tasks.spawn(meet(shared.clone(), incoming, place))),
            None => incoming.refuse(),
        }
    }
}

async fn meet(shared: Arc<Shared>, incoming: Incoming, place: Place) {
    let from = dial::canonical(incoming.remote_address());
    let conn = tokio::select! {
        () = place.lost() => return tracing::debug!(%from, "handshake evicted by the connection limiter"),
        conn = handshake(&shared, incoming, from) => conn,
    };
    let Some(conn) = conn else { return };
    match protocol(&conn).as_deref() {
        Some(tls::ALPN_MEMBER) => {
            tokio::select! {
                () = place.lost() => close(&conn, close_reason::BUSY),
                () = welcome(&shared, conn.clone(), from) => {}
            }
        }
        Some(tls::ALPN_JOIN) => {
            drop(place);
            join_server::serve(shared, conn, from).await;
        }
        // Unreachable in practice: TLS negotiates one of the two protocols or fails.
        _ => close(&conn, close_reason::PROTOCOL),
    }
}

async fn handshake(shared: &Shared, incoming: Incoming, from: SocketAddr) -> Option<Connection> {
    let shaken = async { incoming.accept()?.await };
    match timeout(shared.timing.handshake, shaken).await {
        Ok(Ok(conn)) => return Some(conn),
        Ok(Err(e)) => shared.complain(from, &close_reason::explain(&e).to_string()),
        Err(_) => tracing::debug!(%from, "handshake timed out"),
    }
    None
}

fn protocol(conn: &Connection) -> Option<Vec<u8>> {
    conn.handshake_data()?.downcast::<HandshakeData>().ok()?.protocol
}

/// Checks the member's certificate, exchanges hellos, and registers the connection as a link.
async fn welcome(shared: &Arc<Shared>, conn: Connection, from: SocketAddr) {
    let Some(node) = tls::proven_node(&conn) else {
        shared.complain(from, "the client presented no certificate");
        return close(&conn, close_reason::NO_CERTIFICATE);
    };
    if shared.banned.contains(node) {
        shared.complain(from, "the node was removed from the cluster");
        return close(&conn, close_reason::BANNED);
    }
    if node == shared.us {
        shared.complain(from, "the client presented this node's own certificate; was the data directory copied?");
        return close(&conn, close_reason::PROTOCOL);
    }
    quic_config::trust(&conn);
    match timeout(shared.timing.handshake, dial::greet(&conn, shared.instance)).await {
        Ok(Ok(instance)) => shared.register(conn, node, node, instance),
        Ok(Err(why)) => {
            tracing::debug!(%from, %node, "hello exchange with a member failed: {why}");
            close(&conn, close_reason::PROTOCOL);
        }
        Err(_) => {
            tracing::debug!(%from, %node, "timed out waiting for a member's hello");
            close(&conn, close_reason::PROTOCOL);
        }
    }
}

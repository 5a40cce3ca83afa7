//! Accept loop for incoming QUIC connections.
//!
//! Each connection passes the connection limiter and then the TLS handshake. The negotiated ALPN
//! protocol then selects the next step: the hello exchange for a member, or the join server for a
//! joining node. No application data is read before that step.
//!
//! A hello identifies each side's process and protocol versions. After the exchange, the connection
//! is a link.

use super::close_reason::{self, close};
use super::dial::Hello;
use super::duplicates::{self, Instance};
use super::state::{MAX_HANDSHAKES, NetState};
use super::{dial, join_server, quic_config, tls};
use peer_identity::{Credential, Untrusted};
use peer_io_util::conn_limit::ConnectionSlot;
use peer_model::ids::NodeId;
use quinn::crypto::rustls::HandshakeData;
use quinn::{Connection, Incoming, VarInt};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::time::timeout;

/// Accepts connections until the endpoint is closed.
pub async fn run(state: Arc<NetState>) {
    while let Some(incoming) = state.endpoint.accept().await {
        // Under load, a client must first prove with a QUIC retry that its address is not forged.
        let under_load = state.handshake_limiter.available() < MAX_HANDSHAKES / 2;
        if under_load && incoming.may_retry() && !incoming.remote_address_validated() {
            // This cannot fail, because `may_retry` returned true.
            let _ = incoming.retry();
            continue;
        }

        let source = incoming.remote_address().ip();
        match state.handshake_limiter.try_acquire(source) {
            Some(slot) => state.spawn(handle_incoming(state.clone(), incoming, slot)),
            None => incoming.refuse(),
        }
    }
}

/// Performs the TLS handshake, and then serves the connection as a member's or as a join.
async fn handle_incoming(state: Arc<NetState>, incoming: Incoming, slot: ConnectionSlot) {
    let from = dial::canonical(incoming.remote_address());
    let conn = tokio::select! {
        () = slot.evicted() => {
            tracing::debug!(%from, "handshake evicted by the connection limiter");
            return;
        }
        conn = handshake(&state, incoming, from) => conn,
    };
    let Some(conn) = conn else { return };

    match negotiated_protocol(&conn).as_deref() {
        Some(tls::ALPN_MEMBER) => {
            tokio::select! {
                () = slot.evicted() => close(&conn, close_reason::BUSY),
                () = accept_member(&state, conn.clone(), from) => {}
            }
        }
        Some(tls::ALPN_JOIN) => {
            // Joins have their own limiter.
            drop(slot);
            join_server::serve(state, conn, from).await;
        }
        // Unreachable in practice: TLS negotiates one of the two protocols or fails.
        _ => close(&conn, close_reason::PROTOCOL_VIOLATION),
    }
}

async fn handshake(state: &NetState, incoming: Incoming, from: SocketAddr) -> Option<Connection> {
    let connecting = async { incoming.accept()?.await };
    match timeout(state.timing.handshake, connecting).await {
        Ok(Ok(conn)) => Some(conn),
        Ok(Err(error)) => {
            state.log_rejection(from, &close_reason::classify(&error).to_string());
            None
        }
        Err(_) => {
            tracing::debug!(%from, "handshake timed out");
            None
        }
    }
}

fn negotiated_protocol(conn: &Connection) -> Option<Vec<u8>> {
    conn.handshake_data()?
        .downcast::<HandshakeData>()
        .ok()?
        .protocol
}

/// Checks the member's credential, exchanges hellos, and registers the connection as a link.
async fn accept_member(state: &Arc<NetState>, conn: Connection, from: SocketAddr) {
    let Some(credential) = tls::peer_credential(&conn) else {
        state.log_rejection(from, "the client presented no certificate");
        close(&conn, close_reason::NO_CERTIFICATE);
        return;
    };

    let node = credential.node();
    if let Err(reason) = state.authorize(&credential).await {
        state.log_rejection(from, &reason.to_string());
        reject_non_member(state, &conn, node, reason).await;
        return;
    }

    if state.is_closing() {
        close(&conn, close_reason::STOPPING);
        return;
    }

    quic_config::raise_to_member_limits(&conn);
    let Some(hello) = receive_hello(state, &conn, node, from).await else {
        close(&conn, close_reason::PROTOCOL_VIOLATION);
        return;
    };

    match hello {
        // The client was refused earlier, because an older agent runs as the same node. It only
        // reports that it is still running.
        Hello::Duplicate => {
            state.duplicates().record(node, from);
            close(&conn, close_reason::DUPLICATE_NODE);
        }
        Hello::Member { .. } if node == state.local_id => {
            state.log_rejection(from, "the client presented this node's own certificate");
            close(&conn, close_reason::PROTOCOL_VIOLATION);
        }
        Hello::Member {
            instance,
            uptime_ms,
            protocol,
        } => {
            if let Err(error) = state.protocol.negotiate(protocol) {
                state.log_rejection(from, &error.to_string());
                // The client finds the same error in this node's hello.
                let hello = Hello::member(state);
                reject(state, &conn, &hello, close_reason::INCOMPATIBLE).await;
                return;
            }

            let instance = Instance::new(instance, uptime_ms);
            respond(state, conn, credential, instance, from).await;
        }
        // Only the side that accepts a connection sends these.
        Hello::Removed { .. } | Hello::Refused { .. } => {
            close(&conn, close_reason::PROTOCOL_VIOLATION)
        }
    }
}

/// Returns the client's hello, or logs why it did not arrive.
async fn receive_hello(
    state: &NetState,
    conn: &Connection,
    node: NodeId,
    from: SocketAddr,
) -> Option<Hello> {
    match timeout(state.timing.handshake, dial::read_hello(conn)).await {
        Ok(Ok(hello)) => Some(hello),
        Ok(Err(reason)) => {
            tracing::debug!(%from, %node, "hello exchange with a member failed: {reason}");
            None
        }
        Err(_) => {
            tracing::debug!(%from, %node, "timed out waiting for a member's hello");
            None
        }
    }
}

/// Grants a member's request for a link, unless an older agent runs as the same node.
async fn respond(
    state: &Arc<NetState>,
    conn: Connection,
    credential: Credential,
    instance: Instance,
    from: SocketAddr,
) {
    let node = credential.node();
    if let Some(active) = duplicates::find_older_instance(state, node, instance, from).await {
        let hello = Hello::Refused { active };
        reject(state, &conn, &hello, close_reason::DUPLICATE_NODE).await;
        return;
    }

    let hello = Hello::member(state);
    match timeout(state.timing.handshake, dial::send_hello(&conn, &hello)).await {
        Ok(Ok(())) => state.register(conn, credential, node, instance),
        Ok(Err(_)) | Err(_) => close(&conn, close_reason::PROTOCOL_VIOLATION),
    }
}

/// Closes the connection of a node that is not authorized. A removed node first receives the record
/// of its removal.
async fn reject_non_member(state: &NetState, conn: &Connection, node: NodeId, reason: Untrusted) {
    let record = state.roster().removal_record(node).map(<[u8]>::to_vec);
    match record {
        Some(record) if reason == Untrusted::Removed => {
            let hello = Hello::Removed { record };
            reject(state, conn, &hello, close_reason::BANNED).await;
        }
        _ => close(conn, close_reason::NOT_A_MEMBER),
    }
}

/// Sends a hello that explains a rejection, and then closes the connection with `code`.
async fn reject(state: &NetState, conn: &Connection, hello: &Hello, code: VarInt) {
    // If the hello does not arrive, the client dials again.
    let _ = timeout(state.timing.handshake, dial::send_rejection(conn, hello)).await;
    close(conn, code);
}

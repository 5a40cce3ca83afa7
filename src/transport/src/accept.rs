//! Accept loop for incoming QUIC connections.
//!
//! Each connection passes the connection limiter and then the TLS handshake. The negotiated ALPN
//! protocol then selects the next step: the hello exchange for a member, or the join server for a
//! joining node. No application data is read before that step.

use super::close_reason::{self, close};
use super::dial::Hello;
use super::duplicates::{self, Instance};
use super::state::{MAX_HANDSHAKES, NetState};
use super::{dial, join_server, quic_config, tls};
use peer_identity::{Credential, Untrusted};
use peer_io_util::conn_limit::ConnectionSlot;
use quinn::crypto::rustls::HandshakeData;
use quinn::{Connection, Incoming};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::time::timeout;

/// Accepts connections until the endpoint is closed.
pub async fn run(state: Arc<NetState>) {
    while let Some(incoming) = state.endpoint.accept().await {
        let under_load = state.handshake_limiter.available() < MAX_HANDSHAKES / 2;
        if under_load && incoming.may_retry() && !incoming.remote_address_validated() {
            // This cannot fail, because `may_retry` returned true.
            let _ = incoming.retry();
            continue;
        }
        match state
            .handshake_limiter
            .try_acquire(incoming.remote_address().ip())
        {
            Some(slot) => state.spawn(handle_incoming(state.clone(), incoming, slot)),
            None => incoming.refuse(),
        }
    }
}

async fn handle_incoming(state: Arc<NetState>, incoming: Incoming, slot: ConnectionSlot) {
    let from = dial::canonical(incoming.remote_address());
    let conn = tokio::select! {
        () = slot.evicted() => return tracing::debug!(%from, "handshake evicted by the connection limiter"),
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
        Ok(Ok(conn)) => return Some(conn),
        Ok(Err(e)) => state.log_rejection(from, &close_reason::classify(&e).to_string()),
        Err(_) => tracing::debug!(%from, "handshake timed out"),
    }
    None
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
        return close(&conn, close_reason::NO_CERTIFICATE);
    };
    let node = credential.node();
    if let Err(reason) = state.authorize(&credential).await {
        state.log_rejection(from, &reason.to_string());
        let record = state.roster().removal_record(node).map(<[u8]>::to_vec);
        let Some(record) = record.filter(|_| reason == Untrusted::Removed) else {
            return close(&conn, close_reason::NOT_A_MEMBER);
        };
        // If the record does not arrive, the node dials again.
        let _ = timeout(
            state.timing.handshake,
            dial::send_rejection(&conn, &Hello::Removed { record }),
        )
        .await;
        return close(&conn, close_reason::BANNED);
    }
    if state.is_closing() {
        return close(&conn, close_reason::STOPPING);
    }
    quic_config::raise_to_member_limits(&conn);
    match timeout(state.timing.handshake, dial::read_hello(&conn)).await {
        Ok(Ok(Hello::Duplicate)) => {
            state.duplicates().record(node, from);
            return close(&conn, close_reason::DUPLICATE_NODE);
        }
        Ok(Ok(Hello::Member { .. })) if node == state.local_id => {
            state.log_rejection(from, "the client presented this node's own certificate");
        }
        Ok(Ok(Hello::Member {
            instance,
            uptime_ms,
            protocol,
        })) => {
            if let Err(error) = state.protocol.negotiate(protocol) {
                state.log_rejection(from, &error.to_string());
                // The client finds the same error in this node's hello.
                let _ = timeout(
                    state.timing.handshake,
                    dial::send_rejection(&conn, &Hello::member(state)),
                )
                .await;
                return close(&conn, close_reason::INCOMPATIBLE);
            }
            return respond(
                state,
                conn,
                credential,
                Instance::new(instance, uptime_ms),
                from,
            )
            .await;
        }
        // Only the side that accepts a connection sends these.
        Ok(Ok(Hello::Removed { .. } | Hello::Refused { .. })) => {}
        Ok(Err(reason)) => {
            tracing::debug!(%from, %node, "hello exchange with a member failed: {reason}")
        }
        Err(_) => tracing::debug!(%from, %node, "timed out waiting for a member's hello"),
    }
    close(&conn, close_reason::PROTOCOL_VIOLATION);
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
    let time_limit = state.timing.handshake;
    if let Some(active) = duplicates::find_older_instance(state, node, instance, from).await {
        // If the refusal does not arrive, the agent dials again.
        let _ = timeout(
            time_limit,
            dial::send_rejection(&conn, &Hello::Refused { active }),
        )
        .await;
        return close(&conn, close_reason::DUPLICATE_NODE);
    }
    match timeout(time_limit, dial::send_hello(&conn, &Hello::member(state))).await {
        Ok(Ok(())) => state.register(conn, credential, node, instance),
        Ok(Err(_)) | Err(_) => close(&conn, close_reason::PROTOCOL_VIOLATION),
    }
}

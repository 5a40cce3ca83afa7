//! Server side of joining a cluster.
//!
//! Each connection carries one request and one response. The request size, the duration and the
//! number of concurrent joins are limited. This module verifies the client's proof of the token.
//! The agent then decides on the admission, and this module *endorses* the new node's key: it signs
//! the credential with which that node authenticates as a member.

use super::close_reason::{self, close, printable};
use super::join_client::{
    JOIN_TIMEOUT, JoinGrant, JoinRequest, JoinResponse, MAX_HOSTNAME_BYTES, MAX_JOIN_REQUEST_BYTES,
};
use super::join_rate_limit::JoinRateLimiter;
use super::state::NetState;
use super::{JoinApproval, JoinAttempt, JoinRejection, tls};
use parking_lot::MutexGuard;
use peer_identity::{Enrollment, node_id_from_key};
use peer_io_util::conn_limit::ConnectionSlot;
use peer_model::wire::codec;
use quinn::{Connection, SendStream};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::time::{Instant, timeout};

/// Serves one join connection and then closes it.
pub async fn serve(state: Arc<NetState>, conn: Connection, from: SocketAddr) {
    let Some(slot) = state.join_limiter.try_acquire(from.ip()) else {
        close(&conn, close_reason::BUSY);
        return;
    };

    let code = match timeout(JOIN_TIMEOUT, exchange(&state, &conn, &slot, from)).await {
        Ok(Ok(())) => close_reason::JOIN_FINISHED,
        Ok(Err(Interruption::Busy)) => close_reason::BUSY,
        Ok(Err(Interruption::Disconnected)) | Err(_) => {
            state.log_rejection(from, "the join exchange was not completed");
            close_reason::JOIN_FINISHED
        }
    };
    close(&conn, code);
}

/// The reason why a client did not receive a response.
enum Interruption {
    Busy,
    Disconnected,
}

/// A request that was read, but not yet decoded.
struct ReceivedRequest {
    bytes: Vec<u8>,
    /// The connection's channel binding, which the proofs of both sides cover.
    binding: [u8; 32],
    response_stream: SendStream,
}

/// Reads the request and sends the response.
///
/// A newer connection can evict this one only while the server waits for an unauthenticated client.
/// Otherwise, many nodes behind one address would evict each other's admissions before they commit.
async fn exchange(
    state: &NetState,
    conn: &Connection,
    slot: &ConnectionSlot,
    from: SocketAddr,
) -> Result<(), Interruption> {
    let mut request = unless_evicted(slot, read_request(conn)).await?;

    let permit = state
        .admissions
        .try_acquire()
        .map_err(|_| Interruption::Busy)?;
    let response = respond(state, &request.bytes, &request.binding, from).await;
    if let JoinResponse::Rejected(reason) | JoinResponse::TokenRejected(reason) = &response {
        state.log_rejection(from, &format!("join request: {reason}"));
    }

    let writing = write_response(&mut request.response_stream, &response);

    // An eviction would report "busy" to a client that may have been admitted.
    if matches!(
        response,
        JoinResponse::Accepted(_) | JoinResponse::OutcomeUnknown
    ) {
        return writing.await.ok_or(Interruption::Disconnected);
    }

    // The client was not admitted, so it must not keep a permit or a slot by reading slowly.
    drop(permit);
    unless_evicted(slot, writing).await
}

async fn read_request(conn: &Connection) -> Option<ReceivedRequest> {
    let (response_stream, mut recv) = conn.accept_bi().await.ok()?;
    let bytes = recv.read_to_end(MAX_JOIN_REQUEST_BYTES).await.ok()?;
    let binding = tls::channel_binding(conn)?;
    Some(ReceivedRequest {
        bytes,
        binding,
        response_stream,
    })
}

async fn write_response(send: &mut SendStream, response: &JoinResponse) -> Option<()> {
    send.write_all(&codec::encode(response)).await.ok()?;
    send.finish().ok()?;

    // Wait until the client has received the whole response.
    send.stopped().await.ok()?;
    Some(())
}

/// Runs `step`, which returns `None` if the client disconnects. Stops if the slot is evicted.
async fn unless_evicted<T>(
    slot: &ConnectionSlot,
    step: impl Future<Output = Option<T>>,
) -> Result<T, Interruption> {
    tokio::select! {
        () = slot.evicted() => Err(Interruption::Busy),
        result = step => result.ok_or(Interruption::Disconnected),
    }
}

/// Returns the response to an encoded request, and applies the rate limit on wrong tokens.
async fn respond(state: &NetState, bytes: &[u8], binding: &[u8], from: SocketAddr) -> JoinResponse {
    let source = from.ip();
    if let Some(wait) = rate_limiter(state).blocked_for(source, Instant::now()) {
        let seconds = wait.as_secs() + 1;
        return JoinResponse::TokenRejected(format!(
            "too many wrong tokens from {source}: try again in {seconds} s"
        ));
    }

    let request: JoinRequest = match codec::decode(bytes, MAX_JOIN_REQUEST_BYTES) {
        Ok(request) => request,
        Err(error) => return JoinResponse::Rejected(format!("cannot read the request: {error}")),
    };
    if request.cluster != state.credentials().identity.cluster() {
        return JoinResponse::OtherCluster;
    }

    match admit(state, request, binding, from).await {
        Ok(grant) => JoinResponse::Accepted(Box::new(grant)),
        Err(JoinRejection::WrongToken(reason)) => {
            let starts_block = rate_limiter(state).record_failure(source, Instant::now());
            if starts_block {
                tracing::warn!(
                    %source,
                    "too many wrong join tokens; temporarily blocking joins from this source"
                );
            }
            JoinResponse::TokenRejected(reason)
        }
        Err(JoinRejection::InvalidToken(reason)) => JoinResponse::TokenRejected(reason),
        Err(JoinRejection::Redirect(leader)) => JoinResponse::Redirect(leader),
        Err(JoinRejection::Unavailable(reason)) => JoinResponse::Unavailable(reason),
        Err(JoinRejection::OutcomeUnknown) => JoinResponse::OutcomeUnknown,
        Err(JoinRejection::Other(reason)) => JoinResponse::Rejected(reason),
    }
}

/// Validates a request and passes it to the agent. If the agent approves, endorses the node's key.
async fn admit(
    state: &NetState,
    request: JoinRequest,
    binding: &[u8],
    from: SocketAddr,
) -> Result<JoinGrant, JoinRejection> {
    let JoinRequest {
        protocol,
        proof,
        keys,
        hostname,
        availability,
        labels,
        version,
        ..
    } = request;

    // The joining node prints the error, so it describes that node as the local one.
    protocol
        .negotiate(state.protocol)
        .map_err(|error| JoinRejection::Other(error.to_string()))?;

    if !is_valid_hostname(&hostname) {
        return Err(JoinRejection::Other(
            "the host name is empty, too long or not printable".to_owned(),
        ));
    }

    let Some(token) = proof.verify_client(binding) else {
        return Err(JoinRejection::WrongToken(
            "wrong token: its proof is not valid on this connection".to_owned(),
        ));
    };

    let node = node_id_from_key(&keys.signing);
    let attempt = JoinAttempt {
        token,
        node,
        keys,
        hostname,
        availability,
        labels,
        protocol,
        source: from.ip(),
    };
    let JoinApproval {
        role,
        server_key,
        members,
        full_nodes,
        key_generation,
        unlock_key,
        warnings,
    } = (state.join)(attempt).await?;

    tracing::info!(
        %from,
        %node,
        role = role.as_str(),
        version = printable(version.as_bytes()),
        "admitted a node"
    );

    let credential = state
        .credentials()
        .identity
        .endorse(node, keys.signing, role);
    Ok(JoinGrant {
        proof: server_key.prove(binding),
        enrollment: Enrollment {
            credential,
            full_nodes,
            key_generation,
        },
        members,
        observed_ip: from.ip(),
        unlock_key,
        warnings,
    })
}

fn is_valid_hostname(hostname: &str) -> bool {
    (1..=MAX_HOSTNAME_BYTES).contains(&hostname.len()) && !hostname.chars().any(char::is_control)
}

fn rate_limiter(state: &NetState) -> MutexGuard<'_, JoinRateLimiter> {
    state.join_rate_limiter.lock()
}

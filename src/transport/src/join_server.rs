//! Server side of joining a cluster.
//!
//! Each connection carries one request and one response. The request size, the duration and the
//! number of concurrent joins are limited. The agent checks the secret and supplies the member
//! list. This module issues the certificate.

use super::close_reason::{self, close, printable};
use super::join_client::{
    JOIN_TIMEOUT, JoinGrant, JoinRequest, JoinResponse, MAX_HOSTNAME_BYTES, MAX_JOIN_REQUEST_BYTES,
};
use super::join_rate_limit::JoinRateLimiter;
use super::state::NetState;
use super::{JoinAttempt, JoinRejection};
use peer_identity::IdentityError;
use peer_model::wire::codec;
use peer_model::wire::message::MemberEntry;
use peer_model::wire::version::IncompatibleVersions;
use peer_runtime::clock::wall;
use quinn::Connection;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// The reason why a join request is rejected. The client receives the error message.
#[derive(Debug, thiserror::Error)]
enum RequestRejection {
    #[error("too many wrong tokens from {ip}: try again in {} s", wait.as_secs() + 1)]
    RateLimited { ip: IpAddr, wait: Duration },
    #[error("cannot read the request: {0}")]
    Malformed(codec::CodecError),
    #[error(transparent)]
    Incompatible(IncompatibleVersions),
    #[error("the host name is empty, too long or not printable")]
    InvalidHostname,
    #[error("the node's advertised address has no port")]
    NoPort,
    #[error("this node id is already in use")]
    NodeIdInUse,
    #[error("wrong token (it may have been rotated: run `peer token` on a member)")]
    WrongToken,
    #[error("{reason}")]
    RejectedByAgent { reason: String },
    #[error(transparent)]
    Certificate(IdentityError),
}

/// Serves one join connection and then closes it.
pub async fn serve(state: Arc<NetState>, conn: Connection, from: SocketAddr) {
    let Some(slot) = state.join_limiter.try_acquire(from.ip()) else {
        return close(&conn, close_reason::BUSY);
    };
    let result = tokio::select! {
        () = slot.evicted() => return close(&conn, close_reason::BUSY),
        result = timeout(JOIN_TIMEOUT, exchange(&state, &conn, from)) => result,
    };
    if !matches!(result, Ok(Some(()))) {
        state.log_rejection(from, "the join exchange was not completed");
    }
    close(&conn, close_reason::JOIN_FINISHED);
}

async fn exchange(state: &NetState, conn: &Connection, from: SocketAddr) -> Option<()> {
    let (mut send, mut recv) = conn.accept_bi().await.ok()?;
    let bytes = recv.read_to_end(MAX_JOIN_REQUEST_BYTES).await.ok()?;
    let response = match handle_request(state, &bytes, from).await {
        Ok(grant) => JoinResponse::Accepted(Box::new(grant)),
        Err(reason) => {
            state.log_rejection(from, &format!("join request: {reason}"));
            match reason {
                RequestRejection::WrongToken | RequestRejection::RateLimited { .. } => {
                    JoinResponse::TokenRejected(reason.to_string())
                }
                _ => JoinResponse::Rejected(reason.to_string()),
            }
        }
    };
    send.write_all(&codec::encode(&response)).await.ok()?;
    send.finish().ok()?;
    // Wait until the client has received the whole response.
    send.stopped().await.ok()?;
    Some(())
}

async fn handle_request(state: &NetState, bytes: &[u8], from: SocketAddr) -> Result<JoinGrant, RequestRejection> {
    let source = from.ip();
    if let Some(wait) = rate_limiter(state).blocked_for(source, Instant::now()) {
        return Err(RequestRejection::RateLimited { ip: source, wait });
    }
    let request: JoinRequest = codec::decode(bytes, MAX_JOIN_REQUEST_BYTES).map_err(RequestRejection::Malformed)?;
    // The joining node prints the error, so it describes that node as the local one.
    request.protocol.negotiate(state.protocol).map_err(RequestRejection::Incompatible)?;
    validate(&request)?;
    let node = request.node;
    if node == state.local_id || state.banned.contains(node) {
        return Err(RequestRejection::NodeIdInUse);
    }
    let addr =
        if request.addr.ip().is_unspecified() { SocketAddr::new(source, request.addr.port()) } else { request.addr };
    let attempt = JoinAttempt { secret: request.secret, node, hostname: request.hostname, addr, source };
    let members = (state.join)(attempt).await.map_err(|rejection| handle_rejection(state, from, rejection))?;
    tracing::info!(%from, %node, %addr, version = printable(request.version.as_bytes()), "admitted a node");
    build_grant(state, &request.csr_der, node, members, from)
}

/// Validates the hostname and the port before the request is passed to the agent.
fn validate(request: &JoinRequest) -> Result<(), RequestRejection> {
    let hostname = &request.hostname;
    if hostname.is_empty() || hostname.len() > MAX_HOSTNAME_BYTES || hostname.chars().any(char::is_control) {
        return Err(RequestRejection::InvalidHostname);
    }
    if request.addr.port() == 0 {
        return Err(RequestRejection::NoPort);
    }
    Ok(())
}

fn handle_rejection(state: &NetState, from: SocketAddr, rejection: JoinRejection) -> RequestRejection {
    match rejection {
        JoinRejection::Other(reason) => RequestRejection::RejectedByAgent { reason },
        JoinRejection::WrongToken => {
            if rate_limiter(state).record_failure(from.ip(), Instant::now()) {
                tracing::warn!(source = %from.ip(), "too many wrong join tokens; temporarily blocking joins from this source");
            }
            RequestRejection::WrongToken
        }
    }
}

fn build_grant(
    state: &NetState,
    csr_der: &[u8],
    node: peer_model::ids::NodeId,
    members: Vec<MemberEntry>,
    from: SocketAddr,
) -> Result<JoinGrant, RequestRejection> {
    let identity = state.credentials().identity;
    // The certificate request is parsed only here, after the secret was verified.
    let cert_pem = identity.admit(node, csr_der, wall()).map_err(RequestRejection::Certificate)?;
    Ok(JoinGrant {
        cluster: identity.cluster(),
        ca_pem: identity.pem().ca.clone(),
        ca_key_pem: identity.pem().ca_key.clone(),
        cert_pem,
        members,
        observed_ip: from.ip(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
    })
}

fn rate_limiter(state: &NetState) -> MutexGuard<'_, JoinRateLimiter> {
    state.join_rate_limiter.lock().unwrap_or_else(PoisonError::into_inner)
}

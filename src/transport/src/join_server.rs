//! Server side of joining a cluster.
//!
//! Each connection carries one request and one response. The request size, the duration and the
//! number of concurrent joins are limited. The agent checks the secret and supplies the member
//! list. This module issues the certificate.

use super::join_rate_limit::Guesses;
use super::join_client::{JOIN_TIMEOUT, JoinAnswer, JoinReply, JoinRequest, MAX_HOSTNAME_BYTES, MAX_JOIN_REQUEST_BYTES};
use super::close_reason::{self, close, printable};
use super::state::Shared;
use super::{JoinAsk, JoinRefusal};
use peer_model::wire::codec;
use peer_model::wire::message::MemberEntry;
use peer_runtime::clock::wall;
use quinn::Connection;
use std::net::SocketAddr;
use std::sync::{Arc, MutexGuard, PoisonError};
use tokio::time::{Instant, timeout};

/// Serves one join connection and then closes it.
pub async fn serve(shared: Arc<Shared>, conn: Connection, from: SocketAddr) {
    let Some(place) = shared.joins.take(from.ip()) else {
        return close(&conn, close_reason::BUSY);
    };
    let done = tokio::select! {
        () = place.lost() => return close(&conn, close_reason::BUSY),
        done = timeout(JOIN_TIMEOUT, talk(&shared, &conn, from)) => done,
    };
    if !matches!(done, Ok(Some(()))) {
        shared.complain(from, "the join exchange was not completed");
    }
    close(&conn, close_reason::JOIN_OVER);
}

async fn talk(shared: &Shared, conn: &Connection, from: SocketAddr) -> Option<()> {
    let (mut send, mut recv) = conn.accept_bi().await.ok()?;
    let bytes = recv.read_to_end(MAX_JOIN_REQUEST_BYTES).await.ok()?;
    let reply = match decide(shared, &bytes, from).await {
        Ok(answer) => JoinReply::Welcome(Box::new(answer)),
        Err(why) => {
            shared.complain(from, &format!("join request: {why}"));
            JoinReply::Refused(why)
        }
    };
    send.write_all(&codec::encode(&reply)).await.ok()?;
    send.finish().ok()?;
    // Wait until the client has received the whole response.
    send.stopped().await.ok()?;
    Some(())
}

async fn decide(shared: &Shared, bytes: &[u8], from: SocketAddr) -> Result<JoinAnswer, String> {
    let source = from.ip();
    if let Some(wait) = guesses(shared).blocked(source, Instant::now()) {
        return Err(format!("too many wrong tokens from {source}: try again in {} s", wait.as_secs() + 1));
    }
    let request: JoinRequest =
        codec::decode(bytes, MAX_JOIN_REQUEST_BYTES).map_err(|e| format!("can't read the request: {e}"))?;
    check(&request)?;
    let node = request.node;
    if node == shared.us || shared.banned.contains(node) {
        return Err("this node id is already in use".to_owned());
    }
    let addr =
        if request.addr.ip().is_unspecified() { SocketAddr::new(source, request.addr.port()) } else { request.addr };
    let ask = JoinAsk { secret: request.secret, node, hostname: request.hostname, addr, source };
    let members = (shared.join)(ask).await.map_err(|refusal| refuse(shared, from, refusal))?;
    tracing::info!(%from, %node, %addr, version = printable(request.version.as_bytes()), "admitted a node");
    answer(shared, &request.csr_der, node, members, from)
}

/// Validates the hostname and the port before the request is passed to the agent.
fn check(request: &JoinRequest) -> Result<(), String> {
    let hostname = &request.hostname;
    if hostname.is_empty() || hostname.len() > MAX_HOSTNAME_BYTES || hostname.chars().any(char::is_control) {
        return Err("the host name is empty, too long or not printable".to_owned());
    }
    if request.addr.port() == 0 {
        return Err("the node's advertised address has no port".to_owned());
    }
    Ok(())
}

fn refuse(shared: &Shared, from: SocketAddr, refusal: JoinRefusal) -> String {
    match refusal {
        JoinRefusal::Other(why) => why,
        JoinRefusal::WrongToken => {
            if guesses(shared).wrong(from.ip(), Instant::now()) {
                tracing::warn!(source = %from.ip(), "too many wrong join tokens; temporarily blocking joins from this source");
            }
            "wrong token (it may have been rotated: run `peer token` on a member)".to_owned()
        }
    }
}

fn answer(
    shared: &Shared,
    csr_der: &[u8],
    node: peer_model::ids::NodeId,
    members: Vec<MemberEntry>,
    from: SocketAddr,
) -> Result<JoinAnswer, String> {
    let identity = shared.credentials().identity;
    // The certificate request is parsed only here, after the secret was verified.
    let cert_pem = identity.admit(node, csr_der, wall()).map_err(|e| e.to_string())?;
    Ok(JoinAnswer {
        cluster: identity.cluster(),
        ca_pem: identity.pem().ca.clone(),
        ca_key_pem: identity.pem().ca_key.clone(),
        cert_pem,
        members,
        seen: from.ip(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
    })
}

fn guesses(shared: &Shared) -> MutexGuard<'_, Guesses> {
    shared.guesses.lock().unwrap_or_else(PoisonError::into_inner)
}

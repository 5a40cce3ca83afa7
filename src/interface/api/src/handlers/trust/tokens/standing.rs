//! The standing join tokens that `GET /swarm` returns.
//!
//! A [standing](super) token is derived from the cluster key. A role has one only after
//! `docker swarm init` or `docker swarm join-token --rotate`.

use crate::Api;
use peer_api_types::JoinTokens;
use peer_core::io::RequestError;
use peer_identity::Token;
use peer_io_util::clock::wall;
use peer_model::trust::Role;
use peer_operations::Snapshot;
use std::time::Duration;
use tokio::time::Instant;

/// How long `GET /swarm` waits for the cluster key. The key is unavailable for a moment after a
/// join.
const KEY_TIMEOUT: Duration = Duration::from_secs(2);
/// For how long a new member counts as having just joined.
const JOIN_PERIOD_MS: u64 = 60_000;
const KEY_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the tokens of `GET /swarm`. A role whose token is unavailable gets a placeholder, so that
/// the other fields can still be read.
pub async fn standing(api: &Api, snapshot: &Snapshot) -> Result<JoinTokens, RequestError> {
    // Only a node that may still receive the cluster key waits for it. Others try once.
    let mut deadline = Instant::now();
    if may_get_standing_tokens(snapshot) {
        deadline += KEY_TIMEOUT;
    }

    let render = |secret| match secret {
        Some(secret) => Token::new(snapshot.cluster.id, secret).to_string(),
        None => Token::PLACEHOLDER.to_owned(),
    };

    loop {
        let full = api
            .agent
            .query(|core| core.query().standing_token(Role::Full).ok())
            .await?;
        let worker = api
            .agent
            .query(|core| core.query().standing_token(Role::Worker).ok())
            .await?;
        if full.is_some() || worker.is_some() || Instant::now() >= deadline {
            return Ok(JoinTokens {
                worker: render(worker),
                manager: render(full),
            });
        }

        tokio::time::sleep(KEY_POLL_INTERVAL).await;
    }
}

/// Returns true if this node has just joined a cluster that may have standing tokens, and may still
/// lack the cluster key. Only a change of Docker's settings creates such a token.
fn may_get_standing_tokens(snapshot: &Snapshot) -> bool {
    if snapshot.cluster.swarm_settings.is_none() {
        return false;
    }

    let this_node = snapshot.nodes.iter().find(|node| node.is_self);
    let admission = this_node.and_then(|node| node.admission.as_ref());
    admission.is_none_or(|admission| wall().0.abs_diff(admission.admitted.0) < JOIN_PERIOD_MS)
}

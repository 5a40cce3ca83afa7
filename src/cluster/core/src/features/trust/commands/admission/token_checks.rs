//! The check that a join token can admit a node, and the derivation of [standing](super) tokens.

use super::{issued_token, seal_context, settings};
use crate::state::cluster::ClusterState;
use crate::state::io::{AdmissionError, RequestError};
use peer_crypto::{ServerKey, TokenSecret};
use peer_model::ids::NodeId;
use peer_model::time::WallTime;
use peer_model::trust::{JoinToken, PublicKey, Role, TokenState};

/// A token that can admit a node.
#[derive(Debug, Clone, Copy)]
pub struct ValidToken {
    /// The role that the node gets.
    pub role: Role,
    /// The key that authenticates the cluster to the node.
    pub server_key: ServerKey,
}

/// Checks that the token with this public key can admit `node`.
pub fn check_token(
    public_key: &PublicKey,
    node: NodeId,
    cluster: &ClusterState,
    now: WallTime,
) -> Result<ValidToken, RequestError> {
    match issued_token(public_key, cluster) {
        Some(token) => check_issued_token(token, node, cluster, now),
        None => check_standing_token(public_key, cluster),
    }
}

fn check_issued_token(
    token: &JoinToken,
    node: NodeId,
    cluster: &ClusterState,
    now: WallTime,
) -> Result<ValidToken, RequestError> {
    match token.state(settings(cluster)?.token_generations, now) {
        TokenState::Valid => {}
        // A node may repeat its join, even if its use was the last one.
        TokenState::UsedUp if token.used_by.contains(&node) => {}
        state => return Err(AdmissionError::InvalidToken(state).into()),
    }

    let context = seal_context(&token.public_key);
    let opened = cluster.keys.keyring().open(&context, &token.server_key);
    let server_key = opened
        .ok()
        .and_then(|bytes| bytes.try_into().ok())
        .ok_or(AdmissionError::KeyUnavailable)?;

    Ok(ValidToken {
        role: token.role,
        server_key: ServerKey(server_key),
    })
}

fn check_standing_token(
    public_key: &PublicKey,
    cluster: &ClusterState,
) -> Result<ValidToken, RequestError> {
    let generations = settings(cluster)?.token_generations;
    for role in [Role::Full, Role::Worker] {
        if !generations.has_standing_token(role) {
            continue;
        }

        let secret = standing_token(role, cluster)?;
        if secret.public_key(cluster.id) == *public_key {
            return Ok(ValidToken {
                role,
                server_key: secret.server_key(cluster.id),
            });
        }
    }

    Err(AdmissionError::UnknownToken.into())
}

/// Returns the secret of a role's standing token. Fails if the role has none.
pub fn standing_token(role: Role, cluster: &ClusterState) -> Result<TokenSecret, RequestError> {
    let generations = settings(cluster)?.token_generations;
    if !generations.has_standing_token(role) {
        return Err(AdmissionError::UnknownToken.into());
    }

    derive_standing_token(role, generations.of(role), cluster)
}

/// Derives the secret that a role's standing token has in `generation`.
pub fn derive_standing_token(
    role: Role,
    generation: u64,
    cluster: &ClusterState,
) -> Result<TokenSecret, RequestError> {
    // The generation is part of the input, so raising it invalidates the token.
    let purpose = format!("standing token: {} {generation}", role.as_str());
    let derived = cluster.keys.keyring().derive(purpose.as_bytes());
    let secret = derived
        .ok()
        .and_then(|bytes| bytes.first_chunk().copied())
        .ok_or(AdmissionError::KeyUnavailable)?;
    Ok(TokenSecret(secret))
}

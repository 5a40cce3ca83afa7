//! Validation of join tokens, and of the requests that admit nodes.
//!
//! Only a leader that has caught up admits nodes. It has every acknowledged revocation, so an
//! outdated or partitioned node cannot be used to join with an invalid token.
//!
//! There are two kinds of token. An *issued* token has a record. A *standing* token, which Docker's
//! API shows, is derived from the current cluster key. A removed full node knows that key, so
//! standing tokens are refused from the removal until the key has been replaced.

use super::write::ValidatedWrite;
use crate::cluster::{ClusterState, StoreExt};
use crate::io::{AdmissionError, Candidate, RequestError};
use peer_crypto::{ServerKey, TokenSecret};
use peer_model::ids::{NodeId, TokenId};
use peer_model::limits::MAX_MEMBERS;
use peer_model::node::NodeSpec;
use peer_model::record::{ClusterSettings, Key, Value};
use peer_model::time::{Now, WallTime};
use peer_model::trust::{
    Admission, JoinToken, MAX_TOKEN_LIFETIME, MAX_TOKEN_USES, PublicKey, Role, TokenState,
};
use std::collections::BTreeSet;
use std::time::Duration;

/// A token that can admit a node.
#[derive(Debug, Clone, Copy)]
pub struct ValidToken {
    /// The role that the node gets.
    pub role: Role,
    /// The key that authenticates the cluster to the node.
    pub server_key: ServerKey,
    /// True if the use must be counted first, with [`crate::io::Request::UseToken`].
    pub is_limited: bool,
}

/// Validates a new token.
pub fn create_token(
    secret: TokenSecret,
    role: Role,
    lifetime: Duration,
    max_uses: Option<u32>,
    cluster: &mut ClusterState,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    if !(Duration::from_secs(1)..=MAX_TOKEN_LIFETIME).contains(&lifetime) {
        return Err(AdmissionError::InvalidLifetime.into());
    }
    if max_uses.is_some_and(|uses| !(1..=MAX_TOKEN_USES).contains(&uses)) {
        return Err(AdmissionError::InvalidUseLimit.into());
    }
    let generation = settings(cluster)?.token_generations.of(role);
    let (public_key, server_key) = (secret.public_key(cluster.id), secret.server_key(cluster.id));
    Ok(write_token(JoinToken {
        public_key,
        server_key: cluster.seal(&seal_context(&public_key), &server_key.0)?,
        role,
        generation,
        created: now.wall,
        expires: WallTime(now.wall.0 + lifetime.as_millis() as u64),
        max_uses,
        used_by: BTreeSet::new(),
        is_revoked: false,
    }))
}

/// Validates the revocation of an issued token.
pub fn revoke_token(id: TokenId, cluster: &ClusterState) -> Result<ValidatedWrite, RequestError> {
    let token = cluster
        .store
        .join_token(id)
        .ok_or(AdmissionError::TokenNotFound(id))?;
    Ok(write_token(JoinToken {
        is_revoked: true,
        ..token.clone()
    }))
}

/// Returns the write that invalidates all tokens of `roles`.
pub fn rotate_tokens(
    roles: &BTreeSet<Role>,
    cluster: &ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    let old = settings(cluster)?;
    Ok(write_settings(
        ClusterSettings {
            token_generations: old.token_generations.rotated(roles),
            ..old.clone()
        },
        cluster,
    ))
}

/// Returns the write that makes every node replace its signing key.
pub fn rotate_node_keys(cluster: &ClusterState) -> Result<ValidatedWrite, RequestError> {
    let old = settings(cluster)?;
    let node_key_generation = old.node_key_generation.saturating_add(1);
    Ok(write_settings(
        ClusterSettings {
            node_key_generation,
            ..old.clone()
        },
        cluster,
    ))
}

/// Validates a use of a token that has a limit.
pub fn use_token(
    public_key: &PublicKey,
    node: NodeId,
    cluster: &ClusterState,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    let valid = check_token(public_key, node, cluster, now.wall)?;
    let token = issued_token(public_key, cluster).filter(|_| valid.is_limited);
    let mut token = token.ok_or(AdmissionError::UnknownToken)?.clone();
    token.used_by.insert(node);
    Ok(write_token(token))
}

/// Validates the admission of a node.
pub fn admit(
    candidate: Candidate,
    cluster: &ClusterState,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    let Candidate {
        node,
        keys,
        token,
        hostname,
        source,
        protocol,
        availability,
    } = candidate;
    let ValidToken {
        role, is_limited, ..
    } = check_token(&token, node, cluster, now.wall)?;
    protocol.check_minimum(cluster.store.min_protocol())?;
    if is_limited
        && !issued_token(&token, cluster).is_some_and(|token| token.used_by.contains(&node))
    {
        return Err(RequestError::OutOfSequence);
    }
    let (store, token) = (&cluster.store, Some(TokenId::from_key(&token)));
    let is_other_node = |old: &Admission| (old.keys, old.token, old.role) != (keys, token, role);
    if cluster.members.is_removed(node)
        || store.description(node).is_some()
        || store.admission(node).is_some_and(is_other_node)
    {
        return Err(AdmissionError::NodeIdInUse(node).into());
    }
    if store
        .admissions()
        .filter(|other| !cluster.members.is_removed(other.node))
        .count()
        >= MAX_MEMBERS
    {
        return Err(AdmissionError::ClusterFull.into());
    }
    let (admitted_by, source) = (cluster.me(), Some(source));
    let admission = Admission {
        node,
        role,
        keys,
        hostname,
        admitted_by,
        token,
        source,
        admitted: now.wall,
    };
    let mut changes = vec![(Key::Admission(node), Some(Value::Admission(admission)))];
    if role == Role::Worker {
        changes.push((
            Key::NodeSpec(node),
            Some(Value::NodeSpec(NodeSpec {
                availability,
                ..NodeSpec::new(node)
            })),
        ));
    }
    Ok(ValidatedWrite::new(node, Key::Admission(node), changes))
}

/// Checks that the token with this public key can admit `node`.
pub fn check_token(
    public_key: &PublicKey,
    node: NodeId,
    cluster: &ClusterState,
    now: WallTime,
) -> Result<ValidToken, RequestError> {
    if let Some(token) = issued_token(public_key, cluster) {
        match token.state(settings(cluster)?.token_generations, now) {
            TokenState::Valid => {}
            TokenState::UsedUp if token.used_by.contains(&node) => {}
            state => return Err(AdmissionError::InvalidToken(state).into()),
        }
        let opened = cluster
            .keys
            .keyring()
            .open(&seal_context(public_key), &token.server_key);
        let server_key = opened
            .ok()
            .and_then(|bytes| bytes.try_into().ok())
            .ok_or(AdmissionError::KeyUnavailable)?;
        return Ok(ValidToken {
            role: token.role,
            server_key: ServerKey(server_key),
            is_limited: token.max_uses.is_some(),
        });
    }
    for role in [Role::Full, Role::Worker] {
        let secret = standing_token(role, cluster)?;
        if secret.public_key(cluster.id) == *public_key {
            return Ok(ValidToken {
                role,
                server_key: secret.server_key(cluster.id),
                is_limited: false,
            });
        }
    }
    Err(AdmissionError::UnknownToken.into())
}

/// Returns the secret of a role's standing token.
pub fn standing_token(role: Role, cluster: &ClusterState) -> Result<TokenSecret, RequestError> {
    let purpose = format!(
        "standing token: {} {}",
        role.as_str(),
        settings(cluster)?.token_generations.of(role)
    );
    let derived = cluster
        .keys
        .keyring()
        .derive(purpose.as_bytes())
        .ok()
        .filter(|_| !cluster.is_key_rotation_due());
    let secret = derived
        .and_then(|bytes| bytes.first_chunk().copied())
        .ok_or(AdmissionError::KeyUnavailable)?;
    Ok(TokenSecret(secret))
}

fn issued_token<'a>(public_key: &PublicKey, cluster: &'a ClusterState) -> Option<&'a JoinToken> {
    cluster
        .store
        .join_token(TokenId::from_key(public_key))
        .filter(|token| token.public_key == *public_key)
}

fn settings(cluster: &ClusterState) -> Result<&ClusterSettings, RequestError> {
    cluster
        .store
        .cluster_settings()
        .ok_or(RequestError::SettingsMissing)
}

fn seal_context(public_key: &PublicKey) -> Vec<u8> {
    [b"join token ".as_slice(), &public_key.0].concat()
}

fn write_token(token: JoinToken) -> ValidatedWrite {
    let key = Key::JoinToken(token.id());
    ValidatedWrite::new(
        token.id(),
        key.clone(),
        vec![(key, Some(Value::JoinToken(token)))],
    )
}

fn write_settings(settings: ClusterSettings, cluster: &ClusterState) -> ValidatedWrite {
    ValidatedWrite::new(
        cluster.id,
        Key::Cluster,
        vec![(Key::Cluster, Some(Value::Cluster(settings)))],
    )
}

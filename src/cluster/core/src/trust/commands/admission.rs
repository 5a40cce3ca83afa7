//! Validation of join tokens, and of the requests that admit nodes.
//!
//! There are two kinds of token. An *issued* token has a record. A *standing* token, which Docker's
//! API shows, is derived from the current cluster key. It does not expire, so a role has one only
//! after `docker swarm init` or `docker swarm join-token --rotate` has requested it.
//!
//! To *admit* a node is to write its *admission*, the record that makes it a member. The cluster's
//! settings have a token *generation* for each role, and raising it invalidates all tokens of that
//! role.
//!
//! # Invariants
//!
//! - The leader checks the token when it decides the admission, so an outdated or partitioned node
//!   cannot be used to join with an invalid token.
//! - The admission, the count of the token's use and a full node's grant of the cluster key are one
//!   write.
//! - The id of a removed node is never admitted again.

use crate::cluster::{Changes, ClusterState, StoreExt};
use crate::command::definition::Definition;
use crate::command::write::ValidatedWrite;
use crate::io::{AdmissionError, Candidate, RequestError};
use peer_crypto::{ServerKey, TokenSecret};
use peer_model::audit::Actor;
use peer_model::ids::{NodeId, TokenId};
use peer_model::limits::MAX_MEMBERS;
use peer_model::nodes::NodeSpec;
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
}

/// Defines the creation of an issued token.
pub fn define_create_token(
    secret: &TokenSecret,
    role: Role,
    lifetime: Duration,
    max_uses: Option<u32>,
) -> Definition<'_> {
    Definition::new("token.create", move |context| {
        create_token(
            secret,
            role,
            lifetime,
            max_uses,
            context.earlier,
            context.cluster,
            context.now,
        )
    })
    .batchable()
}

/// Validates a new token.
fn create_token(
    secret: &TokenSecret,
    role: Role,
    lifetime: Duration,
    max_uses: Option<u32>,
    earlier: &Changes,
    cluster: &mut ClusterState,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    if !(Duration::from_secs(1)..=MAX_TOKEN_LIFETIME).contains(&lifetime) {
        return Err(AdmissionError::InvalidLifetime.into());
    }
    if max_uses.is_some_and(|uses| !(1..=MAX_TOKEN_USES).contains(&uses)) {
        return Err(AdmissionError::InvalidUseLimit.into());
    }

    let generation = settings_after(earlier, cluster)?.token_generations.of(role);
    let public_key = secret.public_key(cluster.id);
    let server_key = secret.server_key(cluster.id);
    Ok(write_token(JoinToken {
        public_key,
        server_key: cluster
            .keys
            .seal(&seal_context(&public_key), &server_key.0)?,
        role,
        generation,
        created: now.wall,
        expires: WallTime(now.wall.0 + lifetime.as_millis() as u64),
        max_uses,
        used_by: BTreeSet::new(),
        is_revoked: false,
    }))
}

/// Defines the revocation of an issued token.
pub fn define_revoke_token(id: TokenId) -> Definition<'static> {
    Definition::new("token.revoke", move |context| {
        revoke_token(id, context.cluster)
    })
}

/// Validates the revocation of an issued token.
fn revoke_token(id: TokenId, cluster: &ClusterState) -> Result<ValidatedWrite, RequestError> {
    let token = cluster
        .store
        .join_token(id)
        .ok_or(AdmissionError::TokenNotFound(id))?;
    Ok(write_token(JoinToken {
        is_revoked: true,
        ..token.clone()
    }))
}

/// Defines the invalidation of all tokens.
pub fn define_rotate_tokens() -> Definition<'static> {
    Definition::new("token.rotate", |context| {
        let roles = BTreeSet::from([Role::Full, Role::Worker]);
        rotate_tokens(&roles, context.earlier, context.cluster)
    })
    .batchable()
}

/// Returns the write that invalidates all tokens of `roles`. Only a role that had a standing token
/// gets a new one.
fn rotate_tokens(
    roles: &BTreeSet<Role>,
    earlier: &Changes,
    cluster: &ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    let old = settings_after(earlier, cluster)?;
    let new = ClusterSettings {
        token_generations: old.token_generations.rotated(roles),
        ..old.clone()
    };
    Ok(write_settings(new, cluster))
}

/// Like [`rotate_tokens`], but gives each of `roles` a standing token.
pub fn renew_standing_tokens(
    roles: &BTreeSet<Role>,
    earlier: &Changes,
    cluster: &ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    let old = settings_after(earlier, cluster)?;
    let rotated = old.token_generations.rotated(roles);
    let new = ClusterSettings {
        token_generations: rotated.with_standing_tokens(roles),
        ..old.clone()
    };
    Ok(write_settings(new, cluster))
}

/// Defines the replacement of all signing keys.
pub fn define_rotate_node_keys() -> Definition<'static> {
    Definition::new("cluster.rotate-node-keys", |context| {
        rotate_node_keys(context.earlier, context.cluster)
    })
    .batchable()
}

/// Returns the write that makes every node replace its signing key.
fn rotate_node_keys(
    earlier: &Changes,
    cluster: &ClusterState,
) -> Result<ValidatedWrite, RequestError> {
    let old = settings_after(earlier, cluster)?;
    let new = ClusterSettings {
        node_key_generation: old.node_key_generation.saturating_add(1),
        ..old.clone()
    };
    Ok(write_settings(new, cluster))
}

/// Defines the admission of a node.
pub fn define_admit(candidate: &Candidate) -> Definition<'_> {
    // A joining node is no API client. Its token and its address identify it.
    let actor = Actor {
        client: format!("token {}", TokenId::from_key(&candidate.token)),
        source: candidate.source.to_string(),
    };

    Definition::new("node.join", move |context| {
        admit(candidate.clone(), context.cluster, context.now)
    })
    .audited_as(actor)
}

/// Validates the admission of a node.
fn admit(
    candidate: Candidate,
    cluster: &mut ClusterState,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    let node = candidate.node;
    let token = check_token(&candidate.token, node, cluster, now.wall)?;
    candidate
        .protocol
        .check_minimum(cluster.store.min_protocol())?;

    let admission = Admission {
        node,
        role: token.role,
        has_changed_role: false,
        keys: candidate.keys,
        hostname: candidate.hostname,
        admitted_by: cluster.me(),
        token: Some(TokenId::from_key(&candidate.token)),
        source: Some(candidate.source),
        admitted: now.wall,
    };
    if is_id_in_use(&admission, cluster) {
        return Err(AdmissionError::NodeIdInUse(node).into());
    }
    if member_count(cluster) >= MAX_MEMBERS {
        return Err(AdmissionError::ClusterFull.into());
    }

    let mut spec = NodeSpec {
        availability: candidate.availability,
        ..NodeSpec::new(node)
    };
    let mut changes = Changes::new();
    if token.role == Role::Full {
        spec.labels = candidate.labels;
        changes.extend(cluster.grant_current_key(&admission)?);
    }

    // A repeated join keeps what an operator has changed since the first one.
    if cluster.store.get(&Key::NodeSpec(node)).is_none() {
        changes.push((Key::NodeSpec(node), Some(Value::NodeSpec(spec))));
    }
    changes.push((Key::Admission(node), Some(Value::Admission(admission))));

    if let Some(token) = issued_token(&candidate.token, cluster)
        && token.max_uses.is_some()
    {
        let mut token = token.clone();
        token.used_by.insert(node);
        changes.extend(write_token(token).changes);
    }
    Ok(ValidatedWrite::new(node, Key::Admission(node), changes))
}

/// Returns true if the id in a `new` admission belongs to a node that was removed, that has
/// started, or that was admitted differently. Until it starts, a node may repeat its join.
fn is_id_in_use(new: &Admission, cluster: &ClusterState) -> bool {
    if cluster.members.is_removed(new.node) || cluster.store.description(new.node).is_some() {
        return true;
    }

    let Some(old) = cluster.store.admission(new.node) else {
        return false;
    };
    let is_repetition = old.keys == new.keys && old.token == new.token && old.role == new.role;
    !is_repetition
}

/// Returns the number of admitted nodes that have not been removed.
fn member_count(cluster: &ClusterState) -> usize {
    let admissions = cluster.store.admissions();
    admissions
        .filter(|admission| !cluster.members.is_removed(admission.node))
        .count()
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

/// Finds an issued token. The id is only derived from the key, so the whole key is compared too.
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

/// Returns the cluster's settings after the changes `earlier` of the same batch.
fn settings_after<'a>(
    earlier: &'a Changes,
    cluster: &'a ClusterState,
) -> Result<&'a ClusterSettings, RequestError> {
    for (_, value) in earlier {
        if let Some(Value::Cluster(settings)) = value {
            return Ok(settings);
        }
    }

    settings(cluster)
}

/// Returns the context to which a token's sealed server key is bound.
fn seal_context(public_key: &PublicKey) -> Vec<u8> {
    [b"join token ".as_slice(), &public_key.0].concat()
}

fn write_token(token: JoinToken) -> ValidatedWrite {
    let id = token.id();
    ValidatedWrite::put(id, Key::JoinToken(id), Value::JoinToken(token))
}

fn write_settings(settings: ClusterSettings, cluster: &ClusterState) -> ValidatedWrite {
    ValidatedWrite::put(cluster.id, Key::Cluster, Value::Cluster(settings))
}

//! Validation of the requests that create, revoke or rotate join tokens and the nodes' signing
//! keys.
//!
//! A parameter `earlier` has the changes of the preceding requests of the same batch.

use super::{seal_context, settings, write_token};
use crate::machinery::command::definition::Definition;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::{AdmissionError, RequestError};
use peer_crypto::TokenSecret;
use peer_model::ids::TokenId;
use peer_model::record::{ClusterSettings, Key, Value};
use peer_model::time::{Now, WallTime};
use peer_model::trust::{JoinToken, MAX_TOKEN_LIFETIME, MAX_TOKEN_USES, Role};
use std::collections::BTreeSet;
use std::time::Duration;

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

fn write_settings(settings: ClusterSettings, cluster: &ClusterState) -> ValidatedWrite {
    ValidatedWrite::put(cluster.id, Key::Cluster, Value::Cluster(settings))
}

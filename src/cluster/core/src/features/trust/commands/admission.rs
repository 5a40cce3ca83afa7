//! Validation of join tokens, and of the requests that admit nodes. To *admit* a node is to write
//! its admission.
//!
//! This file admits nodes. `token_checks` decides whether a token is valid, and `credentials`
//! creates, revokes and rotates tokens and keys.
//!
//! There are two kinds of token. An *issued* token has a record and expires. A *standing* token,
//! which Docker's API shows, is derived from the current cluster key. It does not expire, so a role
//! has one only after `docker swarm init` or `docker swarm join-token --rotate` has requested it.
//!
//! The cluster's settings have a token *generation* for each role, and raising it invalidates all
//! tokens of that role.
//!
//! # Invariants
//!
//! - The leader checks the token when it decides the admission, so an outdated or partitioned node
//!   cannot be used to join with an invalid token.
//! - The admission, the count of the token's use and the new node's encrypted copy of the cluster
//!   key are one write. A worker gets no such copy.
//! - The id of a removed node is never admitted again.

mod credentials;
mod token_checks;

pub use credentials::{
    define_create_token, define_revoke_token, define_rotate_node_keys, define_rotate_tokens,
    renew_standing_tokens,
};
#[cfg(test)]
pub use token_checks::derive_standing_token;
pub use token_checks::{ValidToken, check_token, standing_token};

use crate::machinery::command::definition::Definition;
use crate::machinery::write::ValidatedWrite;
use crate::state::cluster::{Changes, ClusterState};
use crate::state::io::{AdmissionError, Candidate, RequestError};
use peer_model::audit::Actor;
use peer_model::ids::TokenId;
use peer_model::limits::MAX_MEMBERS;
use peer_model::nodes::NodeSpec;
use peer_model::record::{ClusterSettings, Key, Value};
use peer_model::time::Now;
use peer_model::trust::{Admission, JoinToken, PublicKey, Role};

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
        // A worker may not choose its own labels.
        spec.labels = candidate.labels;
        changes.extend(cluster.grant_current_key(&admission)?);
    }

    // A repeated join keeps what an operator has changed since the first one.
    if cluster.store.get(&Key::NodeSpec(node)).is_none() {
        changes.push((Key::NodeSpec(node), Some(Value::NodeSpec(spec))));
    }
    changes.push((Key::Admission(node), Some(Value::Admission(admission))));

    // Only a token with a limit on its uses records the nodes that have used it.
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

/// Returns the associated data that binds a token's encrypted server key to that token.
fn seal_context(public_key: &PublicKey) -> Vec<u8> {
    [b"join token ".as_slice(), &public_key.0].concat()
}

fn write_token(token: JoinToken) -> ValidatedWrite {
    let id = token.id();
    ValidatedWrite::put(id, Key::JoinToken(id), Value::JoinToken(token))
}

//! Validation of a batch: several requests that become one entry of the command log.
//!
//! Each part is validated against the state before the batch, with two exceptions. It sees the
//! cluster's settings as the earlier parts have changed them, and it seals its values under a
//! cluster key that an earlier part has created. Only requests that interact in no other way can be
//! parts.

use super::{AuditDraft, ValidatedWrite, validate_after};
use crate::cluster::ClusterState;
use crate::io::{Batch, Request, RequestError};
use peer_model::audit::Actor;
use peer_model::ids::NodeId;
use peer_model::record::{Key, Value};
use peer_model::time::Now;

/// Returns the write that carries out all parts, with an audit entry for each of them. Its receipt
/// is that of the last part, with the warnings of all.
pub fn validate(
    batch: &Batch,
    actor: Option<&Actor>,
    origin: NodeId,
    cluster: &mut ClusterState,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    // A new cluster key must not stay in use, because the entry may never be committed.
    let keyring = cluster.keys.keyring().clone();
    let result = validate_parts(batch, actor, origin, cluster, now);
    cluster.keys.restore(keyring);
    result
}

fn validate_parts(
    batch: &Batch,
    actor: Option<&Actor>,
    origin: NodeId,
    cluster: &mut ClusterState,
    now: Now,
) -> Result<ValidatedWrite, RequestError> {
    let mut total = ValidatedWrite::new(cluster.id, Key::Cluster, Vec::new());

    for part in batch.parts() {
        let part = part
            .filter(can_be_part)
            .ok_or(RequestError::UnknownRequest)?;
        let audit = actor.and_then(|actor| AuditDraft::new(&part, actor.clone(), cluster));

        let mut write = validate_after(&total.changes, part, origin, cluster, now)?;
        if let Some(audit) = audit {
            audit.attach(&mut write, origin, cluster, now);
        }

        for (_, value) in &write.changes {
            if let Some(Value::ClusterKey(key)) = value {
                cluster.keys.seal_with(key, &cluster.store);
            }
        }
        append(&mut total, write);
    }

    Ok(total)
}

fn can_be_part(request: &Request) -> bool {
    matches!(
        request,
        Request::CreateToken { .. }
            | Request::RotateTokens
            | Request::RotateNodeKeys
            | Request::RotateClusterKey
            | Request::UpdateSwarm { .. }
            | Request::UpdateEdgeSettings(_)
            | Request::SetApiCa { .. }
            | Request::UpdateAcmeSettings(_)
            | Request::SetUnlockKey(_)
            | Request::SetRebalancePolicy(_)
            | Request::Rebalance { .. }
            // See `Request::remove_unchanged_node`.
            | Request::UpdateNode { availability: None, labels: None, name: None, role: None, .. }
            | Request::RemoveNode { .. }
    )
}

/// Adds a later write to `total`. Its changes replace earlier ones of the same key.
fn append(total: &mut ValidatedWrite, later: ValidatedWrite) {
    let is_replaced = |key: &Key| later.changes.iter().any(|(changed, _)| changed == key);
    total.changes.retain(|(key, _)| !is_replaced(key));

    total.changes.extend(later.changes);
    total.warnings.extend(later.warnings);
    total.departing = later.departing.or(total.departing);
    total.object = later.object;
    total.key = later.key;
}

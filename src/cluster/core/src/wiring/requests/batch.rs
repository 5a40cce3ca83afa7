//! Validation of a batch: several requests that become one entry of the command log.
//!
//! Each part is validated against the state before the batch, with two exceptions. It sees the
//! cluster's settings as the earlier parts have changed them, and it encrypts its values under a
//! cluster key that an earlier part has created. Only requests that interact in no other way can be
//! parts.

use super::{check_origin, route, to_write};
use crate::machinery::command::definition::{Action, Context, Definition};
use crate::machinery::command::pins::PinTarget;
use crate::machinery::write::ValidatedWrite;
use crate::state::io::{Batch, Request, RequestError};
use peer_model::record::{Key, Value};

/// Defines a batch. The audit entry, and the check that all nodes support the features in use,
/// apply to each part instead of the whole.
pub fn define(batch: &Batch) -> Definition<'_> {
    Definition::new(Action::Unaudited, move |context| validate(batch, context))
        .pinned_to(pin_targets(batch))
        .without_feature_gate()
}

/// Returns the objects of all parts that must not change between acceptance and decision.
fn pin_targets(batch: &Batch) -> Vec<PinTarget> {
    let mut targets = Vec::new();
    for part in batch.parts().flatten() {
        if let Some(definition) = define_part(&part) {
            targets.extend(definition.pins);
        }
    }
    targets
}

/// Returns the definition of a part, or `None` if it is no command or is itself a batch.
fn define_part(part: &Request) -> Option<Definition<'_>> {
    // Defining a batch defines its parts, so deeply nested batches would overflow the stack.
    if matches!(part, Request::Batch(_)) {
        return None;
    }

    route(part).into_command()
}

/// Returns the write that carries out all parts, with an audit entry for each of them. Its receipt
/// is that of the last part, with the warnings of all.
fn validate(batch: &Batch, context: &mut Context<'_>) -> Result<ValidatedWrite, RequestError> {
    // A new cluster key must not stay in use, because the entry may never be committed.
    let keyring = context.cluster.keys.keyring().clone();
    let result = validate_parts(batch, context);
    context.cluster.keys.restore(keyring);
    result
}

fn validate_parts(
    batch: &Batch,
    context: &mut Context<'_>,
) -> Result<ValidatedWrite, RequestError> {
    let cluster = &mut *context.cluster;
    let mut total = ValidatedWrite::new(cluster.id, Key::Cluster, Vec::new());

    for part in batch.parts() {
        let part = part.ok_or(RequestError::UnknownRequest)?;
        let definition = define_part(&part)
            .filter(|definition| definition.is_batchable)
            .ok_or(RequestError::UnknownRequest)?;
        check_origin(definition.sender, context.origin, cluster)?;

        let part_context = Context {
            cluster,
            earlier: &total.changes,
            origin: context.origin,
            actor: context.actor,
            grant: None,
            now: context.now,
        };
        // Only an administrator may send a batch.
        let write = to_write(definition, None, part_context)?;

        for (_, value) in &write.changes {
            if let Some(Value::ClusterKey(key)) = value {
                cluster.keys.seal_with(key, &cluster.store);
            }
        }
        append(&mut total, write);
    }

    Ok(total)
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

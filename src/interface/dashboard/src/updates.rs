//! The snapshot's entries for the last update of a service and the target of its rollback.

use peer_core::view::{RevisionSummary, UpdateSummary};
use serde_json::{Value, json};

/// Returns the key and the value of a service's entry.
pub fn entry(summary: &UpdateSummary) -> (String, Value) {
    let value = json!({
        "last": summary.last_update.as_ref().map(revision),
        "rollbackTarget": summary.rollback_target.as_ref().map(revision),
    });
    (format!("updates/{}", summary.service), value)
}

fn revision(summary: &RevisionSummary) -> Value {
    json!({
        "number": summary.id.number(),
        "created": summary.created.0,
        "image": summary.spec.task.container.image,
        "replicas": super::snapshot::replicas(&summary.spec),
        "failed": summary.has_failed(),
        "reverted": summary.was_reverted,
    })
}

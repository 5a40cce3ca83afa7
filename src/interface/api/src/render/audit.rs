//! Renders entries of the audit log.

use peer_api_types as api;
use peer_model::audit::AuditEntry;

/// Renders one entry.
pub fn entry(entry: AuditEntry) -> api::AuditEntry {
    let AuditEntry {
        id,
        time,
        hostname,
        actor,
        action,
        object,
        revision,
        stack: _,
    } = entry;

    api::AuditEntry {
        id: format!("{:016x}-{}", id.hlc.0, id.author),
        time: time.rfc3339(),
        client: actor.client,
        source: actor.source,
        node_id: id.author.to_string(),
        hostname,
        action,
        object,
        revision,
    }
}

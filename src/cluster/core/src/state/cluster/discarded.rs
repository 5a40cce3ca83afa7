//! The changes that this node had applied, and that the cluster's history no longer contains.
//!
//! That can happen only after an operator has overridden the quorum: by a forced recovery while
//! this node was on the other side of a partition, or by restoring a sole voter's disk. Histories
//! are never merged. The node takes the cluster's state and reports what it has dropped.

use crate::state::disk;
use crate::state::outbox::{Outbox, Writes};
use peer_model::audit::AuditEntry;
use peer_model::limits::{AUDIT_RETENTION, MAX_AUDIT_ENTRIES};
use peer_model::record::{Key, Record, WriteId};
use peer_model::time::WallTime;
use peer_store::Store;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::time::Duration;

/// How long the status shows the changes.
const RETENTION: Duration = Duration::from_secs(7 * 24 * 60 * 60);
/// The maximum number of changes in the status. The agent's log has all of them.
const MAX_CHANGES: usize = 256;

/// The audit entries of the latest discarded changes.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct DiscardedChanges {
    noticed_at: WallTime,
    entries: Vec<AuditEntry>,
}

impl DiscardedChanges {
    /// Logs and keeps the audited changes in `store` that the cluster's `snapshot` lacks. Returns
    /// the disk write that saves them.
    pub fn compare(
        &mut self,
        store: &Store,
        snapshot: &[Record],
        outbox: &mut Outbox,
        now: WallTime,
    ) -> Writes {
        let mut kept = BTreeSet::new();
        for record in snapshot {
            if let Key::Audit(id) = record.key {
                kept.insert(id);
            }
        }

        let mut entries: Vec<AuditEntry> = store
            .audited_changes()
            .filter(|entry| !kept.contains(&entry.id) && !may_be_collected(entry, &kept, now))
            .cloned()
            .collect();
        if entries.is_empty() {
            return Writes::new();
        }

        for entry in &entries {
            outbox.warn(format!(
                "discarded the change {} {} of {}, which the recovered cluster does not have: \
                 repeat it if it is still needed",
                entry.action,
                entry.object,
                entry.time.rfc3339()
            ));
        }

        entries.drain(..entries.len().saturating_sub(MAX_CHANGES));
        self.entries = entries;
        self.noticed_at = now;
        vec![disk::put(disk::DISCARDED, self)]
    }

    /// Returns the changes that were discarded recently, oldest first.
    pub fn recent(&self, now: WallTime) -> &[AuditEntry] {
        if now.since(self.noticed_at) < RETENTION {
            &self.entries
        } else {
            &[]
        }
    }
}

/// Returns true if `entry` may be missing from the audit log `kept` only because the leader has
/// deleted it as too old, or to make room.
fn may_be_collected(entry: &AuditEntry, kept: &BTreeSet<WriteId>, now: WallTime) -> bool {
    // The leader deletes the oldest entries first.
    if kept.first().is_some_and(|oldest| *oldest < entry.id) {
        return false;
    }

    // `kept` omits the entries about accesses to containers. They count towards the limit too, but
    // never fill half of a full log.
    let is_full = kept.len() >= MAX_AUDIT_ENTRIES / 2;
    is_full || now.since(entry.time) >= AUDIT_RETENTION
}

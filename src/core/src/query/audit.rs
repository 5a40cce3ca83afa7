//! Queries for the audit log and for backups.
//!
//! An entry's *outcome* shows whether its change was applied, is still pending, or lost to another
//! write. See [`crate::requests::audit`].

use super::Query;
use crate::io::RequestError;
use crate::requests::audit::outcome_of;
use peer_model::audit::AuditEntry;
use peer_model::backup::Backup;
use peer_model::time::WallTime;

impl Query<'_> {
    /// Returns the audit entries from the time `since` on, oldest first, with their current
    /// outcomes.
    pub fn audit_log(&self, since: WallTime) -> Vec<AuditEntry> {
        let store = &self.cluster.store;
        let recent = store.audit_entries().filter(|entry| entry.time >= since);
        recent
            .map(|entry| AuditEntry {
                outcome: outcome_of(entry, store),
                ..entry.clone()
            })
            .collect()
    }

    /// Returns everything that operators have defined, in plaintext.
    ///
    /// # Errors
    ///
    /// Fails if this node lacks a cluster key, the cluster's settings or a service's revision.
    pub fn backup(&self) -> Result<Backup, RequestError> {
        crate::backup::capture(self.cluster, self.now.wall)
    }
}

//! The garbage in the audit log: entries that are too old, or that exceed its size.

use super::{Garbage, is_recent};
use crate::state::io::ContainerAccess;
use peer_model::limits;
use peer_model::record::{Key, WriteId};
use peer_model::time::Now;
use peer_store::Store;
use std::collections::BTreeSet;

/// The number of the latest container accesses of each [`AccessClass`] that a full audit log treats
/// like any other entry. Older ones are deleted first.
const MIN_ACCESS_ENTRIES: usize = 500;

/// The two classes of audit entries about containers, in the order in which a full log drops them.
#[derive(Clone, Copy, PartialEq)]
enum AccessClass {
    /// The reads that monitoring tools repeat.
    Polled,
    Other,
}

impl Garbage {
    /// Finds the audit entries that are too old or too many. Unless the log is full, this visits
    /// only the expired entries and the one after them.
    pub(super) fn find_in_audit_log(&mut self, store: &Store, now: Now) {
        let mut garbage: BTreeSet<WriteId> = store
            .audit_entries()
            .map(|entry| entry.id)
            .take_while(|id| !is_recent(id.hlc, limits::AUDIT_RETENTION, now))
            .collect();
        let excess = store
            .audit_count()
            .saturating_sub(limits::MAX_AUDIT_ENTRIES);

        // Accesses to containers are dropped first, so that they cannot displace the changes.
        for class in [AccessClass::Polled, AccessClass::Other] {
            if garbage.len() >= excess {
                break;
            }

            let accesses: Vec<WriteId> = store
                .audit_entries()
                .filter(|entry| access_class(&entry.action) == Some(class))
                .map(|entry| entry.id)
                .filter(|id| !garbage.contains(id))
                .collect();
            let droppable = accesses.len().saturating_sub(MIN_ACCESS_ENTRIES);
            let still_needed = excess - garbage.len();
            garbage.extend(accesses.into_iter().take(droppable.min(still_needed)));
        }

        // If that was not enough, the oldest entries of any kind follow.
        let oldest = store
            .audit_entries()
            .map(|entry| entry.id)
            .filter(|id| !garbage.contains(id))
            .take(excess.saturating_sub(garbage.len()));
        for id in oldest.chain(garbage.iter().copied()) {
            self.add_existing([Key::Audit(id), Key::AccessAudit(id)], store);
        }
    }
}

/// Returns the class of an audit entry's action, or `None` if it is not an access to a container.
fn access_class(action: &str) -> Option<AccessClass> {
    let access = ContainerAccess::ALL
        .into_iter()
        .find(|access| access.action() == action)?;
    if access.is_polled() {
        Some(AccessClass::Polled)
    } else {
        Some(AccessClass::Other)
    }
}

//! Mutual exclusion by name.

use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

/// The names that are locked. Clones share them.
#[derive(Clone, Default)]
pub struct NameLocks {
    names: watch::Sender<BTreeSet<String>>,
}

/// Unlocks a name when it is dropped.
pub struct NameGuard {
    locks: NameLocks,
    name: String,
}

impl NameLocks {
    /// Locks `name`. Returns `None` if it stays locked for `max_wait`.
    pub async fn lock(&self, name: &str, max_wait: Duration) -> Option<NameGuard> {
        let mut changes = self.names.subscribe();
        let locking = async {
            while !self.try_lock(name) {
                // This cannot fail, because `self` owns the sender.
                let _ = changes.changed().await;
            }
            NameGuard {
                locks: self.clone(),
                name: name.to_owned(),
            }
        };

        timeout(max_wait, locking).await.ok()
    }

    /// Locks `name`. Returns false if it is already locked.
    fn try_lock(&self, name: &str) -> bool {
        self.names
            .send_if_modified(|names| names.insert(name.to_owned()))
    }
}

impl Drop for NameGuard {
    fn drop(&mut self) {
        self.locks
            .names
            .send_if_modified(|names| names.remove(&self.name));
    }
}

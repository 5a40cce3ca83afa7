//! Cleanup of orphaned containers, which have no task record.
//!
//! A record can be lost when all disks that stored it are restored from snapshots. Only this node
//! can stop such a container, and it must first be sure that the record is not merely late. It
//! therefore waits for [`GRACE_PERIOD`], and then until it is in sync with another node while the
//! cluster has a leader, or is itself a leader that has caught up.

use super::*;

/// How long a container may lack a record. It is long enough for anti-entropy to have fetched a
/// record that exists.
const PATIENCE: Duration = Duration::from_secs(60);

/// The local containers that have no task record.
#[derive(Debug, Default)]
pub(super) struct Strays {
    seen: BTreeMap<TaskId, Mono>,
    /// When this node was last known to be in sync while the cluster had a leader.
    agreed: Mono,
}

impl Core {
    pub(super) fn note_same(&mut self, now: Now) {
        if self.holder().is_some() {
            self.strays.agreed = now.mono;
        }
    }

    pub(super) fn stop_strays(&mut self, now: Now) {
        if self.leading.as_ref().is_some_and(|leading| leading.is_ready()) {
            self.note_same(now);
        }
        let seen = std::mem::take(&mut self.strays.seen);
        for task in self.worker.strays() {
            let since = seen.get(&task).copied().unwrap_or(now.mono);
            if self.strays.agreed < since + PATIENCE {
                self.strays.seen.insert(task, since);
                continue;
            }
            self.notice(Notice::Warning(format!("stopping the containers of task {task}: it has no task record")));
            self.worker.forget(task, now);
        }
    }
}

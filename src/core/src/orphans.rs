//! Cleanup of orphaned containers, which have no task record.
//!
//! A record can be lost when all disks that stored it are restored from snapshots. Only this node
//! can stop such a container, and it must first be sure that the record is not merely late. It
//! therefore waits for [`GRACE_PERIOD`], and then until it is in sync with another node while the
//! cluster has a leader, or is itself a leader that has caught up.

use super::*;

/// How long a container may lack a record. It is long enough for anti-entropy to have fetched a
/// record that exists.
const GRACE_PERIOD: Duration = Duration::from_secs(60);

/// The local containers that have no task record.
#[derive(Debug, Default)]
pub(super) struct OrphanTracker {
    first_seen: BTreeMap<TaskId, MonoTime>,
    /// When this node was last known to be in sync while the cluster had a leader.
    last_in_sync: MonoTime,
}

impl Core {
    pub(super) fn mark_in_sync(&mut self, now: Now) {
        if self.leader().is_some() {
            self.orphans.last_in_sync = now.mono;
        }
    }

    pub(super) fn stop_orphans(&mut self, now: Now) {
        if self.leader_state.as_ref().is_some_and(|leader| leader.is_ready()) {
            self.mark_in_sync(now);
        }
        let first_seen = std::mem::take(&mut self.orphans.first_seen);
        for task in self.worker.orphaned_tasks() {
            let since = first_seen.get(&task).copied().unwrap_or(now.mono);
            if self.orphans.last_in_sync < since + GRACE_PERIOD {
                self.orphans.first_seen.insert(task, since);
                continue;
            }
            self.notice(Notice::Warning(format!("stopping the containers of task {task}: it has no task record")));
            self.worker.remove_task(task, now);
        }
    }
}

//! Cleanup of orphaned containers, which have no task record.
//!
//! A record can be lost when all disks that stored it are restored from snapshots. Only this node
//! can stop such a container, and it must first be sure that the record is not merely late.
//!
//! Invariant: a container is stopped only if this node was in sync at least [`GRACE_PERIOD`] after
//! it first saw the container without a record. It is *in sync* if it has the same records as a
//! node other than a worker while the cluster has a leader. A leader is in sync once it has caught
//! up.

use crate::state::cluster::ClusterState;
use crate::state::outbox::Outbox;
use peer_executor::Executor;
use peer_model::ids::TaskId;
use peer_model::time::{MonoTime, Now};
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a container may lack a record. The period is long enough for anti-entropy to have
/// fetched a record that exists.
const GRACE_PERIOD: Duration = Duration::from_secs(60);

/// The local containers that have no task record.
#[derive(Debug, Default)]
pub struct OrphanTracker {
    /// When each task was first seen with a container but without a record.
    first_seen: BTreeMap<TaskId, MonoTime>,
    /// When this node was last known to be in sync while the cluster had a leader.
    last_in_sync: MonoTime,
}

impl OrphanTracker {
    /// Records that this node has the same records as another node, or is a leader that has caught
    /// up. Does nothing while the cluster has no leader.
    pub fn mark_in_sync(&mut self, cluster: &ClusterState, now: MonoTime) {
        if cluster.leader(now).is_some() {
            self.last_in_sync = now;
        }
    }

    /// Stops the containers that have lacked a record for the grace period.
    pub fn stop_expired(&mut self, executor: &mut Executor, outbox: &mut Outbox, now: Now) {
        // The map is rebuilt, so that it forgets the tasks whose records have arrived.
        let first_seen = std::mem::take(&mut self.first_seen);
        for task in executor.orphaned_tasks() {
            let since = first_seen.get(&task).copied().unwrap_or(now.mono);
            if self.last_in_sync < since + GRACE_PERIOD {
                self.first_seen.insert(task, since);
                continue;
            }

            outbox.warn(format!(
                "stopping the containers of task {task}: it has no task record"
            ));
            executor.remove_task(task, now);
        }
    }
}

//! *Forced recovery*, which makes this node the only voter of a cluster that has lost its quorum.
//!
//! It has three stages:
//!
//! 1. A barrier checks for a leader with a quorum. If there is one, nothing is changed.
//! 2. This node fetches the command logs of the reachable nodes, except for workers. They may have
//!    entries that it lacks.
//! 3. This node elects itself in a new epoch, which supersedes all earlier leaders and voter sets.

use super::{AfterBarrier, OpenRequests, Stage};
use crate::machinery::command::audit::Accessed;
use crate::machinery::command::audit::AuditDraft;
use crate::state::cluster::ClusterState;
use crate::state::io::{RequestId, Warning, WarningCode};
use peer_model::ids::CommandId;
use peer_model::limits::COMMIT_TIMEOUT;
use peer_model::time::{MonoTime, Now};

/// The state of a request for a forced recovery.
pub struct Recovery {
    /// Identifies the request in the error, if the election takes too long.
    pub command: CommandId,
    /// The request's entry in the audit log.
    pub audit: Option<AuditDraft>,
    /// Warnings for the client.
    pub warnings: Vec<Warning>,
}

impl OpenRequests {
    /// Starts a forced recovery, unless a barrier shows that the cluster has a quorum.
    pub fn start_recovery(
        &mut self,
        id: RequestId,
        recovery: Recovery,
        cluster: &mut ClusterState,
        now: MonoTime,
    ) {
        let next = AfterBarrier::Recover(recovery);
        self.await_barrier(id, next, COMMIT_TIMEOUT, cluster, now);
    }

    /// Starts to fetch the logs of the other survivors, because the barrier has failed.
    pub(super) fn collect_logs(
        &mut self,
        id: RequestId,
        recovery: Recovery,
        cluster: &mut ClusterState,
        now: MonoTime,
    ) {
        // Another survivor may have an acknowledged entry that this node lacks.
        let survivors = cluster.members.reachable_full_nodes().collect();
        cluster.log.collect_logs(survivors, now);
        self.enter(id, Stage::CollectingLogs(recovery), now + COMMIT_TIMEOUT);
    }

    /// Makes this node the sole voter of a new epoch.
    pub(super) fn force_recovery(
        &mut self,
        id: RequestId,
        mut recovery: Recovery,
        cluster: &mut ClusterState,
        now: Now,
    ) {
        if cluster.log.is_collecting() {
            cluster.log.stop_collecting();
            let text = "not every reachable node sent its log in time: check `peer audit` for the \
                latest changes";
            recovery
                .warnings
                .push(Warning::new(WarningCode::General, text));
        }

        cluster.lease.force_recover(now.mono);
        if let Some(audit) = recovery.audit.take() {
            audit.record_access(Accessed::Cluster, cluster, now);
        }
        self.enter(id, Stage::Electing(recovery), now.mono + COMMIT_TIMEOUT);
    }
}

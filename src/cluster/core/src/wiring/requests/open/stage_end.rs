//! Detects that a request's [`Stage`] is complete or has timed out, and selects the reply or the
//! next stage.
//!
//! Once the `since` of a request's [ticket](crate::state::ticket) is set, an attempt may have been
//! sent. From then on, the reply is the leader's or "outcome unknown", but never a refusal by this
//! node.

use super::recovery::Recovery;
use super::{AfterBarrier, OpenRequest, OpenRequests, Stage, Submission, empty_receipt, reply};
use crate::machinery::command::definition::ReplyKind;
use crate::machinery::routing::Routes;
use crate::state::cluster::ClusterState;
use crate::state::io::{
    PersistId, Reply, RequestError, RequestId, Ticket, Warning, WarningCode, WriteReceipt,
};
use crate::state::outbox::Outbox;
use peer_model::time::{MonoTime, Now};

impl OpenRequests {
    /// Ends the stages that are complete or have timed out. Returns true if there were any.
    pub fn step(
        &mut self,
        cluster: &mut ClusterState,
        routes: &Routes,
        outbox: &mut Outbox,
        now: Now,
    ) -> bool {
        let mut ended = Vec::new();
        for (id, request) in &mut self.requests {
            request.end_quorum_wait_if_due(now.mono);
            if request.deadline <= now.mono || request.stage.is_over(cluster, outbox) {
                ended.push(*id);
            }
        }

        for id in &ended {
            if let Some(request) = self.requests.remove(id)
                && let Some(result) = self.end_stage(*id, request, cluster, routes, outbox, now)
            {
                reply(*id, result, outbox);
            }
        }
        !ended.is_empty()
    }

    /// Returns the reply after the end of a stage, or starts the next stage and returns `None`.
    fn end_stage(
        &mut self,
        id: RequestId,
        request: OpenRequest,
        cluster: &mut ClusterState,
        routes: &Routes,
        outbox: &mut Outbox,
        now: Now,
    ) -> Option<Reply> {
        // The command log can stop working on this request's barrier or command.
        cluster.log.cancel(id.0);

        let result = match request.stage {
            Stage::Barrier { next, .. } => {
                return self.handle_barrier_failed(id, next, cluster, outbox, now.mono);
            }
            // A removed node may never receive the decision, so the removal itself counts as
            // success.
            Stage::Submitted { reply_kind, .. } if is_removal_done(reply_kind, cluster) => {
                Ok(WriteReceipt {
                    id: cluster.me().to_string(),
                    ..empty_receipt(cluster, Vec::new())
                })
            }
            Stage::Submitted { ticket, .. } => Err(RequestError::OutcomeUnknown { ticket }),
            Stage::Applied {
                mut receipt,
                reply_kind,
                index,
                persist,
            } => {
                if lacks_second_copy(index, persist, cluster, outbox) {
                    receipt.warnings.push(single_copy_warning());
                }
                if reply_kind == ReplyKind::Service {
                    add_port_conflicts(&mut receipt, cluster, routes);
                }
                Ok(receipt)
            }
            Stage::Local { persist, warnings } if outbox.is_durable(persist) => {
                Ok(empty_receipt(cluster, warnings))
            }
            Stage::Local { .. } => Err(RequestError::DiskFailing {
                reason: outbox.disk_error().unwrap_or("timed out").to_owned(),
            }),
            // `Queued` is an `Err` because the request has not taken effect yet.
            Stage::Queueing { persist, ticket } if outbox.is_durable(persist) => {
                Err(RequestError::Queued {
                    command: ticket.command,
                })
            }
            // The request stays in the queue, but a crash would lose it.
            Stage::Queueing { ticket, .. } => Err(RequestError::OutcomeUnknown { ticket }),
            Stage::CollectingLogs(recovery) => {
                self.force_recovery(id, recovery, cluster, now);
                return None;
            }
            Stage::Electing(recovery) if cluster.log.is_leading() => {
                Ok(empty_receipt(cluster, recovery.warnings))
            }
            Stage::Electing(Recovery { command, .. }) => Err(RequestError::OutcomeUnknown {
                ticket: Ticket {
                    command,
                    since: None,
                },
            }),
        };
        Some(result)
    }

    /// Returns the reply to a request whose barrier has failed. Returns `None` if the request has
    /// another stage, because it was queued or has started a forced recovery.
    fn handle_barrier_failed(
        &mut self,
        id: RequestId,
        next: AfterBarrier,
        cluster: &mut ClusterState,
        outbox: &mut Outbox,
        now: MonoTime,
    ) -> Option<Reply> {
        match next {
            // An earlier attempt may still take effect, so a refusal would not be true.
            AfterBarrier::Submit(Submission { ticket, .. }) if ticket.since.is_some() => {
                Some(Err(RequestError::OutcomeUnknown { ticket }))
            }
            AfterBarrier::SubmitOrQueue(submission, item) if outbox.disk_error().is_none() => {
                // Another request with this id may have been queued during the barrier.
                let command = submission.ticket.command;
                if let Err(error) = self
                    .queue
                    .check_retry(command, submission.fingerprint, cluster)
                {
                    return Some(Err(error));
                }

                match self.queue.add(*item, outbox) {
                    Ok(command) => {
                        self.confirm_queued(id, command, cluster, outbox, now);
                        None
                    }
                    Err(error) => Some(Err(error.into())),
                }
            }
            AfterBarrier::Reply | AfterBarrier::Submit(_) | AfterBarrier::SubmitOrQueue(..) => {
                Some(Err(barrier_error(cluster, outbox)))
            }
            AfterBarrier::Recover(recovery) => {
                self.collect_logs(id, recovery, cluster, now);
                None
            }
        }
    }
}

impl OpenRequest {
    pub(super) fn next_check(&self) -> MonoTime {
        match self.stage {
            Stage::Barrier {
                check_quorum_at: Some(at),
                ..
            } => at.min(self.deadline),
            _ => self.deadline,
        }
    }

    /// Ends the [`NO_QUORUM_WAIT`] of a barrier, which then fails as soon as a majority is down.
    ///
    /// [`NO_QUORUM_WAIT`]: super::NO_QUORUM_WAIT
    fn end_quorum_wait_if_due(&mut self, now: MonoTime) {
        if let Stage::Barrier {
            check_quorum_at, ..
        } = &mut self.stage
            && check_quorum_at.is_some_and(|at| at <= now)
        {
            *check_quorum_at = None;
        }
    }
}

impl Stage {
    /// Returns true if there is no reason to wait for the stage's deadline.
    fn is_over(&self, cluster: &ClusterState, outbox: &Outbox) -> bool {
        match self {
            Stage::Barrier {
                check_quorum_at, ..
            } => check_quorum_at.is_none() && is_majority_down(cluster),
            Stage::Submitted { reply_kind, .. } => is_removal_done(*reply_kind, cluster),
            Stage::Applied { index, persist, .. } => {
                !lacks_second_copy(*index, *persist, cluster, outbox)
            }
            Stage::Local { persist, .. } | Stage::Queueing { persist, .. } => {
                outbox.is_durable(*persist)
            }
            Stage::CollectingLogs(_) => !cluster.log.is_collecting(),
            Stage::Electing(_) => cluster.log.is_leading(),
        }
    }
}

/// Returns true if this node has the voter set, and cannot reach a majority of it.
fn is_majority_down(cluster: &ClusterState) -> bool {
    !cluster.lease.voter_set().voters.is_empty() && !cluster.has_quorum()
}

/// Returns true if the command removes this node, and the cluster has committed such a removal.
fn is_removal_done(reply_kind: ReplyKind, cluster: &ClusterState) -> bool {
    reply_kind == ReplyKind::OwnMembership && cluster.members.is_removed(cluster.me())
}

/// Returns the reason why a barrier has failed.
fn barrier_error(cluster: &ClusterState, outbox: &Outbox) -> RequestError {
    if let Some(reason) = outbox.disk_error() {
        return RequestError::DiskFailing {
            reason: reason.to_owned(),
        };
    }

    let voters = &cluster.lease.voter_set().voters;
    let mut missing: Vec<String> = voters
        .iter()
        .filter(|voter| !cluster.members.is_alive(**voter))
        .map(|voter| cluster.store.hostname(*voter))
        .collect();
    missing.sort_unstable();

    RequestError::NoQuorum {
        missing,
        voters: voters.len(),
    }
}

/// Returns true if only the sole voter has the entry `index` on disk, although another full node is
/// up. That node is the one from which an operator would recover the cluster. `persist` is this
/// node's write of the entry.
fn lacks_second_copy(
    index: u64,
    persist: PersistId,
    cluster: &ClusterState,
    outbox: &Outbox,
) -> bool {
    if cluster.lease.voter_set().voters.len() != 1 {
        return false;
    }

    // Another node is the voter, so this node's own disk holds the second copy.
    if !cluster.lease.is_voter() {
        return !outbox.is_durable(persist);
    }

    let mut others = cluster.members.reachable_full_nodes().peekable();
    others.peek().is_some() && !others.any(|node| cluster.log.has_applied(node, index))
}

fn single_copy_warning() -> Warning {
    let text = "the change is applied, but so far only the cluster's single voter has it on disk: \
        check the other nodes with `peer status`";
    Warning::new(WarningCode::General, text)
}

/// Adds a warning for each port of the receipt's service that some node cannot serve.
fn add_port_conflicts(receipt: &mut WriteReceipt, cluster: &ClusterState, routes: &Routes) {
    let Ok(service) = receipt.id.parse() else {
        return;
    };

    for text in routes
        .port_conflicts_of(service, &cluster.store)
        .into_values()
    {
        let warning = Warning::new(WarningCode::PortConflict, text);
        receipt.warnings.push(warning);
    }
}

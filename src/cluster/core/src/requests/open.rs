//! The open requests of this node's clients, from their arrival to their reply.
//!
//! A request that changes the cluster passes three stages:
//!
//! 1. A *barrier* shows that there is a leader with a quorum. If it fails, the request was never
//!    sent, so the refusal is certain. If the client permits it, the request is queued instead.
//! 2. The log forwards the request as a *command*, and repeats it until a leader has decided it.
//!    Without a decision in time, the outcome is unknown.
//! 3. This node has applied the decision. If the cluster has a single voter, the reply also waits
//!    briefly for a second node's disk.
//!
//! A *ticket* identifies a command across a client's retries. Its `since` is set once an attempt
//! may have been sent. A *fingerprint* shows whether a retry is really the same request.
//!
//! This module also runs a *forced recovery*, which makes this node the only voter of a cluster
//! that has lost its quorum.
//!
//! Invariant: once a command may have been sent, the reply is the leader's or "outcome unknown".

use super::queue::{self, RequestQueue};
use crate::cluster::{ClusterState, StoreExt};
use crate::command::Command;
use crate::command::audit::AuditDraft;
use crate::command::definition::ReplyKind;
use crate::entries;
use crate::io::{
    BarrierKind, Effect, Fingerprint, PersistId, Reply, RequestError, RequestId, Ticket, Warning,
    WarningCode, WriteReceipt,
};
use crate::outbox::Outbox;
use crate::routing::Routes;
use peer_command_log::Outcome;
use peer_model::ids::CommandId;
use peer_model::limits::{COMMIT_TIMEOUT, DISK_TIMEOUT, READ_BARRIER_TIMEOUT};
use peer_model::time::{MonoTime, Now};
use peer_model::wire::codec;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a barrier waits while a majority of the voters is known to be down. An agent that has
/// just started needs this time to reach them.
const NO_QUORUM_WAIT: Duration = Duration::from_millis(1_500);
/// For how long a barrier that has passed also serves the commands that follow it.
const BARRIER_VALIDITY: Duration = Duration::from_secs(1);
/// How long the reply to a committed change waits for a second copy.
const SECOND_COPY_TIMEOUT: Duration = Duration::from_secs(2);

/// The requests that have no reply yet. A request's id is also its token in the log.
#[derive(Default)]
pub struct OpenRequests {
    requests: BTreeMap<RequestId, OpenRequest>,
    /// When a barrier last passed.
    barrier_passed_at: Option<MonoTime>,
    /// The requests that wait for a quorum. Their clients already have a reply.
    pub queue: RequestQueue,
}

struct OpenRequest {
    stage: Stage,
    /// When the stage ends at the latest.
    deadline: MonoTime,
}

enum Stage {
    /// Waits for a barrier.
    Barrier {
        next: AfterBarrier,
        /// When to give up if a majority of the voters is down. `None` once that time has passed.
        check_quorum_at: Option<MonoTime>,
    },
    /// Waits for the leader's decision.
    Submitted {
        ticket: Ticket,
        fingerprint: Option<Fingerprint>,
        reply_kind: ReplyKind,
    },
    /// The entry `index` is applied. Waits for a second copy, if the cluster has a single voter.
    Applied {
        receipt: WriteReceipt,
        reply_kind: ReplyKind,
        index: u64,
        persist: PersistId,
    },
    /// Waits for this node's disk. The request changes no ordered record.
    Local {
        persist: PersistId,
        warnings: Vec<Warning>,
    },
    /// Waits until the queue has the request on disk.
    Queueing { persist: PersistId, ticket: Ticket },
    /// A forced recovery fetches the logs of the reachable nodes.
    CollectingLogs(Recovery),
    /// A forced recovery waits for this node's election.
    Electing(Recovery),
}

/// What a request does once its barrier has passed.
enum AfterBarrier {
    Reply,
    Submit(Submission),
    /// The item is queued if the barrier fails.
    SubmitOrQueue(Submission, Box<queue::Item>),
    /// A forced recovery starts only if the barrier fails.
    Recover(Recovery),
}

/// A command that has not been sent yet.
pub struct Submission {
    ticket: Ticket,
    fingerprint: Option<Fingerprint>,
    reply_kind: ReplyKind,
    bytes: Vec<u8>,
}

/// The state of a request for a forced recovery.
pub struct Recovery {
    /// Identifies the request in the error, if the election takes too long.
    pub command: CommandId,
    /// The request's entry in the audit log.
    pub audit: Option<AuditDraft>,
    /// Warnings for the client.
    pub warnings: Vec<Warning>,
}

impl Submission {
    /// Encodes a command that the node `cluster.me()` has accepted.
    ///
    /// # Errors
    ///
    /// Fails if the command does not fit into a message.
    pub fn new(
        command: &Command,
        reply_kind: ReplyKind,
        ticket: Ticket,
        cluster: &ClusterState,
    ) -> Result<Self, RequestError> {
        let reply_kind = if command.request.removes_node(cluster.me()) {
            ReplyKind::OwnMembership
        } else {
            reply_kind
        };

        let bytes = codec::encode(command);
        entries::check_entry_size(&bytes)?;
        Ok(Self {
            ticket,
            fingerprint: command.fingerprint,
            reply_kind,
            bytes,
        })
    }
}

impl OpenRequests {
    /// Returns true if no client is waiting.
    pub fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Returns when [`OpenRequests::step`] must next run. It also runs after every event.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.requests.values().map(OpenRequest::next_check).min()
    }

    /// Starts a request that only waits for a barrier.
    pub fn start_barrier(
        &mut self,
        id: RequestId,
        kind: BarrierKind,
        cluster: &mut ClusterState,
        now: MonoTime,
    ) {
        let timeout = match kind {
            BarrierKind::Write => COMMIT_TIMEOUT,
            BarrierKind::Read if cluster.leader(now).is_some() => READ_BARRIER_TIMEOUT,
            BarrierKind::Read => Duration::ZERO,
        };
        self.await_barrier(id, AfterBarrier::Reply, timeout, cluster, now);
    }

    /// Starts a request that the leader decides.
    pub fn start_command(
        &mut self,
        id: RequestId,
        submission: Submission,
        cluster: &mut ClusterState,
        now: MonoTime,
    ) {
        let has_recent_barrier = self
            .barrier_passed_at
            .is_some_and(|at| now.since(at) < BARRIER_VALIDITY);

        if has_recent_barrier && cluster.leader(now).is_some() {
            self.submit(id, submission, cluster, now);
        } else {
            let next = AfterBarrier::Submit(submission);
            self.await_barrier(id, next, COMMIT_TIMEOUT, cluster, now);
        }
    }

    /// Starts a command that is queued as `item` if there is no quorum.
    ///
    /// # Errors
    ///
    /// Fails if the command must wait behind earlier ones, and the queue refuses it.
    pub fn start_queueable(
        &mut self,
        id: RequestId,
        submission: Submission,
        item: queue::Item,
        cluster: &mut ClusterState,
        outbox: &mut Outbox,
        now: MonoTime,
    ) -> Result<(), RequestError> {
        // The command must not overtake the earlier ones if the quorum returns just now.
        if self.queue.has_open_requests() {
            let command = self.queue.add(item, outbox)?;
            self.confirm_queued(id, command, cluster, outbox, now);
            return Ok(());
        }

        let next = AfterBarrier::SubmitOrQueue(submission, Box::new(item));
        self.await_barrier(id, next, COMMIT_TIMEOUT, cluster, now);
        Ok(())
    }

    /// Replies that `command` is queued, once the queue is on disk.
    pub fn confirm_queued(
        &mut self,
        id: RequestId,
        command: CommandId,
        cluster: &ClusterState,
        outbox: &Outbox,
        now: MonoTime,
    ) {
        let stage = Stage::Queueing {
            persist: outbox.last_persist(),
            ticket: Ticket {
                command,
                since: Some(cluster.log.applied().index),
            },
        };
        self.enter(id, stage, now + DISK_TIMEOUT);
    }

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

    /// Replies to a request once the write `persist` is durable on this node.
    pub fn start_local(
        &mut self,
        id: RequestId,
        persist: PersistId,
        warnings: Vec<Warning>,
        now: MonoTime,
    ) {
        self.enter(id, Stage::Local { persist, warnings }, now + DISK_TIMEOUT);
    }

    fn enter(&mut self, id: RequestId, stage: Stage, deadline: MonoTime) {
        self.requests.insert(id, OpenRequest { stage, deadline });
    }

    fn await_barrier(
        &mut self,
        id: RequestId,
        next: AfterBarrier,
        timeout: Duration,
        cluster: &mut ClusterState,
        now: MonoTime,
    ) {
        cluster.log.barrier(id.0, now);

        let stage = Stage::Barrier {
            next,
            check_quorum_at: Some(now + NO_QUORUM_WAIT),
        };
        self.enter(id, stage, now + timeout);
    }

    /// Sends a command without a barrier.
    pub fn submit(
        &mut self,
        id: RequestId,
        submission: Submission,
        cluster: &mut ClusterState,
        now: MonoTime,
    ) {
        // The log finds a repeated command that this node has applied. Any other entry with the
        // command must therefore be a later one.
        let since = submission.ticket.since;
        let since = since.unwrap_or(cluster.log.applied().index);
        let command = submission.ticket.command;
        cluster
            .log
            .submit(id.0, command, since, submission.bytes, now);

        let stage = Stage::Submitted {
            ticket: Ticket {
                command,
                since: Some(since),
            },
            fingerprint: submission.fingerprint,
            reply_kind: submission.reply_kind,
        };
        self.enter(id, stage, now + COMMIT_TIMEOUT);
    }

    /// Continues a request whose barrier has passed.
    pub fn handle_barrier_passed(
        &mut self,
        id: RequestId,
        cluster: &mut ClusterState,
        outbox: &mut Outbox,
        now: MonoTime,
    ) {
        self.barrier_passed_at = Some(now);

        let Some(request) = self.requests.remove(&id) else {
            return;
        };
        let Stage::Barrier { next, .. } = request.stage else {
            self.requests.insert(id, request);
            return;
        };

        match next {
            AfterBarrier::Reply => reply(id, Ok(empty_receipt(cluster, Vec::new())), outbox),
            AfterBarrier::Submit(submission) | AfterBarrier::SubmitOrQueue(submission, _) => {
                self.submit(id, submission, cluster, now)
            }
            AfterBarrier::Recover(_) => {
                let text = "the cluster has a quorum and accepts changes: nothing was changed";
                let warnings = vec![Warning::new(WarningCode::NothingToRecover, text)];
                reply(id, Ok(empty_receipt(cluster, warnings)), outbox);
            }
        }
    }

    /// Continues a request whose command has an outcome. This node has applied the entry.
    pub fn handle_outcome(
        &mut self,
        id: RequestId,
        outcome: Outcome,
        cluster: &ClusterState,
        outbox: &mut Outbox,
        now: MonoTime,
    ) {
        let Some(&Stage::Submitted {
            ticket,
            fingerprint,
            reply_kind,
        }) = self.stage(id)
        else {
            return;
        };
        self.requests.remove(&id);

        let Outcome::Decided {
            index,
            reply: bytes,
        } = outcome
        else {
            reply(id, Err(RequestError::OutcomeUnknown { ticket }), outbox);
            return;
        };
        match entries::decode_reply(&bytes, fingerprint, &cluster.keys) {
            Some(Ok(receipt)) => {
                let stage = Stage::Applied {
                    receipt,
                    reply_kind,
                    index,
                    persist: outbox.last_persist(),
                };
                self.enter(id, stage, now + SECOND_COPY_TIMEOUT);
            }
            Some(Err(error)) => reply(id, Err(error), outbox),
            None => reply(id, Err(RequestError::OutcomeUnknown { ticket }), outbox),
        }
    }

    fn stage(&self, id: RequestId) -> Option<&Stage> {
        self.requests.get(&id).map(|request| &request.stage)
    }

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
        cluster.log.cancel(id.0);

        let result = match request.stage {
            Stage::Barrier { next, .. } => {
                return self.handle_barrier_failed(id, next, cluster, outbox, now.mono);
            }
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
                // Another survivor may have an acknowledged entry that this node lacks.
                let survivors = cluster.members.reachable_full_nodes().collect();
                cluster.log.collect_logs(survivors, now);
                self.enter(id, Stage::CollectingLogs(recovery), now + COMMIT_TIMEOUT);
                None
            }
        }
    }

    /// Makes this node the sole voter of a new epoch.
    fn force_recovery(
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
            audit.record_access("", cluster, now);
        }
        self.enter(id, Stage::Electing(recovery), now.mono + COMMIT_TIMEOUT);
    }
}

impl OpenRequest {
    fn next_check(&self) -> MonoTime {
        match self.stage {
            Stage::Barrier {
                check_quorum_at: Some(at),
                ..
            } => at.min(self.deadline),
            _ => self.deadline,
        }
    }

    /// Ends the [`NO_QUORUM_WAIT`] of a barrier, which then fails as soon as a majority is down.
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

/// Sends a reply. It does not wait for this node's disk: a decision is on the voters' disks.
pub fn reply(id: RequestId, reply: Reply, outbox: &mut Outbox) {
    outbox.push_now(Effect::Reply { id, reply });
}

/// Returns the receipt of a request that changes no record.
pub fn empty_receipt(cluster: &ClusterState, warnings: Vec<Warning>) -> WriteReceipt {
    WriteReceipt {
        id: cluster.id.to_string(),
        index: Default::default(),
        revision: None,
        warnings,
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

//! The open requests of this node's clients, from their arrival to their reply.
//!
//! A request that changes the cluster passes three stages:
//!
//! 1. A barrier checks that there is a leader with a quorum, and waits until this node has applied
//!    all committed entries. If it fails, the request was never sent, so the refusal is certain. If
//!    the client permits it, the request is queued instead.
//! 2. The command log forwards the request to the leader as a command, and repeats it until a
//!    leader has decided it. Without a decision in time, the outcome is unknown.
//! 3. This node has applied the decision. If the cluster has a single voter, the reply also waits
//!    briefly for a second node's disk.
//!
//! The `since` of a request's [ticket](crate::state::ticket) is set once an attempt may have been
//! sent. It is the log index after which the decision can appear.
//!
//! [`stage_end`] handles the stages that end by a timeout or by a change of state. [`recovery`] has
//! the stages of a forced recovery.
//!
//! Invariant: once a command may have been sent, the reply is the leader's or "outcome unknown".

mod recovery;
mod stage_end;

pub use recovery::Recovery;

use crate::machinery::command::Command;
use crate::machinery::command::definition::ReplyKind;
use crate::machinery::queue;
use crate::machinery::queue::RequestQueue;
use crate::state::cluster::ClusterState;
use crate::state::entries;
use crate::state::io::{
    BarrierKind, Effect, Fingerprint, PersistId, Reply, RequestError, RequestId, Ticket, Warning,
    WarningCode, WriteReceipt,
};
use crate::state::outbox::Outbox;
use peer_command_log::Outcome;
use peer_model::ids::CommandId;
use peer_model::limits::{COMMIT_TIMEOUT, DISK_TIMEOUT, READ_BARRIER_TIMEOUT};
use peer_model::time::MonoTime;
use std::collections::BTreeMap;
use std::time::Duration;

/// How long a barrier waits while a majority of the voters is known to be down. An agent that has
/// just started needs this time to reach them.
const NO_QUORUM_WAIT: Duration = Duration::from_millis(1_500);
/// For how long a barrier that has passed also serves the commands that follow it.
const BARRIER_VALIDITY: Duration = Duration::from_secs(1);
/// How long the reply to a committed change waits for a second copy.
const SECOND_COPY_TIMEOUT: Duration = Duration::from_secs(2);

/// The requests that have no reply yet. The command log reports barriers and decisions under the
/// request's id.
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
    /// The entry `index` is applied, and `persist` is this node's disk write of it. Waits for a
    /// second copy, if the cluster has a single voter.
    Applied {
        receipt: WriteReceipt,
        reply_kind: ReplyKind,
        index: u64,
        persist: PersistId,
    },
    /// Waits for this node's disk. The request does not go through the command log.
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
        // The cluster refuses the connections of a removed node, so the decision may never arrive
        // here.
        let reply_kind = if command.request.removes_node(cluster.me()) {
            ReplyKind::OwnMembership
        } else {
            reply_kind
        };

        let bytes = command.encode();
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
            // A read does not wait for an election.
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

    /// Puts a request into `stage`, which ends at `deadline` at the latest.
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
        // If this node has already applied the command, the log returns the stored reply. Otherwise
        // the decision can only be in an entry after the last applied one.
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

        // With any outcome but `Decided`, the command may have been decided, but the log no longer
        // keeps that reply.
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

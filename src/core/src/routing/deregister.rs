//! Deregistration of a task from all route tables before it is stopped.
//!
//! Before a container receives SIGTERM, every live node must confirm that it has the record that
//! stops the task and that its data plane has applied the resulting routes.
//!
//! Requests and confirmations name a position in a log, which covers all earlier records of that
//! log. One message per node therefore serves any number of tasks. The tasks that stop at about the
//! same time form a *round*, and wait for their confirmations together.

use super::Routes;
use crate::cluster::{ClusterState, Members};
use crate::outbox::Outbox;
use peer_executor::Worker;
use peer_membership::Member;
use peer_model::ids::{NodeId, TaskId};
use peer_model::limits;
use peer_model::node::Liveness;
use peer_model::record::{Key, LogId, Record};
use peer_model::time::{MonoTime, Now};
use peer_model::wire::message::Message;
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

const RESEND_INTERVAL: Duration = Duration::from_millis(250);
/// The minimum time between two rounds of requests. Tasks that stop meanwhile share the next round.
const BATCH_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for a node whose agent stopped gracefully. Its kernel keeps routing with the
/// old rules, and a restarting agent may return in time to apply the change.
const RESTART_WINDOW: Duration = Duration::from_secs(10);
/// The maximum number of pending confirmation requests from other nodes. Dropping a request is
/// safe, because the sender repeats it.
pub const MAX_PENDING_CONFIRMATIONS: usize = 10_000;

/// A log and the number of one of its records.
type Position = (LogId, u32);

/// Deregistrations of local tasks, and confirmation requests from other nodes.
#[derive(Default)]
pub struct Deregistrations {
    /// The unconfirmed rounds, oldest first. Only the last one can be unsent.
    rounds: Vec<Round>,
    send_not_before: MonoTime,
    resend_at: MonoTime,
    /// The requests of other nodes whose record has not arrived.
    awaiting_record: BTreeSet<(Position, NodeId)>,
    fetch_not_before: MonoTime,
    /// The other requests, by the route table version that they wait for.
    awaiting_routes: BTreeSet<(u64, NodeId, Position)>,
}

#[derive(Default)]
struct Round {
    tasks: BTreeSet<TaskId>,
    /// The missing confirmations.
    awaited: Batch,
    /// The route table version that the local data plane must reach.
    route_version: u64,
    is_sent: bool,
}

/// The highest record number for each node and log.
#[derive(Default)]
struct Batch(BTreeMap<(NodeId, LogId), u32>);

impl Batch {
    fn add(&mut self, node: NodeId, (log, number): Position) {
        let highest = self.0.entry((node, log)).or_default();
        *highest = number.max(*highest);
    }

    fn send(
        &self,
        message: impl Fn(NodeId, u64) -> Message,
        members: &Members,
        outbox: &mut Outbox,
    ) {
        for ((node, log), number) in &self.0 {
            members.send(*node, &message(log.author, log.seq(*number)), outbox);
        }
    }
}

impl Round {
    /// Forgets the tasks that have ended, because the worker stops a task after a timeout. Waits for
    /// the latest records of the others, because a node may have dropped the log of an older version.
    fn refresh(&mut self, store: &Store, worker: &Worker) {
        self.tasks.retain(|task| {
            worker
                .status(*task)
                .is_some_and(|status| !status.has_ended())
        });
        let nodes: BTreeSet<NodeId> = std::mem::take(&mut self.awaited.0)
            .into_keys()
            .map(|(node, _)| node)
            .collect();
        for record in self
            .tasks
            .iter()
            .filter_map(|task| store.record(&Key::Task(*task)))
        {
            nodes
                .iter()
                .for_each(|node| self.awaited.add(*node, record.position()));
        }
    }
}

impl Deregistrations {
    /// Returns when requests must next be sent.
    pub fn deadline(&self) -> Option<MonoTime> {
        Some(if self.rounds.last()?.is_sent {
            self.resend_at
        } else {
            self.resend_at.min(self.send_not_before)
        })
    }

    /// Returns the number of pending confirmation requests from other nodes.
    pub fn pending_confirmations(&self) -> usize {
        self.awaiting_record.len() + self.awaiting_routes.len()
    }

    /// Returns the number of pending confirmation requests from `node`.
    pub fn requests_of(&self, node: NodeId) -> usize {
        let awaiting_record = self
            .awaiting_record
            .iter()
            .filter(|(_, requester)| *requester == node);
        awaiting_record.count()
            + self
                .awaiting_routes
                .iter()
                .filter(|(_, requester, _)| *requester == node)
                .count()
    }

    /// Stops waiting for a node that is down or removed, and drops its requests.
    pub fn node_gone(&mut self, node: NodeId) {
        self.rounds
            .iter_mut()
            .for_each(|round| round.awaited.0.retain(|(other, _), _| *other != node));
        self.awaiting_record
            .retain(|(_, requester)| *requester != node);
        self.awaiting_routes
            .retain(|(_, requester, _)| *requester != node);
    }

    /// Starts deregistering a task that the worker is about to stop. Other nodes must confirm
    /// `record`, which is the task's current record. `route_version` is a published table that no
    /// longer contains the task.
    pub fn start(
        &mut self,
        task: TaskId,
        record: &Record,
        route_version: u64,
        members: &Members,
        now: Now,
    ) {
        let may_route = |member: &Member| match member.liveness {
            Liveness::Alive | Liveness::Suspect => true,
            Liveness::Away => now.mono.since(member.since) < RESTART_WINDOW,
            Liveness::Down => false,
        };
        if self.rounds.is_empty() {
            self.resend_at = now.mono + RESEND_INTERVAL;
        }
        self.send_not_before = self.send_not_before.max(now.mono);
        self.rounds
            .iter_mut()
            .for_each(|round| _ = round.tasks.remove(&task));
        let mut round = self
            .rounds
            .pop_if(|round| !round.is_sent)
            .unwrap_or_default();
        round.tasks.insert(task);
        round.route_version = route_version;
        members
            .others()
            .filter(may_route)
            .for_each(|member| round.awaited.add(member.node, record.position()));
        self.rounds.push(round);
    }

    /// Sends the confirmation requests that are due.
    pub fn send_requests(
        &mut self,
        store: &Store,
        members: &Members,
        worker: &Worker,
        outbox: &mut Outbox,
        now: Now,
    ) {
        if self.deadline().is_none_or(|at| at > now.mono) {
            return;
        }
        self.send_not_before = now.mono + BATCH_INTERVAL;
        let is_resend = self.resend_at <= now.mono;
        if is_resend {
            self.resend_at = now.mono + RESEND_INTERVAL;
        }
        let mut batch = Batch::default();
        for round in self
            .rounds
            .iter_mut()
            .filter(|round| is_resend || !round.is_sent)
        {
            round.refresh(store, worker);
            round.is_sent = true;
            round
                .awaited
                .0
                .iter()
                .for_each(|((node, log), number)| batch.add(*node, (*log, *number)));
        }
        self.rounds.retain(|round| !round.tasks.is_empty());
        batch.send(
            |author, seq| Message::RoutesAppliedRequest { author, seq },
            members,
            outbox,
        );
    }

    /// Handles [`Message::RoutesApplied`].
    pub fn handle_confirmation(&mut self, from: NodeId, (log, number): Position) {
        for Round { awaited, .. } in &mut self.rounds {
            if awaited
                .0
                .get(&(from, log))
                .is_some_and(|needed| *needed <= number)
            {
                awaited.0.remove(&(from, log));
            }
        }
    }

    /// Notifies the worker of tasks that no node routes to any more. Returns true if there were
    /// any.
    pub fn finish_confirmed(
        &mut self,
        routes: &Routes,
        cluster: &ClusterState,
        worker: &mut Worker,
        now: Now,
    ) -> bool {
        let count = self.rounds.len();
        let is_confirmed = |round: &mut Round| {
            round.awaited.0.is_empty() && round.route_version <= routes.applied()
        };
        for task in self
            .rounds
            .extract_if(.., is_confirmed)
            .flat_map(|round| round.tasks)
        {
            let grace = if routes.is_last_backend(task, cluster) {
                limits::LAST_REPLICA_DRAIN_GRACE
            } else {
                limits::DRAIN_GRACE
            };
            worker.handle_deregistered(task, grace, now);
        }
        self.rounds.len() < count
    }

    /// Handles [`Message::RoutesAppliedRequest`]. If the request is repeated and the record is still
    /// missing, its push was lost, so this node fetches it from the requester, or from a full node if
    /// the requester is a worker.
    pub fn handle_request(
        &mut self,
        requester: NodeId,
        position: Position,
        store: &mut Store,
        members: &Members,
        now: MonoTime,
    ) {
        let is_repeated = self.pending_confirmations() < MAX_PENDING_CONFIRMATIONS
            && !self.awaiting_record.insert((position, requester));
        if is_repeated && self.fetch_not_before <= now && !store.is_receiving_delta(now) {
            self.fetch_not_before = now + RESEND_INTERVAL;
            let is_worker = members.detector.is_worker(requester);
            let sources = if is_worker {
                members.detector.full_neighbors()
            } else {
                vec![requester]
            };
            sources
                .into_iter()
                .take(2)
                .for_each(|node| store.start_anti_entropy(node));
        }
    }

    /// Confirms the requests whose routes the data plane has applied. Returns true if it confirmed
    /// any.
    pub fn confirm_applied(
        &mut self,
        routes: &Routes,
        store: &Store,
        members: &Members,
        outbox: &mut Outbox,
    ) -> bool {
        let mut next = self.awaiting_record.first().copied();
        while let Some(request @ ((log, number), requester)) = next {
            let mut checked_up_to = request;
            if store.has_writes(log.author, log.seq(number)) {
                self.awaiting_record.remove(&request);
                self.awaiting_routes
                    .insert((routes.version(), requester, (log, number)));
            } else {
                // The later records of this log are missing too.
                checked_up_to = ((log, u32::MAX), NodeId::from_u128(u128::MAX));
            }
            next = self
                .awaiting_record
                .range((Bound::Excluded(checked_up_to), Bound::Unbounded))
                .next()
                .copied();
        }
        let mut batch = Batch::default();
        while let Some(&(_, requester, position)) = self
            .awaiting_routes
            .first()
            .filter(|first| first.0 <= routes.applied())
        {
            self.awaiting_routes.pop_first();
            batch.add(requester, position);
        }
        batch.send(
            |author, seq| Message::RoutesApplied { author, seq },
            members,
            outbox,
        );
        !batch.0.is_empty()
    }
}

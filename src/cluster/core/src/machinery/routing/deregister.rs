//! Deregistration of a task from all route tables before it is stopped.
//!
//! Before a container receives SIGTERM, every node that may still route to it must confirm two
//! things: it has the record that stops the task, and its data plane has applied the resulting
//! routes. Each node has both roles. This module *requests* confirmations for the node's own
//! tasks, and [`confirmations`] responds to the requests of other nodes.
//!
//! Once no data plane routes to a task, that task drains.
//!
//! Requests and confirmations name a position in one generation's log. A position covers all
//! earlier records, so one message per node serves any number of tasks. The tasks that stop at
//! about the same time form a *round*, and wait for their confirmations together.
//!
//! # Invariants
//!
//! - A task is reported as deregistered only when every awaited node has confirmed, or is down or
//!   removed, and this node's own data plane has applied the change. If the task stops because its
//!   machine shuts down, the change does not remove it from the routes, but makes it the last
//!   choice. Without another replica, it receives traffic until it has exited.
//! - Any message may be lost. Requests are repeated until they are confirmed, or until the executor
//!   has stopped the task after its own timeout.

mod confirmations;

use super::Routes;
use crate::state::cluster::{ClusterState, Members};
use crate::state::outbox::Outbox;
use confirmations::{AwaitingRecord, AwaitingRoutes};
use peer_executor::Executor;
use peer_membership::Member;
use peer_model::ids::{NodeId, TaskId};
use peer_model::limits;
use peer_model::nodes::Liveness;
use peer_model::record::{Key, LogId, Record};
use peer_model::time::{MonoTime, Now};
use peer_model::wire::message::Message;
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The interval at which unconfirmed requests are repeated.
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
    /// This node's unconfirmed rounds, oldest first. Only the last one can be unsent.
    rounds: Vec<Round>,
    /// The earliest time at which an unsent round is sent.
    send_not_before: MonoTime,
    /// When the requests of all rounds are repeated.
    resend_at: MonoTime,

    /// The requests of other nodes whose record has not arrived.
    awaiting_record: BTreeSet<AwaitingRecord>,
    /// The earliest time at which a missing record is fetched again.
    fetch_not_before: MonoTime,
    /// The requests of other nodes whose record has arrived, but whose routes are not applied yet.
    awaiting_routes: BTreeSet<AwaitingRoutes>,
}

/// Local tasks that wait for their confirmations together.
#[derive(Default)]
struct Round {
    tasks: BTreeSet<TaskId>,
    /// The missing confirmations.
    awaited: Positions,
    /// The route table version that the local data plane must reach.
    route_version: u64,
    is_sent: bool,
}

/// Positions to request from other nodes, or to confirm to them.
#[derive(Default)]
struct Positions {
    /// The highest record number for each node and log. It covers all lower numbers.
    highest: BTreeMap<(NodeId, LogId), u32>,
}

impl Positions {
    fn is_empty(&self) -> bool {
        self.highest.is_empty()
    }

    fn add(&mut self, node: NodeId, (log, number): Position) {
        let highest = self.highest.entry((node, log)).or_default();
        *highest = number.max(*highest);
    }

    fn add_all(&mut self, other: &Self) {
        for (&(node, log), &number) in &other.highest {
            self.add(node, (log, number));
        }
    }

    /// Removes the node's entry for a log, if the given position covers that entry.
    fn remove_covered(&mut self, node: NodeId, (log, number): Position) {
        let needed = self.highest.get(&(node, log));
        if needed.is_some_and(|needed| *needed <= number) {
            self.highest.remove(&(node, log));
        }
    }

    fn remove_node(&mut self, node: NodeId) {
        self.highest.retain(|(other, _), _| *other != node);
    }

    fn nodes(&self) -> BTreeSet<NodeId> {
        self.highest.keys().map(|(node, _)| *node).collect()
    }

    /// Sends one message for each entry. `message` builds it from the log's author and the record's
    /// sequence number.
    fn send(
        &self,
        message: impl Fn(NodeId, u64) -> Message,
        members: &Members,
        outbox: &mut Outbox,
    ) {
        for ((node, log), number) in &self.highest {
            members.send(*node, &message(log.author, log.seq(*number)), outbox);
        }
    }
}

impl Round {
    /// Brings the tasks and the awaited positions up to date before the round is sent.
    fn refresh(&mut self, store: &Store, executor: &Executor) {
        // After a timeout, the executor stops a task without the confirmations.
        let is_running = |task: &TaskId| {
            executor
                .status(*task)
                .is_some_and(|status| !status.has_ended())
        };
        self.tasks.retain(is_running);

        // Wait for the latest record of each task. A node may have dropped the log of an older
        // version, and could then never confirm it.
        let nodes = self.awaited.nodes();
        self.awaited = Positions::default();
        for task in &self.tasks {
            for record in withdrawing_records(*task, store) {
                for node in &nodes {
                    self.awaited.add(*node, record.position());
                }
            }
        }
    }

    /// Returns true if no node routes to the round's tasks any more, including this node.
    fn is_confirmed(&self, routes: &Routes) -> bool {
        self.awaited.is_empty() && self.route_version <= routes.applied()
    }
}

impl Deregistrations {
    /// Returns when requests must next be sent.
    pub fn deadline(&self) -> Option<MonoTime> {
        let latest = self.rounds.last()?;
        if latest.is_sent {
            Some(self.resend_at)
        } else {
            Some(self.resend_at.min(self.send_not_before))
        }
    }

    /// Stops waiting for a node that is down or removed, and drops its requests.
    pub fn node_gone(&mut self, node: NodeId) {
        for round in &mut self.rounds {
            round.awaited.remove_node(node);
        }

        self.awaiting_record
            .retain(|request| request.requester != node);
        self.awaiting_routes
            .retain(|request| request.requester != node);
    }

    /// Starts deregistering a task that the executor is about to stop. Other nodes must confirm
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
        if self.rounds.is_empty() {
            self.resend_at = now.mono + RESEND_INTERVAL;
        }
        self.send_not_before = self.send_not_before.max(now.mono);

        // The confirmations of an earlier deregistration of this task do not count.
        for round in &mut self.rounds {
            round.tasks.remove(&task);
        }

        // The task joins the unsent round, or starts a new one.
        let mut round = self
            .rounds
            .pop_if(|round| !round.is_sent)
            .unwrap_or_default();
        round.tasks.insert(task);
        round.route_version = route_version;
        for member in members.others() {
            if may_still_route(&member, now.mono) {
                round.awaited.add(member.node, record.position());
            }
        }
        self.rounds.push(round);
    }

    /// Sends the confirmation requests that are due.
    pub fn send_requests(
        &mut self,
        store: &Store,
        members: &Members,
        executor: &Executor,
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

        let mut requests = Positions::default();
        for round in &mut self.rounds {
            if is_resend || !round.is_sent {
                round.refresh(store, executor);
                round.is_sent = true;
                requests.add_all(&round.awaited);
            }
        }
        // `refresh` has dropped the tasks that have already ended.
        self.rounds.retain(|round| !round.tasks.is_empty());

        requests.send(
            |author, seq| Message::RoutesAppliedRequest { author, seq },
            members,
            outbox,
        );
    }

    /// Handles [`Message::RoutesApplied`].
    pub fn handle_confirmation(&mut self, from: NodeId, position: Position) {
        for round in &mut self.rounds {
            round.awaited.remove_covered(from, position);
        }
    }

    /// Notifies the executor of tasks that no node routes to any more. Returns true if there were
    /// any.
    pub fn finish_confirmed(
        &mut self,
        routes: &Routes,
        cluster: &ClusterState,
        executor: &mut Executor,
        now: Now,
    ) -> bool {
        let confirmed: Vec<Round> = self
            .rounds
            .extract_if(.., |round| round.is_confirmed(routes))
            .collect();

        for &task in confirmed.iter().flat_map(|round| &round.tasks) {
            // While the last backend drains, new clients wait for its replacement.
            let grace = if routes.is_last_backend(task, cluster) {
                limits::LAST_REPLICA_DRAIN_GRACE
            } else {
                limits::DRAIN_GRACE
            };
            executor.handle_deregistered(task, grace, now);
        }

        !confirmed.is_empty()
    }
}

/// Returns the records that take a stopping task out of the routes: its own, and the description
/// of a node that shuts down.
fn withdrawing_records(task: TaskId, store: &Store) -> Vec<&Record> {
    let mut keys = vec![Key::Task(task)];
    if let Some(node) = store.task(task).and_then(|task| task.node)
        && store
            .description(node)
            .is_some_and(|description| description.is_shutting_down)
    {
        keys.push(Key::NodeDescription(node));
    }

    let mut records: Vec<&Record> = Vec::new();
    for key in &keys {
        if let Some(record) = store.record(key) {
            records.push(record);
        }
    }
    records
}

/// Returns true if a member may still send connections to a task, and must therefore confirm.
/// `Away` means that its agent has stopped gracefully.
fn may_still_route(member: &Member, now: MonoTime) -> bool {
    match member.liveness {
        Liveness::Alive | Liveness::Suspect => true,
        Liveness::Away => now.since(member.since) < RESTART_WINDOW,
        Liveness::Down => false,
    }
}

//! Deregistration of a task from all route tables before it is stopped.
//!
//! Before a container receives SIGTERM, every live node must confirm that it has the record that
//! stops the task and that its data plane has applied the resulting routes.
//!
//! Requests and confirmations name a position in a log, which covers all earlier records of that
//! log. One message per node therefore serves any number of tasks.

use super::Routes;
use crate::cluster::Members;
use crate::outbox::Outbox;
use peer_membership::Member;
use peer_model::ids::{NodeId, TaskId};
use peer_model::limits;
use peer_model::node::Liveness;
use peer_model::record::{Key, LogId, Record};
use peer_model::time::{MonoTime, Now};
use peer_model::wire::message::Message;
use peer_store::Store;
use peer_worker::Worker;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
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
    local: BTreeMap<TaskId, Deregistration>,
    /// The confirmations that the entries of `local` wait for.
    awaited: BTreeSet<(NodeId, Position, TaskId)>,
    /// The entries of `local` that wait only for the local data plane, by route table version.
    confirmed: BTreeSet<(u64, TaskId)>,
    /// The tasks for which no request has been sent yet.
    unsent: Vec<TaskId>,
    send_not_before: MonoTime,
    resend_at: MonoTime,
    /// The requests of other nodes. Each is also in `awaiting_record` or in `awaiting_routes`.
    remote_requests: BTreeSet<ConfirmationRequest>,
    awaiting_record: BTreeSet<ConfirmationRequest>,
    /// The requests whose record has arrived, each with the route table version to wait for.
    awaiting_routes: VecDeque<(u64, ConfirmationRequest)>,
}

struct Deregistration {
    /// The record that other nodes must confirm.
    position: Position,
    waiting_for: BTreeSet<NodeId>,
    /// The route table version that the local data plane must reach.
    route_version: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ConfirmationRequest {
    log: LogId,
    number: u32,
    requester: NodeId,
}

/// The highest record number to send to each node for each log.
#[derive(Default)]
struct Batch(BTreeMap<(NodeId, LogId), u32>);

impl Batch {
    fn add(&mut self, node: NodeId, (log, number): Position) {
        let highest = self.0.entry((node, log)).or_default();
        *highest = number.max(*highest);
    }

    fn send(&self, message: impl Fn(NodeId, u64) -> Message, members: &Members, outbox: &mut Outbox) {
        for ((node, log), number) in &self.0 {
            members.send(*node, &message(log.author, log.seq(*number)), outbox);
        }
    }
}

fn position_of(record: &Record) -> Position {
    LogId::from_seq(record.stamp.author, record.seq)
}

impl Deregistrations {
    /// Returns when requests must next be sent.
    pub fn deadline(&self) -> Option<MonoTime> {
        let first_send = (!self.unsent.is_empty()).then_some(self.send_not_before);
        first_send.into_iter().chain((!self.local.is_empty()).then_some(self.resend_at)).min()
    }

    /// Returns the number of pending confirmation requests from other nodes.
    pub fn pending_confirmations(&self) -> usize {
        self.remote_requests.len()
    }

    /// Stops waiting for a node that is down or removed, and drops its requests.
    pub fn node_gone(&mut self, node: NodeId) {
        for task in self.local.keys().copied().collect::<Vec<_>>() {
            self.stop_waiting(task, node);
        }
        self.remote_requests.retain(|request| request.requester != node);
        self.awaiting_record.retain(|request| request.requester != node);
        self.awaiting_routes.retain(|(_, request)| request.requester != node);
    }

    /// Starts deregistering a task that the worker is about to stop. Other nodes must confirm
    /// `record`, which is the task's current record. `route_version` is a published table that no
    /// longer contains the task.
    pub fn start(&mut self, task: TaskId, record: &Record, route_version: u64, members: &Members, now: Now) {
        let may_route = |member: &Member| match member.liveness {
            Liveness::Alive | Liveness::Suspect => true,
            Liveness::Away => now.mono.since(member.since) < RESTART_WINDOW,
            Liveness::Down => false,
        };
        let waiting_for = members.others().filter(may_route).map(|member| member.node).collect();
        self.remove(task);
        if self.local.is_empty() {
            self.resend_at = now.mono + RESEND_INTERVAL;
        }
        self.insert(task, Deregistration { position: position_of(record), waiting_for, route_version });
        self.unsent.push(task);
        self.send_not_before = self.send_not_before.max(now.mono);
    }

    fn insert(&mut self, task: TaskId, entry: Deregistration) {
        self.awaited.extend(entry.waiting_for.iter().map(|node| (*node, entry.position, task)));
        self.confirmed.extend(entry.waiting_for.is_empty().then_some((entry.route_version, task)));
        self.local.insert(task, entry);
    }

    fn remove(&mut self, task: TaskId) -> Option<Deregistration> {
        let entry = self.local.remove(&task)?;
        for node in &entry.waiting_for {
            self.awaited.remove(&(*node, entry.position, task));
        }
        self.confirmed.remove(&(entry.route_version, task));
        Some(entry)
    }

    fn stop_waiting(&mut self, task: TaskId, node: NodeId) {
        let Some(entry) = self.local.get_mut(&task) else { return };
        entry.waiting_for.remove(&node);
        self.awaited.remove(&(node, entry.position, task));
        self.confirmed.extend(entry.waiting_for.is_empty().then_some((entry.route_version, task)));
    }

    /// Sends the confirmation requests that are due, and forgets the tasks that have ended.
    pub fn send_requests(&mut self, store: &Store, members: &Members, worker: &Worker, outbox: &mut Outbox, now: Now) {
        if self.deadline().is_none_or(|at| at > now.mono) {
            return;
        }
        self.send_not_before = now.mono + BATCH_INTERVAL;
        let mut tasks = std::mem::take(&mut self.unsent);
        if self.resend_at <= now.mono {
            self.resend_at = now.mono + RESEND_INTERVAL;
            tasks = self.local.keys().copied().collect();
        }
        let mut batch = Batch::default();
        for task in tasks {
            // The worker stops a task after a timeout. A task that has ended needs no more
            // confirmations.
            let is_stopping = worker.status(task).is_some_and(|status| !status.has_ended());
            let Some(mut entry) = self.remove(task).filter(|_| is_stopping) else { continue };
            // Use the record's latest version. A node that has that version may have dropped the
            // log of the older version.
            entry.position = store.record(&Key::Task(task)).map_or(entry.position, position_of);
            entry.waiting_for.iter().for_each(|node| batch.add(*node, entry.position));
            self.insert(task, entry);
        }
        batch.send(|author, seq| Message::RoutesAppliedRequest { author, seq }, members, outbox);
    }

    /// Handles [`Message::RoutesApplied`].
    pub fn handle_confirmation(&mut self, from: NodeId, author: NodeId, seq: u64) {
        let (log, number) = LogId::from_seq(author, seq);
        let covered = (from, (log, 0), TaskId::from_u128(0))..=(from, (log, number), TaskId::from_u128(u128::MAX));
        for task in self.awaited.range(covered).map(|(_, _, task)| *task).collect::<Vec<_>>() {
            self.stop_waiting(task, from);
        }
    }

    /// Notifies the worker of tasks that no node routes to any more. Returns true if there were
    /// any.
    pub fn finish_confirmed(&mut self, routes: &Routes, store: &Store, worker: &mut Worker, now: Now) -> bool {
        let mut progressed = false;
        while let Some(&(_, task)) = self.confirmed.first().filter(|(version, _)| *version <= routes.applied()) {
            self.remove(task);
            let grace = if routes.is_last_backend(task, store) {
                limits::LAST_REPLICA_DRAIN_GRACE
            } else {
                limits::DRAIN_GRACE
            };
            worker.handle_deregistered(task, grace, now);
            progressed = true;
        }
        progressed
    }

    /// Handles [`Message::RoutesAppliedRequest`].
    pub fn handle_request(
        &mut self,
        requester: NodeId,
        author: NodeId,
        seq: u64,
        store: &mut Store,
        members: &Members,
    ) {
        let (log, number) = LogId::from_seq(author, seq);
        let request = ConfirmationRequest { log, number, requester };
        if self.remote_requests.len() < MAX_PENDING_CONFIRMATIONS && self.remote_requests.insert(request) {
            self.awaiting_record.insert(request);
            // In a large cluster, pushes can miss some nodes. Fetch the record from the requester
            // instead of waiting for random anti-entropy.
            if !store.has_writes(author, seq) && members.is_large_cluster() {
                store.start_anti_entropy(requester);
            }
        }
    }

    /// Confirms the requests whose routes the data plane has applied. Returns true if it confirmed
    /// any.
    pub fn confirm_applied(&mut self, routes: &Routes, store: &Store, members: &Members, outbox: &mut Outbox) -> bool {
        let mut next = self.awaiting_record.first().copied();
        while let Some(mut request) = next {
            if store.has_writes(request.log.author, request.log.seq(request.number)) {
                self.awaiting_record.remove(&request);
                self.awaiting_routes.push_back((routes.version(), request));
            } else {
                // The later records of this log are missing too.
                (request.number, request.requester) = (u32::MAX, NodeId::from_u128(u128::MAX));
            }
            next = self.awaiting_record.range((Bound::Excluded(request), Bound::Unbounded)).next().copied();
        }
        let mut batch = Batch::default();
        while let Some((_, request)) = self.awaiting_routes.pop_front_if(|(version, _)| *version <= routes.applied()) {
            self.remote_requests.remove(&request);
            batch.add(request.requester, (request.log, request.number));
        }
        limits::shrink_if_empty(&mut self.awaiting_routes);
        batch.send(|author, seq| Message::RoutesApplied { author, seq }, members, outbox);
        !batch.0.is_empty()
    }
}

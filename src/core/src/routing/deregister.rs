//! Deregistration of a task from all route tables before it is stopped.
//!
//! Before a container receives SIGTERM, every live node must confirm that it has the record that
//! stops the task and that its data plane has applied the resulting routes.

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
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const RESEND_AFTER: Duration = Duration::from_millis(250);
/// How long to wait for a node whose agent stopped gracefully. Its kernel keeps routing with the
/// old rules, and a restarting agent may return in time to apply the change.
const RESTART_WINDOW: Duration = Duration::from_secs(10);
/// The maximum number of pending confirmation requests from other nodes. Dropping a request is
/// safe, because the sender repeats it.
pub const MAX_PENDING_CONFIRMATIONS: usize = 10_000;

/// Deregistrations of local tasks, and confirmation requests from other nodes.
#[derive(Default)]
pub struct Deregistrations {
    local: BTreeMap<TaskId, Deregistration>,
    /// Each request is confirmed once this node has the record and has applied the resulting
    /// routes.
    remote_requests: Vec<ConfirmationRequest>,
}

struct Deregistration {
    author: NodeId,
    seq: u64,
    waiting_for: BTreeSet<NodeId>,
    /// The route table version that the local data plane must reach.
    route_version: u64,
    resend_at: MonoTime,
}

struct ConfirmationRequest {
    requester: NodeId,
    author: NodeId,
    seq: u64,
    /// The route table version to wait for. Set once the record has arrived.
    route_version: Option<u64>,
}

impl Deregistrations {
    /// Returns when requests must next be sent.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.local.values().map(|entry| entry.resend_at).min()
    }

    /// Returns the number of pending confirmation requests from other nodes.
    pub fn pending_confirmations(&self) -> usize {
        self.remote_requests.len()
    }

    /// Stops waiting for a node that is down or removed, and drops its requests.
    pub fn node_gone(&mut self, node: NodeId) {
        for deregistration in self.local.values_mut() {
            deregistration.waiting_for.remove(&node);
        }
        self.remote_requests.retain(|request| request.requester != node);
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
        let (author, seq) = (record.stamp.author, record.seq);
        // The request is sent with the next event, batched with other tasks that stop at the same
        // time.
        self.local.insert(task, Deregistration { author, seq, waiting_for, route_version, resend_at: now.mono });
    }

    /// Sends the confirmation requests that are due, and forgets the tasks that have ended.
    pub fn send_requests(&mut self, store: &Store, members: &Members, worker: &Worker, outbox: &mut Outbox, now: Now) {
        if self.local.is_empty() {
            return;
        }
        // Send one request per node and log. Confirming a later record of a log also confirms all
        // earlier ones.
        let mut requests: BTreeMap<(NodeId, LogId), u32> = BTreeMap::new();
        for (task, deregistration) in self.local.iter_mut().filter(|(_, entry)| entry.resend_at <= now.mono) {
            deregistration.resend_at = now.mono + RESEND_AFTER;
            // Use the record's latest version. A node that has that version may have dropped the
            // log of the older version.
            if let Some(record) = store.record(&Key::Task(*task)) {
                (deregistration.author, deregistration.seq) = (record.stamp.author, record.seq);
            }
            let (log, number) = LogId::from_seq(deregistration.author, deregistration.seq);
            for node in &deregistration.waiting_for {
                let highest = requests.entry((*node, log)).or_default();
                *highest = number.max(*highest);
            }
        }
        for ((node, log), number) in requests {
            members.send(node, &Message::RoutesAppliedRequest { author: log.author, seq: log.seq(number) }, outbox);
        }
        // The worker stops a task after a timeout. A task that has ended needs no more
        // confirmations.
        self.local.retain(|task, _| worker.status(*task).is_some_and(|s| !s.has_ended()));
    }

    /// Handles [`Message::RoutesApplied`].
    pub fn handle_confirmation(&mut self, from: NodeId, author: NodeId, seq: u64) {
        let (log, number) = LogId::from_seq(author, seq);
        for deregistration in self.local.values_mut() {
            let (awaited_log, awaited_number) = LogId::from_seq(deregistration.author, deregistration.seq);
            if awaited_log == log && awaited_number <= number {
                deregistration.waiting_for.remove(&from);
            }
        }
    }

    /// Notifies the worker of tasks that no node routes to any more. Returns true if there were
    /// any.
    pub fn finish_confirmed(&mut self, routes: &Routes, store: &Store, worker: &mut Worker, now: Now) -> bool {
        if self.local.is_empty() {
            return false;
        }
        let applied = routes.applied();
        let local = &mut self.local;
        let done: Vec<TaskId> = local
            .iter()
            .filter(|(_, entry)| entry.waiting_for.is_empty() && entry.route_version <= applied)
            .map(|(task, _)| *task)
            .collect();
        for task in &done {
            local.remove(task);
        }
        for task in &done {
            let grace = if routes.is_last_backend(*task, store) {
                limits::LAST_REPLICA_DRAIN_GRACE
            } else {
                limits::DRAIN_GRACE
            };
            worker.handle_deregistered(*task, grace, now);
        }
        !done.is_empty()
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
        let known = self.remote_requests.iter().any(|r| (r.requester, r.author, r.seq) == (requester, author, seq));
        if !known && self.remote_requests.len() < MAX_PENDING_CONFIRMATIONS {
            self.remote_requests.push(ConfirmationRequest { requester, author, seq, route_version: None });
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
        let mut confirmations = Vec::new();
        self.remote_requests.retain_mut(|request| {
            if request.route_version.is_none() && store.has_writes(request.author, request.seq) {
                request.route_version = Some(routes.version());
            }
            let is_applied = request.route_version.is_some_and(|version| version <= routes.applied());
            if is_applied {
                confirmations.push((request.requester, request.author, request.seq));
            }
            !is_applied
        });
        for (requester, author, seq) in &confirmations {
            members.send(*requester, &Message::RoutesApplied { author: *author, seq: *seq }, outbox);
        }
        !confirmations.is_empty()
    }
}

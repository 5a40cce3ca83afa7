//! Deregistration of a task from all route tables before it is stopped.
//!
//! Before a container receives SIGTERM, every live node must confirm that it has the record that
//! stops the task and that its data plane has applied the resulting routes.

use super::*;
use peer_membership::Member;
use peer_model::record::LogId;

const RESEND_AFTER: Duration = Duration::from_millis(250);
/// How long to wait for a node whose agent stopped gracefully. Its kernel keeps routing with the
/// old rules, and a restarting agent may return in time to apply the change.
const RESTART_WINDOW: Duration = Duration::from_secs(10);
/// The maximum number of unanswered confirmation requests from other nodes. Dropping one is safe,
/// because the sender repeats it.
pub(super) const MAX_PENDING_CONFIRMATIONS: usize = 10_000;

/// Deregistrations of local tasks, and confirmation requests from other nodes.
#[derive(Default)]
pub(super) struct Deregistrations {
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
    pub(super) fn deadline(&self) -> Option<MonoTime> {
        self.local.values().map(|w| w.resend_at).min()
    }

    pub(super) fn pending_confirmations(&self) -> usize {
        self.remote_requests.len()
    }

    /// Stops waiting for a node that is down or removed, and drops its requests.
    pub(super) fn node_gone(&mut self, node: NodeId) {
        for deregistration in self.local.values_mut() {
            deregistration.waiting_for.remove(&node);
        }
        self.remote_requests.retain(|request| request.requester != node);
    }
}

impl Core {
    /// Starts deregistering a task that the worker is about to stop.
    pub(super) fn deregister(&mut self, task: TaskId, now: Now) {
        // Other nodes must confirm the task's current record. Without a record there is nothing to
        // confirm, so draining starts immediately.
        let Some((author, seq)) = self.store.record(&Key::Task(task)).map(|r| (r.stamp.author, r.seq)) else {
            self.worker.handle_deregistered(task, limits::DRAIN_GRACE, now);
            return;
        };
        let may_route = |member: &Member| match member.liveness {
            Liveness::Alive | Liveness::Suspect => true,
            Liveness::Away => now.mono.since(member.since) < RESTART_WINDOW,
            Liveness::Down => false,
        };
        let routing_members = self.membership.members().filter(|m| may_route(m) && !self.removed.contains(&m.node));
        let waiting_for = routing_members.map(|m| m.node).collect();
        // Publish the table without the task now, so that `routes.version` covers the change.
        self.publish_routes();
        let deregistration =
            Deregistration { author, seq, waiting_for, route_version: self.routes.version, resend_at: now.mono };
        // The request is sent with the next event, batched with other tasks that stop at the same
        // time.
        self.deregistrations.local.insert(task, deregistration);
    }

    pub(super) fn send_deregistration_requests(&mut self, now: Now) {
        if self.deregistrations.local.is_empty() {
            return;
        }
        // Send one request per node and log. Confirming a later record of a log also confirms all
        // earlier ones.
        let mut requests: BTreeMap<(NodeId, LogId), u32> = BTreeMap::new();
        for (task, deregistration) in self.deregistrations.local.iter_mut().filter(|(_, w)| w.resend_at <= now.mono) {
            deregistration.resend_at = now.mono + RESEND_AFTER;
            // Use the record's latest version. A node that has it may have dropped the log of the
            // older version.
            if let Some(record) = self.store.record(&Key::Task(*task)) {
                (deregistration.author, deregistration.seq) = (record.stamp.author, record.seq);
            }
            let (log, number) = LogId::from_seq(deregistration.author, deregistration.seq);
            for node in &deregistration.waiting_for {
                let highest = requests.entry((*node, log)).or_default();
                *highest = number.max(*highest);
            }
        }
        for ((node, log), number) in requests {
            self.send(node, &Message::RoutesAppliedRequest { author: log.author, seq: log.seq(number) });
        }
        let worker = &self.worker;
        // The worker stops a task after a timeout. A task that has ended needs no more
        // confirmations.
        self.deregistrations.local.retain(|task, _| worker.status(*task).is_some_and(|s| !s.has_ended()));
    }

    pub(super) fn handle_route_confirmation(&mut self, from: NodeId, author: NodeId, seq: u64) {
        let (log, number) = LogId::from_seq(author, seq);
        for deregistration in self.deregistrations.local.values_mut() {
            let (awaited_log, awaited_number) = LogId::from_seq(deregistration.author, deregistration.seq);
            if awaited_log == log && awaited_number <= number {
                deregistration.waiting_for.remove(&from);
            }
        }
    }

    /// Notifies the worker of tasks that no node routes to any more. Returns true if there were
    /// any.
    pub(super) fn check_deregistrations(&mut self, now: Now) -> bool {
        if self.deregistrations.local.is_empty() {
            return false;
        }
        let applied = self.routes.applied;
        let local = &mut self.deregistrations.local;
        let done: Vec<TaskId> = local
            .iter()
            .filter(|(_, w)| w.waiting_for.is_empty() && w.route_version <= applied)
            .map(|(task, _)| *task)
            .collect();
        for task in &done {
            local.remove(task);
        }
        for task in &done {
            let grace =
                if self.is_last_backend(*task) { limits::LAST_REPLICA_DRAIN_GRACE } else { limits::DRAIN_GRACE };
            self.worker.handle_deregistered(*task, grace, now);
        }
        !done.is_empty()
    }

    pub(super) fn handle_confirmation_request(&mut self, requester: NodeId, author: NodeId, seq: u64) {
        let known = self
            .deregistrations
            .remote_requests
            .iter()
            .any(|a| a.requester == requester && a.author == author && a.seq == seq);
        if !known && self.deregistrations.remote_requests.len() < MAX_PENDING_CONFIRMATIONS {
            self.deregistrations.remote_requests.push(ConfirmationRequest {
                requester,
                author,
                seq,
                route_version: None,
            });
            // In a large cluster, pushes can miss some nodes. Fetch the record from the requester
            // instead of waiting for random anti-entropy.
            if !self.store.has_writes(author, seq) && self.membership.live_count() > limits::MAX_DIRECT_PUSH_NODES {
                self.store.start_anti_entropy(requester);
            }
        }
    }

    /// Confirms the requests whose routes the data plane has applied. Returns true if it confirmed
    /// any.
    pub(super) fn confirm_applied_routes(&mut self) -> bool {
        let mut confirmations = Vec::new();
        let (store, routes) = (&self.store, &self.routes);
        self.deregistrations.remote_requests.retain_mut(|request| {
            if request.route_version.is_none() && store.has_writes(request.author, request.seq) {
                request.route_version = Some(routes.version);
            }
            let is_applied = request.route_version.is_some_and(|version| version <= routes.applied);
            if is_applied {
                confirmations.push((request.requester, request.author, request.seq));
            }
            !is_applied
        });
        for (requester, author, seq) in &confirmations {
            self.send(*requester, &Message::RoutesApplied { author: *author, seq: *seq });
        }
        !confirmations.is_empty()
    }
}

//! Deregistration of a task from all route tables before it is stopped.
//!
//! Before a container receives SIGTERM, every live node must confirm that it has the record that
//! stops the task and that its data plane has applied the resulting routes.

use super::*;
use peer_membership::Member;
use peer_model::record::Log;

const RESEND_AFTER: Duration = Duration::from_millis(250);
/// How long to wait for a node whose agent stopped gracefully. Its kernel keeps routing with the
/// old rules, and a restarting agent may return in time to apply the change.
const RESTARTS_WITHIN: Duration = Duration::from_secs(10);
/// The maximum number of unanswered confirmation requests from other nodes. Dropping one is safe,
/// because the sender repeats it.
pub(super) const MAX_WAITING_QUESTIONS: usize = 10_000;

/// Deregistrations of local tasks, and confirmation requests from other nodes.
#[derive(Default)]
pub(super) struct Withdrawals {
    ours: BTreeMap<TaskId, Withdrawal>,
    /// Each request is confirmed once this node has the record and has applied the resulting
    /// routes.
    asked: Vec<Asked>,
}

struct Withdrawal {
    author: NodeId,
    seq: u64,
    waiting_for: BTreeSet<NodeId>,
    /// The route table version that the local data plane must reach.
    routes: u64,
    resend_at: Mono,
}

struct Asked {
    by: NodeId,
    author: NodeId,
    seq: u64,
    /// The route table version to wait for. Set once the record has arrived.
    routes: Option<u64>,
}

impl Withdrawals {
    pub(super) fn deadline(&self) -> Option<Mono> {
        self.ours.values().map(|w| w.resend_at).min()
    }

    pub(super) fn questions(&self) -> usize {
        self.asked.len()
    }

    /// Stops waiting for a node that is down or removed, and drops its requests.
    pub(super) fn node_gone(&mut self, node: NodeId) {
        for withdrawal in self.ours.values_mut() {
            withdrawal.waiting_for.remove(&node);
        }
        self.asked.retain(|asked| asked.by != node);
    }
}

impl Core {
    /// Starts deregistering a task that the worker is about to stop.
    pub(super) fn withdraw(&mut self, task: TaskId, now: Now) {
        // Other nodes must confirm the task's current record. Without a record there is nothing to
        // confirm, so draining starts immediately.
        let Some((author, seq)) = self.store.record(&Key::Task(task)).map(|r| (r.stamp.author, r.seq)) else {
            self.worker.handle_withdrawn(task, limits::DRAIN_GRACE, now);
            return;
        };
        let leads = |member: &Member| match member.liveness {
            Liveness::Alive | Liveness::Suspect => true,
            Liveness::Away => now.mono.since(member.since) < RESTARTS_WITHIN,
            Liveness::Down => false,
        };
        let asked = self.membership.members().filter(|m| leads(m) && !self.removed.contains(&m.node));
        let waiting_for = asked.map(|m| m.node).collect();
        // Publish the table without the task now, so that `routes.version` covers the change.
        self.publish_routes();
        let withdrawal = Withdrawal { author, seq, waiting_for, routes: self.routes.version, resend_at: now.mono };
        // The request is sent with the next event, batched with other tasks that stop at the same
        // time.
        self.withdrawals.ours.insert(task, withdrawal);
    }

    pub(super) fn resend_withdrawals(&mut self, now: Now) {
        if self.withdrawals.ours.is_empty() {
            return;
        }
        // Send one request per node and log. Confirming a later record of a log also confirms all
        // earlier ones.
        let mut questions: BTreeMap<(NodeId, Log), u32> = BTreeMap::new();
        for (task, withdrawal) in self.withdrawals.ours.iter_mut().filter(|(_, w)| w.resend_at <= now.mono) {
            withdrawal.resend_at = now.mono + RESEND_AFTER;
            // Use the record's latest version. A node that has it may have dropped the log of the
            // older version.
            if let Some(record) = self.store.record(&Key::Task(*task)) {
                (withdrawal.author, withdrawal.seq) = (record.stamp.author, record.seq);
            }
            let (log, number) = Log::of(withdrawal.author, withdrawal.seq);
            for node in &withdrawal.waiting_for {
                let highest = questions.entry((*node, log)).or_default();
                *highest = number.max(*highest);
            }
        }
        for ((node, log), number) in questions {
            self.send(node, &Message::SeenAsk { author: log.author, seq: log.seq(number) });
        }
        let worker = &self.worker;
        // The worker stops a task after a timeout. A task that has ended needs no more
        // confirmations.
        self.withdrawals.ours.retain(|task, _| worker.status(*task).is_some_and(|s| !s.is_over()));
    }

    pub(super) fn handle_seen(&mut self, from: NodeId, author: NodeId, seq: u64) {
        let (log, number) = Log::of(author, seq);
        for withdrawal in self.withdrawals.ours.values_mut() {
            let (asked, least) = Log::of(withdrawal.author, withdrawal.seq);
            if asked == log && least <= number {
                withdrawal.waiting_for.remove(&from);
            }
        }
    }

    /// Notifies the worker of tasks that no node routes to any more. Returns true if there were
    /// any.
    pub(super) fn check_withdrawals(&mut self, now: Now) -> bool {
        if self.withdrawals.ours.is_empty() {
            return false;
        }
        let applied = self.routes.applied;
        let ours = &mut self.withdrawals.ours;
        let done: Vec<TaskId> = ours
            .iter()
            .filter(|(_, w)| w.waiting_for.is_empty() && w.routes <= applied)
            .map(|(task, _)| *task)
            .collect();
        for task in &done {
            ours.remove(task);
        }
        for task in &done {
            let grace = if self.is_last(*task) { limits::LAST_DRAIN_GRACE } else { limits::DRAIN_GRACE };
            self.worker.handle_withdrawn(*task, grace, now);
        }
        !done.is_empty()
    }

    pub(super) fn handle_seen_ask(&mut self, by: NodeId, author: NodeId, seq: u64) {
        let known = self.withdrawals.asked.iter().any(|a| a.by == by && a.author == author && a.seq == seq);
        if !known && self.withdrawals.asked.len() < MAX_WAITING_QUESTIONS {
            self.withdrawals.asked.push(Asked { by, author, seq, routes: None });
            // In a large cluster, pushes can miss some nodes. Fetch the record from the requester
            // instead of waiting for random anti-entropy.
            if !self.store.holds(author, seq) && self.membership.live_count() > limits::PUSH_TO_ALL_NODES {
                self.store.compare(by);
            }
        }
    }

    /// Confirms the requests whose routes the data plane has applied. Returns true if it confirmed
    /// any.
    pub(super) fn answer_seen(&mut self) -> bool {
        let mut answers = Vec::new();
        let (store, routes) = (&self.store, &self.routes);
        self.withdrawals.asked.retain_mut(|asked| {
            if asked.routes.is_none() && store.holds(asked.author, asked.seq) {
                asked.routes = Some(routes.version);
            }
            let seen = asked.routes.is_some_and(|version| version <= routes.applied);
            if seen {
                answers.push((asked.by, asked.author, asked.seq));
            }
            !seen
        });
        for (by, author, seq) in &answers {
            self.send(*by, &Message::Seen { author: *author, seq: *seq });
        }
        !answers.is_empty()
    }
}

//! Requests for run permits, which keep a task of a service with `--stop-after-disconnect` from
//! running beside its replacement.
//!
//! Every node requests permits for its own tasks from the leader. The executor stops a task whose
//! permit expires. `leader::permits` is the side that grants them.
//!
//! Each request lists all local tasks that need a permit, and reports whether each may be running.
//! The leader relies on that report to let a replacement start.
//!
//! The leader accepts only requests that repeat its [leadership id](crate::wiring::leader), because
//! those cannot have been sent before its term.
//!
//! # Invariants
//!
//! - A permit's time runs from when its request was sent, so a delayed response cannot extend it.
//! - Once a request has reported that a task is not running, no response to an earlier request
//!   grants that task a permit.
//! - Request numbers only increase, even across restarts.

use crate::state::cluster::ClusterState;
use crate::state::disk;
use crate::state::outbox::Outbox;
use peer_executor::Executor;
use peer_model::ids::{NodeId, TaskId};
use peer_model::record::Term;
use peer_model::time::{MonoTime, Now};
use peer_model::wire::message::{Message, PermitRequest};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// How long a node waits before it repeats a request that was not fully granted. Must exceed the
/// response time, because each request reports the permits held *now* and so invalidates responses
/// to earlier requests.
const RETRY_INTERVAL: Duration = Duration::from_millis(2_500);
/// The number of requests sent within the shortest `stop-after-disconnect` time of the local tasks.
const REQUESTS_PER_TIMEOUT: u32 = 4;
/// The number of recent requests that are tracked. A response to an older request would be too late
/// anyway.
const MAX_TRACKED_REQUESTS: usize = 32;

/// The state of this node's permit requests.
#[derive(Debug, Default)]
pub struct PermitClient {
    /// The number of the latest request. It increases across restarts too.
    number: u64,
    /// The leader that receives the requests.
    leader: Option<(NodeId, Term)>,
    /// That leader's leadership id, or 0 until the leader has reported it.
    leadership_id: u64,
    /// The contents of the latest request.
    last_request: Vec<PermitRequest>,
    /// The recent requests, oldest first.
    sent: VecDeque<SentRequest>,
    /// For each task, the number of the latest request that reported no permit for it. A response
    /// to an earlier request grants the task nothing.
    oldest_valid_numbers: BTreeMap<TaskId, u64>,
    /// True if the leader has responded to the latest request.
    has_response: bool,
    next_request_at: Option<MonoTime>,
}

/// A request whose response may still arrive.
#[derive(Debug)]
struct SentRequest {
    number: u64,
    sent_at: MonoTime,
}

impl PermitClient {
    /// Returns when the next request is due.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.next_request_at
    }

    /// Returns the leader and a request to send to it, if a request is due or the request's
    /// contents have changed.
    pub fn poll_request(
        &mut self,
        cluster: &ClusterState,
        executor: &mut Executor,
        now: Now,
    ) -> Option<(NodeId, Message)> {
        // This is the shortest timeout among the local tasks. `None` means that none needs a
        // permit.
        let Some(disconnect_timeout) = executor.disconnect_timeout() else {
            self.next_request_at = None;
            return None;
        };

        // While no leader is known, the requests go to the previous one.
        if let Some(leader) = cluster.leader(now.mono)
            && Some(leader) != self.leader
        {
            self.switch_to(leader, now.mono);
        }
        let Some((leader, _)) = self.leader else {
            self.next_request_at = None;
            return None;
        };

        let is_due = self.next_request_at.is_some_and(|at| at <= now.mono);
        if !is_due && !executor.permit_requests_may_have_changed() {
            return None;
        }
        let requests = executor.permit_requests(now.mono);
        if !is_due && is_same_report(&requests, &self.last_request) {
            return None;
        }

        self.record_request(&requests, cluster.members.detector.generation(), now.mono);
        let retry_interval = RETRY_INTERVAL.min(disconnect_timeout / REQUESTS_PER_TIMEOUT);
        self.next_request_at = Some(now.mono + retry_interval);

        let message = Message::RequestPermits {
            number: self.number,
            leadership_id: self.leadership_id,
            requests,
        };
        Some((leader, message))
    }

    /// Makes a request to a new leader due. Responses from the previous leader stay valid.
    fn switch_to(&mut self, leader: (NodeId, Term), now: MonoTime) {
        self.leader = Some(leader);
        self.leadership_id = 0;
        self.last_request.clear();
        self.has_response = false;
        self.next_request_at = Some(now);
    }

    /// Gives a new request its number, and keeps what is needed to evaluate its response.
    fn record_request(&mut self, requests: &[PermitRequest], generation: u64, now: MonoTime) {
        // The upper half is the generation, which counts the agent's starts, so the number exceeds
        // those from before a restart.
        let number = (self.number + 1).max(generation << 32);
        self.number = number;

        // A task that this request reports as not running accepts no response to an earlier
        // request.
        let previous = std::mem::take(&mut self.oldest_valid_numbers);
        for request in requests {
            let oldest_valid = match previous.get(&request.task) {
                Some(oldest) if request.may_be_running => *oldest,
                _ => number,
            };
            self.oldest_valid_numbers.insert(request.task, oldest_valid);
        }

        self.sent.push_back(SentRequest {
            number,
            sent_at: now,
        });
        if self.sent.len() > MAX_TRACKED_REQUESTS {
            self.sent.pop_front();
        }

        self.last_request = requests.to_vec();
        self.has_response = false;
    }

    /// Passes the permits of a leader's response to the executor, and persists them.
    pub fn handle_grant(
        &mut self,
        from: NodeId,
        grant: PermitGrant,
        executor: &mut Executor,
        outbox: &mut Outbox,
        now: Now,
    ) {
        let PermitGrant {
            number,
            leadership_id,
            tasks,
        } = grant;

        // The leader has reported its leadership id. Repeat the request with that id.
        let is_from_leader = self.leader.is_some_and(|(leader, _)| leader == from);
        if is_from_leader && self.leadership_id != leadership_id {
            self.leadership_id = leadership_id;
            self.next_request_at = Some(now.mono);
            return;
        }

        let Some(request) = self.sent.iter().find(|request| request.number == number) else {
            return;
        };
        let sent_at = request.sent_at;

        let mut granted = tasks;
        granted.retain(|task| {
            self.oldest_valid_numbers
                .get(task)
                .is_some_and(|oldest_valid| number >= *oldest_valid)
        });
        for task in &granted {
            executor.handle_permit(*task, sent_at, now);
        }

        // The leader can respond to one request several times. Only the first response sets the
        // timer.
        if number == self.number && !self.has_response {
            self.has_response = true;
            self.next_request_at = self.next_request_after(sent_at, &granted, executor);
        }

        // After a restart of the agent, the tasks keep running until their permits expire.
        if !granted.is_empty() {
            let expiries: BTreeMap<TaskId, u64> = executor
                .permit_expiries()
                .into_iter()
                .map(|(task, at)| (task, at.0))
                .collect();
            outbox.persist(vec![disk::put(disk::PERMITS, &expiries)]);
        }
    }

    /// Returns when the next request is due, after the first response to the latest one. Returns
    /// `None` if there is no permit to renew or to wait for.
    fn next_request_after(
        &self,
        sent_at: MonoTime,
        granted: &[TaskId],
        executor: &Executor,
    ) -> Option<MonoTime> {
        let disconnect_timeout = executor.disconnect_timeout()?;

        // A node that has reported an empty list sends nothing more until the list or the leader
        // changes.
        if self.last_request.is_empty() {
            return None;
        }

        // A task still waits for its permit, so the retry stays scheduled.
        let is_waiting =
            |request: &PermitRequest| !request.may_be_running && !granted.contains(&request.task);
        if self.last_request.iter().any(is_waiting) {
            return self.next_request_at;
        }

        Some(sent_at + disconnect_timeout / REQUESTS_PER_TIMEOUT)
    }
}

/// Returns true if two requests list the same tasks, and report the same ones as possibly running.
fn is_same_report(a: &[PermitRequest], b: &[PermitRequest]) -> bool {
    let summary = |request: &PermitRequest| (request.task, request.may_be_running);
    a.iter().map(summary).eq(b.iter().map(summary))
}

/// The contents of [`Message::GrantPermits`].
pub struct PermitGrant {
    /// The number of the request that this responds to.
    pub number: u64,
    /// The id of the sender's period of leadership.
    pub leadership_id: u64,
    /// The tasks that may run.
    pub tasks: Vec<TaskId>,
}

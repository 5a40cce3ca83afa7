//! Requests for run permits, which fence at-most-once tasks.
//!
//! Every node requests permits for its own tasks from the leader. The worker stops a task whose
//! permit expires. See [`crate::leader`] for the side that grants them.

use crate::cluster::ClusterState;
use crate::disk;
use crate::outbox::Outbox;
use peer_executor::Worker;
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
    /// The numbers and send times of recent requests.
    sent: VecDeque<(u64, MonoTime)>,
    /// For each task, the number of the latest request that reported no permit for it. A response
    /// to an earlier request grants the task nothing.
    floors: BTreeMap<TaskId, u64>,
    /// True if the leader has responded to the latest request.
    has_response: bool,
    next_request_at: Option<MonoTime>,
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
        worker: &mut Worker,
        now: Now,
    ) -> Option<(NodeId, Message)> {
        let Some(disconnect_timeout) = worker.disconnect_timeout() else {
            self.next_request_at = None;
            return None;
        };
        let leader = cluster.leader(now.mono).or(self.leader);
        if leader != self.leader {
            *self = Self {
                leader,
                number: self.number,
                floors: std::mem::take(&mut self.floors),
                sent: std::mem::take(&mut self.sent),
                next_request_at: Some(now.mono),
                ..Self::default()
            };
        }
        let Some((leader, _)) = leader else {
            self.next_request_at = None;
            return None;
        };
        let due = self.next_request_at.is_some_and(|at| at <= now.mono);
        if !due && !worker.permit_requests_may_have_changed() {
            return None;
        }
        let requests = worker.permit_requests(now.mono);
        let summary = |requests: &[PermitRequest]| {
            requests
                .iter()
                .map(|request| (request.task, request.may_be_running))
                .collect::<Vec<_>>()
        };
        if !due && summary(&requests) == summary(&self.last_request) {
            return None;
        }
        self.number = (self.number + 1).max(cluster.members.detector.generation() << 32);
        let number = self.number;
        let old_floors = std::mem::take(&mut self.floors);
        let floor = |request: &PermitRequest| {
            let old_floor = old_floors
                .get(&request.task)
                .filter(|_| request.may_be_running);
            (request.task, old_floor.copied().unwrap_or(number))
        };
        self.floors = requests.iter().map(floor).collect();
        self.sent.push_back((number, now.mono));
        if self.sent.len() > MAX_TRACKED_REQUESTS {
            self.sent.pop_front();
        }
        self.last_request.clone_from(&requests);
        self.has_response = false;
        self.next_request_at =
            Some(now.mono + RETRY_INTERVAL.min(disconnect_timeout / REQUESTS_PER_TIMEOUT));
        Some((
            leader,
            Message::RequestPermits {
                number,
                leadership_id: self.leadership_id,
                requests,
            },
        ))
    }

    /// Passes the permits of a leader's response to the worker, and persists them.
    pub fn handle_grant(
        &mut self,
        from: NodeId,
        grant: PermitGrant,
        worker: &mut Worker,
        outbox: &mut Outbox,
        now: Now,
    ) {
        let PermitGrant {
            number,
            leadership_id,
            tasks,
        } = grant;
        let is_from_leader = self.leader.is_some_and(|(leader, _)| leader == from);
        if is_from_leader && self.leadership_id != leadership_id {
            // The leader has reported its leadership id. Repeat the request with that id.
            self.leadership_id = leadership_id;
            self.next_request_at = Some(now.mono);
            return;
        }
        let Some(sent_at) = self
            .sent
            .iter()
            .find(|(sent_number, _)| *sent_number == number)
            .map(|(_, at)| *at)
        else {
            return;
        };
        let granted: Vec<TaskId> = tasks
            .iter()
            .copied()
            .filter(|t| self.floors.get(t).is_some_and(|floor| number >= *floor))
            .collect();
        for task in &granted {
            worker.handle_permit(*task, sent_at, now);
        }
        if number == self.number && !self.has_response {
            self.has_response = true;
            let all_granted = self
                .last_request
                .iter()
                .all(|request| request.may_be_running || granted.contains(&request.task));
            // A node that has reported an empty list sends nothing more until the list or the
            // leader changes.
            self.next_request_at = match worker.disconnect_timeout() {
                Some(disconnect_timeout) if all_granted && !self.last_request.is_empty() => {
                    Some(sent_at + disconnect_timeout / REQUESTS_PER_TIMEOUT)
                }
                Some(_) if !all_granted => self.next_request_at,
                _ => None,
            };
        }
        if !granted.is_empty() {
            let permits: BTreeMap<TaskId, u64> = worker
                .permit_expiries()
                .into_iter()
                .map(|(t, at)| (t, at.0))
                .collect();
            outbox.persist(vec![disk::put(disk::PERMITS, &permits)]);
        }
    }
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

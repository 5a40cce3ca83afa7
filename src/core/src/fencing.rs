//! Exchange of run permits, which fence at-most-once tasks.
//!
//! Every node requests permits for its own tasks from the leader. The leader grants a permit only
//! when no other task of the slot can still be running. The `fencing` modules of `peer-worker` and
//! `peer-orchestrator` keep the state of each side.

use super::leader::LeaderState;
use super::*;
use peer_model::task::{DesiredState, Task};
use peer_model::wire::message::PermitRequest;
use std::collections::VecDeque;

/// How long a node waits before it repeats a request that was not fully granted. Must exceed the
/// response time, because each request reports the permits held *now* and so invalidates responses
/// to earlier requests.
const RETRY_INTERVAL: Duration = Duration::from_millis(2_500);
/// The number of requests sent within the shortest `stop-after-disconnect` time of the local tasks.
const REQUESTS_PER_TIMEOUT: u32 = 4;
/// The number of recent requests that are tracked. A response to an older one would be too late
/// anyway.
const MAX_TRACKED_REQUESTS: usize = 32;
/// The expected time for a task's record to reach a majority of the voters, which must happen
/// before a permit is granted.
const REPLICATION_DELAY: Duration = Duration::from_millis(10);

/// The state of this node's permit requests.
#[derive(Debug, Default)]
pub(super) struct PermitClient {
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
    /// For each task, the latest request that reported no permit for it. A response to an earlier
    /// request grants the task nothing.
    floors: BTreeMap<TaskId, u64>,
    answered: bool,
    next_request_at: Option<MonoTime>,
}

impl PermitClient {
    pub(super) fn deadline(&self) -> Option<MonoTime> {
        self.next_request_at
    }
}

/// The leader's state for responding to permit requests.
#[derive(Debug)]
pub(super) struct PermitIssuer {
    /// A random id for this period of leadership. A request that carries it cannot have been sent
    /// before the period began.
    pub(super) leadership_id: u64,
    /// True if the open requests must be evaluated again because an input may have changed.
    pub(super) due: bool,
    /// When to evaluate deferred requests again.
    pub(super) recheck_at: Option<MonoTime>,
}

impl PermitIssuer {
    pub(super) fn new(leadership_id: u64) -> Self {
        Self { leadership_id, due: false, recheck_at: None }
    }
}

/// The leader's decision on a permit request for one task.
enum PermitDecision {
    Grant,
    /// Not yet. Evaluate again at the given time, or at the next change if there is none.
    Defer(Option<MonoTime>),
    Deny,
}

impl Core {
    /// Sends a permit request to the leader if one is due or its contents have changed. Returns
    /// true if it sent one.
    pub(super) fn request_permits(&mut self, now: Now) -> bool {
        let Some(disconnect_timeout) = self.worker.disconnect_timeout() else {
            self.permit_client.next_request_at = None;
            return false;
        };
        let leader = self.leader().or(self.permit_client.leader);
        if leader != self.permit_client.leader {
            let retained = PermitClient {
                number: self.permit_client.number,
                floors: std::mem::take(&mut self.permit_client.floors),
                ..PermitClient::default()
            };
            self.permit_client = PermitClient {
                leader,
                sent: std::mem::take(&mut self.permit_client.sent),
                next_request_at: Some(now.mono),
                ..retained
            };
        }
        let Some((leader, _)) = leader else {
            self.permit_client.next_request_at = None;
            return false;
        };
        let due = self.permit_client.next_request_at.is_some_and(|at| at <= now.mono);
        if !due && !self.worker.permit_requests_may_have_changed() {
            return false;
        }
        let requests = self.worker.permit_requests(now.mono);
        let summary =
            |requests: &[PermitRequest]| requests.iter().map(|w| (w.task, w.may_be_running)).collect::<Vec<_>>();
        if !due && summary(&requests) == summary(&self.permit_client.last_request) {
            return false;
        }
        let client = &mut self.permit_client;
        client.number = (client.number + 1).max(self.membership.generation() << 32);
        let number = client.number;
        let old_floors = std::mem::take(&mut client.floors);
        let floor = |w: &PermitRequest| {
            (w.task, if w.may_be_running { old_floors.get(&w.task).copied().unwrap_or(number) } else { number })
        };
        client.floors = requests.iter().map(floor).collect();
        client.sent.push_back((number, now.mono));
        if client.sent.len() > MAX_TRACKED_REQUESTS {
            client.sent.pop_front();
        }
        client.last_request.clone_from(&requests);
        client.answered = false;
        client.next_request_at = Some(now.mono + RETRY_INTERVAL.min(disconnect_timeout / REQUESTS_PER_TIMEOUT));
        let leadership_id = client.leadership_id;
        if leader == self.me {
            self.handle_permit_request(leader, number, leadership_id, requests, now);
        } else {
            self.send(leader, &Message::RequestPermits { number, leadership_id, requests });
        }
        true
    }

    pub(super) fn handle_permit(&mut self, from: NodeId, number: u64, leadership_id: u64, tasks: &[TaskId], now: Now) {
        let client = &mut self.permit_client;
        let is_from_leader = client.leader.is_some_and(|(leader, _)| leader == from);
        if is_from_leader && client.leadership_id != leadership_id {
            // The leader has reported its leadership id. Repeat the request with that id.
            client.leadership_id = leadership_id;
            client.next_request_at = Some(now.mono);
            return;
        }
        let Some(sent_at) = client.sent.iter().find(|(sent_number, _)| *sent_number == number).map(|(_, at)| *at)
        else {
            return;
        };
        let granted: Vec<TaskId> =
            tasks.iter().copied().filter(|t| client.floors.get(t).is_some_and(|floor| number >= *floor)).collect();
        for task in &granted {
            self.worker.handle_permit(*task, sent_at, now);
        }
        let client = &mut self.permit_client;
        if number == client.number && !client.answered {
            client.answered = true;
            let all_granted =
                client.last_request.iter().all(|request| request.may_be_running || granted.contains(&request.task));
            // A node that has reported an empty list sends nothing more until the list or the
            // leader changes.
            client.next_request_at = match self.worker.disconnect_timeout() {
                Some(disconnect_timeout) if all_granted && !client.last_request.is_empty() => {
                    Some(sent_at + disconnect_timeout / REQUESTS_PER_TIMEOUT)
                }
                Some(_) if !all_granted => client.next_request_at,
                _ => None,
            };
        }
        if !granted.is_empty() {
            let permits: BTreeMap<TaskId, u64> =
                self.worker.permit_expiries().into_iter().map(|(t, at)| (t, at.0)).collect();
            self.outbox.persist(vec![(DISK_PERMITS.to_vec(), Some(codec::encode(&permits)))]);
        }
    }

    pub(super) fn handle_permit_request(
        &mut self,
        from: NodeId,
        number: u64,
        leadership_id: u64,
        requests: Vec<PermitRequest>,
        now: Now,
    ) {
        let held_term = self.lease.held_term(now.mono);
        // Requests are recorded while the leader is still catching up, and answered afterwards.
        let Some(leader_state) = self.leader_state.as_mut().filter(|l| held_term == Some(l.term())) else { return };
        if leadership_id != leader_state.permit_issuer.leadership_id {
            let leadership_id = leader_state.permit_issuer.leadership_id;
            return self.send_permits(from, number, leadership_id, Vec::new(), now);
        }
        let Some(changed) = leader_state.soft_state.permits.record_requests(from, number, requests, now.mono) else {
            return;
        };
        leader_state.permit_issuer.due = true;
        let services: Vec<_> = changed.iter().filter_map(|task| self.store.task(*task)).map(|t| t.service).collect();
        if !services.is_empty() {
            self.schedule_plan(services);
        }
    }

    fn send_permits(&mut self, to: NodeId, number: u64, leadership_id: u64, tasks: Vec<TaskId>, now: Now) {
        if to == self.me {
            self.handle_permit(to, number, leadership_id, &tasks, now);
        } else {
            self.send(to, &Message::GrantPermits { number, leadership_id, tasks });
        }
    }

    /// Responds to new permit requests, and to open ones that can now be granted. Returns true if
    /// any response was sent.
    pub(super) fn answer_permit_requests(&mut self, leader_state: &mut LeaderState, now: Now) -> bool {
        if !leader_state.permit_issuer.due && leader_state.permit_issuer.recheck_at.is_none_or(|at| at > now.mono) {
            return false;
        }
        (leader_state.permit_issuer.due, leader_state.permit_issuer.recheck_at) = (false, None);
        let mut responses = Vec::new();
        for (node, number, requests) in leader_state.soft_state.permits.pending_requests() {
            let mut granted = Vec::new();
            for request in requests {
                match self.decide_permit(leader_state, node, &request, now) {
                    PermitDecision::Grant => granted.push(request.task),
                    PermitDecision::Defer(at) => {
                        leader_state.permit_issuer.recheck_at =
                            earlier_deadline(leader_state.permit_issuer.recheck_at, at)
                    }
                    PermitDecision::Deny => leader_state.soft_state.permits.deny(node, request.task),
                }
            }
            if leader_state.soft_state.permits.mark_responded(node) || !granted.is_empty() {
                responses.push((node, number, granted));
            }
        }
        let responded = !responses.is_empty();
        for (node, number, granted) in responses {
            self.send_permits(node, number, leader_state.permit_issuer.leadership_id, granted, now);
        }
        responded
    }

    fn decide_permit(
        &self,
        leader_state: &mut LeaderState,
        node: NodeId,
        request: &PermitRequest,
        now: Now,
    ) -> PermitDecision {
        let permits = &mut leader_state.soft_state.permits;
        let Some(task) = self.store.task(request.task).filter(|t| t.node == Some(node)) else {
            return PermitDecision::Deny;
        };
        match task.desired {
            DesiredState::Running => {}
            // Its desired state may change to running at any moment.
            DesiredState::Ready => return PermitDecision::Defer(None),
            DesiredState::Shutdown | DesiredState::Remove => return PermitDecision::Deny,
        }
        if permits.is_renewal(request) {
            permits.grant(node, task.id, []);
            return PermitDecision::Grant;
        }
        let Some(own_spec) = self.specs.get(&task.revision) else { return PermitDecision::Defer(None) };
        let others: Vec<&Task> = self
            .store
            .tasks()
            .filter(|t| t.service == task.service && t.slot == task.slot && t.id != task.id)
            .collect();
        // If another task's spec is no longer available, assume that it equals this task's spec.
        let spec = |other: &Task| self.specs.get(&other.revision).unwrap_or(own_spec).clone();
        let maybe_running: Vec<(TaskId, MonoTime)> =
            others.iter().filter_map(|t| Some((t.id, permits.may_run_until(t, &spec(t), now.mono)?))).collect();
        // An unexpired permit proves that no other task of the slot has received one, unless this
        // leader granted it.
        let is_exclusive = request.permit_valid && !maybe_running.iter().any(|(other, _)| permits.is_granted(*other));
        if !is_exclusive {
            if let Some(until) = maybe_running.iter().map(|(_, until)| *until).max() {
                return PermitDecision::Defer(Some(until));
            }
            if others.iter().any(|t| self.may_run_unfenced(t, &spec(t))) {
                return PermitDecision::Defer(Some(now.mono + RETRY_INTERVAL));
            }
            if !self.is_task_on_majority(task.id) {
                return PermitDecision::Defer(Some(now.mono + REPLICATION_DELAY));
            }
        }
        permits.grant(node, task.id, others.iter().map(|t| t.id));
        PermitDecision::Grant
    }

    /// Returns true if the task may be running without a permit, because it was created before the
    /// service required one. No timeout stops such a task, so the leader waits until it has ended
    /// or its node is down.
    fn may_run_unfenced(&self, task: &Task, spec: &ServiceSpec) -> bool {
        let down = |node: NodeId| {
            let member = self.membership.member(node);
            node != self.me && (self.removed.contains(&node) || member.is_none_or(|m| m.liveness == Liveness::Down))
        };
        spec.task.container.stop_after_disconnect.is_none()
            && task.desired != DesiredState::Ready
            && task.node.is_some_and(|node| !down(node))
            && !self.store.status_of(task).is_some_and(|s| s.has_ended())
    }

    /// Returns true if a majority of the voters has stored the task's record, so every later leader
    /// will see it.
    fn is_task_on_majority(&self, task: TaskId) -> bool {
        let Some(record) = self.store.record(&Key::Task(task)) else { return false };
        let voter_set = self.lease.voter_set();
        let has_record = |voter: &&NodeId| self.store.peer_has_writes(**voter, record.stamp.author, record.seq);
        voter_set.is_majority(voter_set.voters.iter().filter(has_record))
    }

    /// Restores the permits that an earlier generation persisted.
    pub(super) fn restore_permits(&mut self, permits: BTreeMap<TaskId, u64>, now: Now) {
        for (task, until) in permits {
            self.worker.restore_permit(task, MonoTime(until), now);
        }
    }
}

//! Granting of run permits, which fence at-most-once tasks.
//!
//! The leader grants a permit only when no other task of the slot can still be running. The
//! orchestrator keeps the table of requests and grants.

use crate::cluster::ClusterState;
use peer_model::ids::{NodeId, TaskId};
use peer_model::record::Key;
use peer_model::spec::ServiceSpec;
use peer_model::task::{DesiredState, Task};
use peer_model::time::{MonoTime, Now, earlier_deadline};
use peer_model::wire::message::{Message, PermitRequest};
use peer_orchestrator::PermitTable;
use std::time::Duration;

/// How often a request is evaluated while it waits for a task that runs without a permit.
const UNFENCED_RECHECK_INTERVAL: Duration = Duration::from_millis(2_500);
/// The expected time for a task's record to reach a majority of the voters, which must happen
/// before a permit is granted.
const REPLICATION_DELAY: Duration = Duration::from_millis(10);

/// The leader's state for responding to permit requests.
#[derive(Debug)]
pub struct PermitIssuer {
    /// A random id for this period of leadership. A request that carries this id cannot have been
    /// sent before the period began.
    leadership_id: u64,
    /// True if the open requests must be evaluated again because an input may have changed.
    due: bool,
    /// When to evaluate deferred requests again.
    recheck_at: Option<MonoTime>,
}

/// The leader's decision on a permit request for one task.
enum PermitDecision {
    Grant,
    /// Not yet. Evaluate again at the given time, or at the next change if no time is given.
    Defer(Option<MonoTime>),
    Deny,
}

impl PermitIssuer {
    /// Creates the state for a new period of leadership. `leadership_id` must be random and not 0.
    pub fn new(leadership_id: u64) -> Self {
        Self {
            leadership_id,
            due: false,
            recheck_at: None,
        }
    }

    /// Returns the id that requests must carry.
    pub fn leadership_id(&self) -> u64 {
        self.leadership_id
    }

    /// Returns when deferred requests must be evaluated again.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.recheck_at
    }

    /// Makes the next [`PermitIssuer::respond`] evaluate all open requests.
    pub fn recheck(&mut self) {
        self.due = true;
    }

    /// Returns the response to request `number` that grants permits for `tasks`.
    pub fn response(&self, number: u64, tasks: Vec<TaskId>) -> Message {
        Message::GrantPermits {
            number,
            leadership_id: self.leadership_id,
            tasks,
        }
    }

    /// Returns the responses to new permit requests, and to open requests that can now be granted.
    pub fn respond(
        &mut self,
        permits: &mut PermitTable,
        cluster: &ClusterState,
        now: Now,
    ) -> Vec<(NodeId, Message)> {
        if !self.due && self.recheck_at.is_none_or(|at| at > now.mono) {
            return Vec::new();
        }
        (self.due, self.recheck_at) = (false, None);
        let mut responses = Vec::new();
        for (node, number, requests) in permits.pending_requests() {
            let mut granted = Vec::new();
            for request in requests {
                match decide(node, &request, permits, cluster, now) {
                    PermitDecision::Grant => granted.push(request.task),
                    PermitDecision::Defer(at) => {
                        self.recheck_at = earlier_deadline(self.recheck_at, at)
                    }
                    PermitDecision::Deny => permits.deny(node, request.task),
                }
            }
            if permits.mark_responded(node) || !granted.is_empty() {
                responses.push((node, self.response(number, granted)));
            }
        }
        responses
    }
}

fn decide(
    node: NodeId,
    request: &PermitRequest,
    permits: &mut PermitTable,
    cluster: &ClusterState,
    now: Now,
) -> PermitDecision {
    let Some(task) = cluster
        .store
        .task(request.task)
        .filter(|t| t.node == Some(node))
    else {
        return PermitDecision::Deny;
    };
    match task.desired {
        DesiredState::Running => {}
        // The task's desired state may change to running at any moment.
        DesiredState::Ready => return PermitDecision::Defer(None),
        DesiredState::Shutdown | DesiredState::Remove => return PermitDecision::Deny,
    }
    if permits.is_renewal(request) {
        permits.grant(node, task.id, []);
        return PermitDecision::Grant;
    }
    let Some(own_spec) = cluster.specs.get(task.revision) else {
        return PermitDecision::Defer(None);
    };
    let others: Vec<&Task> = cluster
        .store
        .tasks_in(task.service, task.slot)
        .filter(|t| t.id != task.id)
        .collect();
    // If another task's spec is no longer available, assume that it equals this task's spec.
    let spec = |other: &Task| {
        cluster
            .specs
            .get(other.revision)
            .unwrap_or(own_spec)
            .clone()
    };
    let maybe_running: Vec<(TaskId, MonoTime)> = others
        .iter()
        .filter_map(|t| Some((t.id, permits.may_run_until(t, &spec(t), now.mono)?)))
        .collect();
    // While this task's permit is valid, no earlier leader can have granted a permit to another
    // task of the slot. Only this leader's own grants need to be checked.
    let is_exclusive = request.permit_valid
        && !maybe_running
            .iter()
            .any(|(other, _)| permits.is_granted(*other));
    if !is_exclusive {
        if let Some(until) = maybe_running.iter().map(|(_, until)| *until).max() {
            return PermitDecision::Defer(Some(until));
        }
        if others
            .iter()
            .any(|t| may_run_unfenced(t, &spec(t), cluster))
        {
            return PermitDecision::Defer(Some(now.mono + UNFENCED_RECHECK_INTERVAL));
        }
        // Every later leader must see the task's record.
        if !cluster
            .store
            .record(&Key::Task(task.id))
            .is_some_and(|r| cluster.is_on_majority(r.stamp.author, r.seq))
        {
            return PermitDecision::Defer(Some(now.mono + REPLICATION_DELAY));
        }
    }
    permits.grant(node, task.id, others.iter().map(|t| t.id));
    PermitDecision::Grant
}

/// Returns true if the task may be running without a permit, because it was created before the
/// service required permits. No timeout stops such a task, so the leader waits until the task has
/// ended or its node is down.
fn may_run_unfenced(task: &Task, spec: &ServiceSpec, cluster: &ClusterState) -> bool {
    spec.task.container.stop_after_disconnect.is_none()
        && task.desired != DesiredState::Ready
        && task
            .node
            .is_some_and(|node| cluster.members.is_present(node))
        && !cluster.store.status_of(task).is_some_and(|s| s.has_ended())
}

//! Granting of run permits, which keep a task from running at the same time as its replacement.
//!
//! A task of a service with `--stop-after-disconnect` runs only while it has a run permit from the
//! leader. Its node renews the permit, and stops the task when the permit expires. The orchestrator
//! keeps the table of requests and grants, and `local::permits` is the node's side.
//!
//! The other tasks of a task's slot are its *rivals*. A task is *unfenced* if it may run without a
//! permit.
//!
//! # Invariants
//!
//! - A permit is granted only when no other task of the slot can still be running.
//! - A task's record is on a majority of the voters before its first permit, so every later leader
//!   knows that the task may be running.

use crate::features::volumes::standby::planner::is_superseded;
use crate::state::cluster::ClusterState;
use peer_model::ids::{NodeId, TaskId};
use peer_model::probes;
use peer_model::record::Key;
use peer_model::spec::ServiceSpec;
use peer_model::tasks::{DesiredState, Task};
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
    has_changes: bool,
    /// When to evaluate deferred requests again.
    recheck_at: Option<MonoTime>,
}

/// The leader's decision on a permit request for one task.
enum PermitDecision {
    /// The task may run.
    Grant,
    /// Not yet. Evaluate again at the given time, or at the next change if no time is given.
    Defer(Option<MonoTime>),
    /// The task must not run on the requesting node.
    Deny,
}

impl PermitIssuer {
    /// Creates the state for a new period of leadership. `leadership_id` must be random and not 0.
    pub fn new(leadership_id: u64) -> Self {
        Self {
            leadership_id,
            has_changes: false,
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
        self.has_changes = true;
    }

    /// Schedules an evaluation if the record of `key` can affect a request.
    pub fn record_changed(&mut self, key: &Key) {
        if matches!(key, Key::Task(_)) {
            self.recheck();
        }
    }

    /// Returns the response to request `number`. It grants permits for `tasks`, which may be empty.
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
        let is_recheck_due = self.recheck_at.is_some_and(|at| at <= now.mono);
        if !self.has_changes && !is_recheck_due {
            return Vec::new();
        }
        self.has_changes = false;
        self.recheck_at = None;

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

            // Every request gets one response. It gets a further one only with a new permit.
            let is_first_response = permits.mark_responded(node);
            if is_first_response || !granted.is_empty() {
                responses.push((node, self.response(number, granted)));
            }
        }
        responses
    }
}

/// Decides the request of `node` for one task, and records a grant in `permits`.
fn decide(
    node: NodeId,
    request: &PermitRequest,
    permits: &mut PermitTable,
    cluster: &ClusterState,
    now: Now,
) -> PermitDecision {
    let Some(task) = cluster.store.task(request.task) else {
        return PermitDecision::Deny;
    };
    if task.node != Some(node) {
        return PermitDecision::Deny;
    }
    // A failover precedes the record that stops the old task.
    if permits.is_revoked(task.id) || is_superseded(task, cluster) {
        return PermitDecision::Deny;
    }
    match task.desired {
        DesiredState::Running => {}
        // The task's desired state may change to running at any moment.
        DesiredState::Ready => return PermitDecision::Defer(None),
        DesiredState::Shutdown | DesiredState::Remove => return PermitDecision::Deny,
    }

    // This leader has already checked the slot, when it granted the permit that is renewed. The
    // empty list means that no rival's grant must be dropped.
    if permits.is_renewal(request) {
        permits.grant(node, task.id, []);
        return PermitDecision::Grant;
    }

    let Some(spec) = cluster.specs.get(task.revision) else {
        return PermitDecision::Defer(None);
    };
    let rivals = rivals_of(task, spec, permits, cluster, now.mono);
    // A task that still has a valid permit, as from the previous leader, need not wait for its
    // rivals.
    if !owns_slot(request, &rivals, permits)
        && let Some(at) = first_permit_delay(task, &rivals, cluster, now.mono)
    {
        return PermitDecision::Defer(Some(at));
    }

    permits.grant(node, task.id, rivals.iter().map(|rival| rival.task.id));
    PermitDecision::Grant
}

/// A task that must not run beside the task for which a permit is requested.
struct Rival<'a> {
    task: &'a Task,
    spec: &'a ServiceSpec,
    /// Until when the task may be running under a permit. `None` if it certainly is not.
    may_run_until: Option<MonoTime>,
}

/// Returns true if `other` is a stopping task of a removed service that had the same name. That
/// service may have had other slots, so the task is a rival in every slot.
fn is_of_removed_service(other: &Task, cluster: &ClusterState) -> bool {
    let service = cluster.store.service(other.service);
    !other.desired.is_live()
        && service.is_some_and(|service| service.is_revision_of_predecessor(other.revision))
}

/// Returns the rivals of `task`, whose spec is `own_spec`.
fn rivals_of<'a>(
    task: &Task,
    own_spec: &'a ServiceSpec,
    permits: &PermitTable,
    cluster: &'a ClusterState,
    now: MonoTime,
) -> Vec<Rival<'a>> {
    let mut rivals = Vec::new();
    for other in cluster.store.tasks_of(task.service) {
        if other.id == task.id {
            continue;
        }
        if other.slot != task.slot {
            if !is_of_removed_service(other, cluster) {
                continue;
            }
            probes::hit("a permit depended on another slot of a removed service");
        }

        // If the other task's spec is no longer available, assume that it equals this task's spec.
        let spec = cluster
            .specs
            .get(other.revision)
            .map_or(own_spec, |spec| spec);
        rivals.push(Rival {
            task: other,
            spec,
            may_run_until: permits.may_run_until(other, spec, now),
        });
    }
    rivals
}

/// Returns true if the request proves that its task still owns the slot.
///
/// While the task's permit is valid, no earlier leader can have granted a permit to another task of
/// the slot. Only this leader's own grants need to be checked.
fn owns_slot(request: &PermitRequest, rivals: &[Rival], permits: &PermitTable) -> bool {
    if !request.permit_valid {
        return false;
    }

    let mut maybe_running = rivals.iter().filter(|rival| rival.may_run_until.is_some());
    !maybe_running.any(|rival| permits.is_granted(rival.task.id))
}

/// Checks whether a task that does not own its slot can get a permit. Returns `None` if it can get
/// one now, and otherwise the time at which to check again.
fn first_permit_delay(
    task: &Task,
    rivals: &[Rival],
    cluster: &ClusterState,
    now: MonoTime,
) -> Option<MonoTime> {
    // Every other permit in the slot must have expired or been given up.
    if let Some(until) = rivals.iter().filter_map(|rival| rival.may_run_until).max() {
        return Some(until);
    }

    if rivals.iter().any(|rival| may_run_unfenced(rival, cluster)) {
        return Some(now + UNFENCED_RECHECK_INTERVAL);
    }

    // Every later leader must see the task's record.
    let record = cluster.store.record(&Key::Task(task.id));
    let is_replicated =
        record.is_some_and(|record| cluster.is_on_majority(record.stamp.author, record.seq));
    if !is_replicated {
        return Some(now + REPLICATION_DELAY);
    }

    None
}

/// Returns true if the task may be running without a permit, because it was created before the
/// service required permits. No timeout stops such a task, so the leader waits until the task has
/// ended or its node is down.
fn may_run_unfenced(rival: &Rival, cluster: &ClusterState) -> bool {
    let needs_permit = rival.spec.task.container.stop_after_disconnect.is_some();
    if needs_permit {
        return false;
    }

    // The task is only prepared, and has not been allowed to start.
    let task = rival.task;
    if task.desired == DesiredState::Ready {
        return false;
    }

    let is_node_present = task
        .node
        .is_some_and(|node| cluster.members.is_present(node));
    let has_ended = cluster
        .store
        .status_of(task)
        .is_some_and(|status| status.has_ended());
    is_node_present && !has_ended
}

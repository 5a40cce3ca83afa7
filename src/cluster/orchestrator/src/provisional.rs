//! Provisional replicas, which keep stateless services up while there is no leader.
//!
//! A node starts such a replica if no other replica of the service is reachable. A service is
//! *stateless* if its tasks have no data or identity of their own (see
//! [`ServiceSpec::is_stateless`]).
//!
//! Every node of the partition evaluates [`provisional_tasks`] on its own records. Rendezvous
//! hashing selects the same node everywhere, and only that node writes the task. If the nodes'
//! views differ, two replicas may start, which is harmless for a stateless service.
//!
//! A provisional task takes the slot of a task on an unreachable node. To the next leader it is an
//! ordinary second task in that slot: the leader adopts it if the slot needs it, and otherwise
//! stops it once the other task is serving.

use super::ReconcileInput;
use super::reservations::Reservations;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::networks::Addresses;
use peer_model::nodes::Liveness;
use peer_model::record::RevisionId;
use peer_model::services::Service;
use peer_model::spec::{Mode, ServiceSpec};
use peer_model::tasks::TaskReason;
use peer_model::tasks::{DesiredState, Slot, Task, TaskPhase, TaskStatus};
use peer_model::time::WallTime;
use peer_model::trust::Role;
use peer_scheduler::{NodeInfo, PlacementRequest, Scheduler, rendezvous_hash};
use std::collections::BTreeMap;

/// Maximum number of nodes that try to run one service. The next node tries only if the earlier
/// ones fail, for example because they cannot pull the image.
const MAX_TRIES: usize = 3;

/// Returns the provisional tasks that the node `me` must start. The caller must have seen no leader
/// for some time.
///
/// Returns nothing if fewer than a third of the nodes are reachable. At most three partitions can
/// therefore start a replica of one service.
pub fn provisional_tasks(
    input: &ReconcileInput,
    me: NodeId,
    now: WallTime,
    new_id: &mut dyn FnMut() -> TaskId,
) -> Vec<Task> {
    if !reaches_third_of_cluster(input.nodes) || is_injected(Bug::NoProvisionalReplicas) {
        return Vec::new();
    }

    let mut scheduler = Reservations::new(input).into_scheduler();
    let mut tasks = Vec::new();
    for service in input.records.services() {
        let Some(vacancy) = Vacancy::of(service, input, now) else {
            continue;
        };
        let Some(node) = vacancy.select_node(service.id, &scheduler, input) else {
            continue;
        };

        // Reserve on other nodes too, so that all nodes select the same node for the next service.
        scheduler.reserve(node, service.id, vacancy.spec);
        if node == me {
            tasks.push(Task {
                id: new_id(),
                service: service.id,
                slot: vacancy.slot,
                node: Some(me),
                revision: vacancy.revision,
                desired: DesiredState::Running,
                created: now,
                updated: now,
                replaces: None,
                in_rollout: false,
                is_provisional: true,
                is_canary: false,
                is_evicted: false,
                message: String::new(),
                addresses: Addresses::new(),
                run: None,
                reason: TaskReason::Other,
            });
        }
    }

    tasks
}

fn reaches_third_of_cluster(nodes: &BTreeMap<NodeId, NodeInfo>) -> bool {
    let members = || nodes.values().filter(|node| !node.spec.removed);
    // The order of `Liveness` is alive, suspect, away, down.
    let reachable = members()
        .filter(|node| node.liveness <= Liveness::Suspect)
        .count();
    reachable * 3 >= members().count()
}

/// A stateless service without a reachable replica.
struct Vacancy<'a> {
    /// The slot for the provisional task.
    slot: Slot,
    /// The revision for the provisional task.
    revision: RevisionId,
    /// The spec of `revision`.
    spec: &'a ServiceSpec,
    /// The spec of the service's target revision, whose constraints apply too.
    target_spec: &'a ServiceSpec,
    /// The reachable nodes whose provisional task is failing.
    tried: Vec<NodeId>,
}

impl<'a> Vacancy<'a> {
    /// Returns the service's vacancy, if it may and must get a provisional replica.
    fn of(service: &Service, input: &ReconcileInput<'a>, now: WallTime) -> Option<Self> {
        let target_spec = input.specs.get(&service.current)?;

        let ignores_state = is_injected(Bug::ProvisionalIgnoresState)
            && matches!(target_spec.mode, Mode::Replicated(1..));
        if !target_spec.is_stateless(input.records.bindings()) && !ignores_state {
            return None;
        }

        // Without a leader, a node cannot tell whether a slot's only run has begun elsewhere.
        if target_spec.task.restart.never_restarts() {
            return None;
        }

        let Outage { lost, tried } = Outage::of(service, input, now)?;
        if tried.len() >= MAX_TRIES {
            return None;
        }
        // The order of `LostTask` selects the slot. Without a lost task, there is nothing to stand
        // in for.
        let lost = lost.into_iter().min()?;
        let revision = select_revision(service, target_spec, lost.revision, input)?;

        Some(Self {
            slot: lost.slot,
            revision,
            spec: input.specs.get(&revision)?,
            target_spec,
            tried,
        })
    }

    /// Returns the node that must start the provisional task.
    fn select_node(
        &self,
        service: ServiceId,
        scheduler: &Scheduler,
        input: &ReconcileInput,
    ) -> Option<NodeId> {
        let request = PlacementRequest {
            service,
            spec: self.spec,
            recent_failures: &BTreeMap::new(),
            replaces: None,
        };

        // A worker is not trusted, so other nodes accept no task from it. All others are full
        // nodes.
        let is_full_node = |node: &NodeId| {
            let info = input.nodes.get(node);
            info.is_some_and(|info| info.role != Some(Role::Worker))
        };

        scheduler
            .eligible_nodes(self.target_spec)
            .into_iter()
            .filter(|node| is_full_node(node) && !self.tried.contains(node))
            .filter(|node| scheduler.check_new_task(*node, &request).is_ok())
            .min_by_key(|node| rendezvous_hash(service, *node))
    }
}

/// Returns the revision for the provisional replica of a task that ran `lost_revision`. Returns
/// `None` if that revision's spec is missing or not stateless.
fn select_revision(
    service: &Service,
    target_spec: &ServiceSpec,
    lost_revision: RevisionId,
    input: &ReconcileInput,
) -> Option<RevisionId> {
    // A paused update or a canary release must not spread, so its earlier revision applies.
    let pinned = input
        .current_rollout(service)
        .filter(|rollout| rollout.state.is_paused() || rollout.active_canary().is_some())
        .and_then(|rollout| rollout.from);
    let revision = match pinned {
        Some(from) if input.specs.contains_key(&from) => from,
        _ => lost_revision,
    };
    let spec = input.specs.get(&revision)?;

    // Prefer the target revision if its tasks are the same, as after scaling.
    if pinned.is_none() && !target_spec.needs_replacement(spec) {
        return Some(service.current);
    }

    // The earlier revision must be stateless too, given the present number of replicas.
    let scaled = ServiceSpec {
        mode: target_spec.mode,
        ..ServiceSpec::clone(spec)
    };
    let is_stateless = scaled.is_stateless(input.records.bindings());
    is_stateless.then_some(revision)
}

/// The tasks of a service that has no working replica on a reachable node.
#[derive(Default)]
struct Outage {
    lost: Vec<LostTask>,
    /// The reachable nodes whose provisional task is failing.
    tried: Vec<NodeId>,
}

/// A task on an unreachable node. The lowest value gets a provisional replica: the oldest revision
/// that was running is the most likely one to work.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LostTask {
    was_not_running: bool,
    revision: RevisionId,
    slot: Slot,
}

impl Outage {
    /// Returns `None` if a reachable node runs a replica, or is about to.
    fn of(service: &Service, input: &ReconcileInput, now: WallTime) -> Option<Self> {
        let rollout = input.records.rollout(service.id);
        let canary = rollout.and_then(|rollout| rollout.canary.as_ref());
        let canary_share = canary
            .and_then(|canary| canary.traffic_share(input.records.canary_command(service.id)));

        let mut outage = Self::default();
        for (task, status) in input.tasks_of(service.id) {
            let Some(node) = task.node else { continue };
            if !task.desired.is_live() || task.is_finished(status) {
                continue;
            }
            let is_canary = canary.is_some_and(|canary| canary.has_slot(task.slot));
            let is_running = status.is_some_and(|status| status.phase == TaskPhase::Running);

            if is_unreachable(node, input) {
                // Neither a canary task nor a task in its last attempt is ever replaced.
                if !is_canary && !is_on_last_attempt(task, status, input, now) {
                    outage.lost.push(LostTask {
                        was_not_running: !is_running,
                        revision: task.revision,
                        slot: task.slot,
                    });
                }
                continue;
            }

            // A canary task is a replica only while it receives traffic.
            if is_canary && canary_share == Some(0) {
                continue;
            }

            let is_failing = !is_running && status.is_some_and(TaskStatus::ever_failed);
            if task.is_provisional && is_failing {
                outage.tried.push(node);
            } else if task.desired == DesiredState::Running {
                // A task that is only prepared does not count, because only a leader can start it.
                return None;
            }
        }

        Some(outage)
    }
}

/// Returns whether the node is unknown, removed or down.
fn is_unreachable(node: NodeId, input: &ReconcileInput) -> bool {
    let info = input.nodes.get(&node);
    info.is_none_or(|info| info.spec.removed || info.liveness == Liveness::Down)
}

/// Returns whether the task's restart policy allows no attempt after the current one.
fn is_on_last_attempt(
    task: &Task,
    status: Option<&TaskStatus>,
    input: &ReconcileInput,
    now: WallTime,
) -> bool {
    let spec = input.specs.get(&task.revision);
    spec.is_some_and(|spec| task.is_on_last_attempt(status, &spec.task.restart, now))
}

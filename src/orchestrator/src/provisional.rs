//! Provisional replicas, which keep stateless services up while there is no leader.
//!
//! Every node of the partition evaluates [`provisional_tasks`] on its own records. Rendezvous
//! hashing selects the same node everywhere, and only that node writes the task. If the nodes'
//! views differ, two replicas may start, which is harmless for a stateless service.
//!
//! A provisional task takes the slot of a task on an unreachable node. To the next leader it is an
//! ordinary second task in that slot: the leader adopts it if the slot needs it, and otherwise stops
//! it once the other task is serving.

use super::ReconcileInput;
use super::reservations::Reservations;
use peer_model::ids::{NodeId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::network::Addresses;
use peer_model::node::Liveness;
use peer_model::record::RevisionId;
use peer_model::service::Service;
use peer_model::spec::{Mode, ServiceSpec};
use peer_model::task::{DesiredState, Slot, Task, TaskPhase, TaskStatus};
use peer_model::time::WallTime;
use peer_model::trust::Role;
use peer_scheduler::{PlacementRequest, rendezvous_hash};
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
    let members = || input.nodes.values().filter(|node| !node.spec.removed);
    let reachable = members()
        .filter(|node| node.liveness <= Liveness::Suspect)
        .count();
    if reachable * 3 < members().count() || is_injected(Bug::NoProvisionalReplicas) {
        return Vec::new();
    }
    let mut scheduler = Reservations::new(input).into_scheduler();
    let mut tasks = Vec::new();
    for service in input.records.services() {
        let Some(Vacancy {
            slot,
            revision,
            spec,
            current,
            tried,
        }) = Vacancy::of(service, input)
        else {
            continue;
        };
        let service = service.id;
        let request = PlacementRequest {
            service,
            spec,
            recent_failures: &BTreeMap::new(),
            replaces: None,
        };
        // Other nodes accept no task from a worker.
        let is_full = |node: &NodeId| {
            input
                .nodes
                .get(node)
                .is_some_and(|info| info.role != Some(Role::Worker))
        };
        let fits = |node: &NodeId| {
            is_full(node)
                && !tried.contains(node)
                && scheduler.check_new_task(*node, &request).is_ok()
        };
        let candidates = scheduler.eligible_nodes(current).into_iter().filter(fits);
        let Some(node) = candidates.min_by_key(|node| rendezvous_hash(service, *node)) else {
            continue;
        };
        scheduler.reserve(node, service, spec);
        if node == me {
            tasks.push(Task {
                id: new_id(),
                service,
                slot,
                node: Some(me),
                revision,
                desired: DesiredState::Running,
                created: now,
                updated: now,
                replaces: None,
                in_rollout: false,
                is_provisional: true,
                message: String::new(),
                addresses: Addresses::new(),
            });
        }
    }
    tasks
}

/// A stateless service without a reachable replica.
struct Vacancy<'a> {
    slot: Slot,
    revision: RevisionId,
    /// The spec of `revision`.
    spec: &'a ServiceSpec,
    /// The service's effective spec, whose constraints apply too.
    current: &'a ServiceSpec,
    /// The reachable nodes whose provisional task is failing.
    tried: Vec<NodeId>,
}

impl<'a> Vacancy<'a> {
    fn of(service: &Service, input: &ReconcileInput<'a>) -> Option<Self> {
        let rollout = input.current_rollout(service);
        let effective = rollout.map_or(service.current, |r| r.target(service.rolled_back));
        let current = input.specs.get(&effective)?;
        let is_injected = is_injected(Bug::ProvisionalIgnoresState)
            && matches!(current.mode, Mode::Replicated(1..));
        if !current.is_stateless() && !is_injected {
            return None;
        }
        let is_running =
            |status: Option<&TaskStatus>| status.is_some_and(|s| s.phase == TaskPhase::Running);
        let (mut lost, mut tried) = (Vec::new(), Vec::new());
        let canary = input
            .records
            .rollout(service.id)
            .and_then(|rollout| rollout.canary.as_ref());
        let canary_share = canary
            .and_then(|canary| canary.traffic_share(input.records.canary_command(service.id)));
        for (task, status) in input
            .tasks_of(service.id)
            .filter(|(task, status)| task.desired.is_live() && !task.is_finished(*status))
        {
            let Some(node) = task.node else { continue };
            let is_failing = !is_running(status) && status.is_some_and(TaskStatus::ever_failed);
            let is_lost = input
                .nodes
                .get(&node)
                .is_none_or(|n| n.spec.removed || n.liveness == Liveness::Down);
            // A canary task is never replaced, and it is a replica only while it receives traffic.
            if canary.is_some_and(|canary| canary.has_slot(task.slot))
                && (is_lost || canary_share == Some(0))
            {
                continue;
            }
            if is_lost {
                lost.push((!is_running(status), task.revision, task.slot));
            } else if task.is_provisional && is_failing {
                tried.push(node);
            } else if task.desired == DesiredState::Running {
                // A task that is only prepared does not count, because only a leader can start it.
                return None;
            }
        }
        // The oldest revision that was running is the most likely one to work.
        let (_, lost_revision, slot) =
            lost.into_iter().min().filter(|_| tried.len() < MAX_TRIES)?;
        let pinned = rollout
            .filter(|r| r.state.is_paused() || r.active_canary().is_some())
            .and_then(|r| r.from);
        let revision = pinned
            .filter(|from| input.specs.contains_key(from))
            .unwrap_or(lost_revision);
        let spec = input.specs.get(&revision)?;
        if !current.needs_replacement(spec) && pinned.is_none() {
            return Some(Self {
                slot,
                revision: effective,
                spec: current,
                current,
                tried,
            });
        }
        let was_stateless = ServiceSpec {
            mode: current.mode,
            ..ServiceSpec::clone(spec)
        }
        .is_stateless();
        was_stateless.then_some(Self {
            slot,
            revision,
            spec,
            current,
            tried,
        })
    }
}

//! Rebalancing: plans the moves that even out a service's tasks.
//!
//! The moves are stored in a record, and `rolling_update` carries them out like a drain. A move is
//! dropped when its task has been replaced, or when the new task cannot run. A rebalancing therefore
//! always ends, and a failure leaves the old task serving.

use super::reservations::Reservations;
use super::soft_state::SoftState;
use super::{Change, Plan, ReconcileInput, ServiceReconciler};
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::limits::MAX_REBALANCE_MOVES;
use peer_model::node::Liveness;
use peer_model::rebalance::{Moves, Rebalance, RebalancePolicy};
use peer_model::service::Service;
use peer_model::spec::{Mode, ServiceSpec};
use peer_model::task::{Task, TaskPhase};
use peer_model::time::MonoTime;
use peer_scheduler::{NodeInfo, PlacementRequest, ReplacedTask, Scheduler};
use std::collections::{BTreeMap, BTreeSet};

/// The reason why a service cannot be rebalanced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RebalanceError {
    /// The service is global or a job.
    #[error("only replicated services can be rebalanced")]
    NotReplicated,
    /// A moved task would start without its data.
    #[error(
        "its tasks keep data on their nodes: use `peer volume move`, or set the label peer.stateless=true if the data may be left behind"
    )]
    HasLocalData,
    /// A rollout is active or paused, or a task is not running.
    #[error(
        "its update is running or paused, or not all of its tasks are running: see `peer service ps`"
    )]
    NotConverged,
}

/// Plans the rebalancing of `services`, in this order. Each result takes the earlier moves into
/// account. If a service is already being rebalanced, its remaining moves are returned.
pub fn plan_rebalance(
    input: &ReconcileInput,
    services: &[ServiceId],
) -> Vec<Result<Moves, RebalanceError>> {
    let mut scheduler = Reservations::new(input).into_scheduler();
    let plan = |id: &ServiceId| match (input.records.service(*id), input.moves(*id)) {
        (Some(_), Some(moves)) => Ok(moves.clone()),
        (Some(service), None) => {
            Ok(Distribution::of(service, input)?.plan_moves(&mut scheduler, |_| true))
        }
        (None, _) => Err(RebalanceError::NotConverged),
    };
    services.iter().map(plan).collect()
}

/// Starts the rebalancings that the cluster's policy asks for, if a check is due. Moves tasks only
/// to nodes that have been ready for the rebalancing delay, so that a flapping node causes no churn.
///
/// Skips the services in `changed`, because this plan makes their records outdated.
pub(super) fn rebalance_automatically(
    input: &ReconcileInput,
    changed: &BTreeSet<ServiceId>,
    soft_state: &mut SoftState,
    scheduler: &Scheduler,
    now: MonoTime,
    plan: &mut Plan,
) {
    if !soft_state.take_rebalance_check(input, now)
        || input.rebalance_policy == RebalancePolicy::Off
    {
        return;
    }
    let mut scheduler = scheduler.clone();
    for service in input.records.services() {
        let id = service.id;
        let is_candidate = input.moves(id).is_none()
            && !changed.contains(&id)
            && soft_state.may_rebalance(id, now);
        let Some(distribution) = is_candidate
            .then(|| Distribution::of(service, input).ok())
            .flatten()
        else {
            continue;
        };
        let is_covered =
            input.rebalance_policy == RebalancePolicy::Even || distribution.tasks.len() == 1;
        if !is_covered || !distribution.spec.is_stateless() {
            continue;
        }
        let failing_nodes = distribution.failing_nodes.clone();
        let is_allowed = |node| {
            soft_state.is_stable(node, input.rebalance_delay, now) && !failing_nodes.contains(&node)
        };
        let moves = distribution.plan_moves(&mut scheduler, is_allowed);
        if !moves.is_empty() {
            soft_state.record_rebalance(id, &moves, input.rebalance_delay, now);
            plan.changes.push(Change::PutRebalance(Rebalance {
                service: id,
                moves,
                is_automatic: true,
            }));
        }
    }
}

/// The running tasks of a converged service, by node.
struct Distribution<'a> {
    service: ServiceId,
    spec: &'a ServiceSpec,
    nodes: &'a BTreeMap<NodeId, NodeInfo>,
    tasks: BTreeMap<NodeId, Vec<&'a Task>>,
    /// The nodes on which a task of the history failed without ever recovering.
    failing_nodes: BTreeSet<NodeId>,
}

impl<'a> Distribution<'a> {
    fn of(service: &Service, input: &'a ReconcileInput) -> Result<Self, RebalanceError> {
        let rollout = input.current_rollout(service);
        let revision = rollout.map_or(service.current, |r| r.target(service.rolled_back));
        let spec = input
            .specs
            .get(&revision)
            .ok_or(RebalanceError::NotConverged)?;
        let Mode::Replicated(replicas) = spec.mode else {
            return Err(RebalanceError::NotReplicated);
        };
        let (mut tasks, mut failing_nodes) = (BTreeMap::<_, Vec<_>>::new(), BTreeSet::new());
        if replicas <= 1 {
            return Ok(Self {
                service: service.id,
                spec,
                nodes: input.nodes,
                tasks,
                failing_nodes,
            });
        }
        let mut is_converged = rollout.is_none_or(|r| !r.state.is_active() && !r.state.is_paused());
        for (task, status) in input.tasks_of(service.id) {
            if spec.has_local_data()
                || !spec
                    .volume_claims(spec, service.public_id(), task.slot)
                    .is_empty()
            {
                return Err(RebalanceError::HasLocalData);
            }
            let phase = status.map_or(TaskPhase::Pending, |status| status.phase);
            let is_current = || {
                input
                    .specs
                    .get(&task.revision)
                    .is_some_and(|old| !spec.needs_replacement(old))
            };
            let is_running = |node| {
                phase == TaskPhase::Running
                    && input
                        .nodes
                        .get(&node)
                        .is_some_and(|n| n.liveness <= Liveness::Suspect)
            };
            match task.node {
                Some(node) if task.desired.is_live() && is_running(node) && is_current() => {
                    tasks.entry(node).or_default().push(task);
                }
                _ if task.desired.is_live() => is_converged = false,
                Some(node)
                    if phase >= TaskPhase::Failed
                        && is_current()
                        && status.is_some_and(|s| s.crash_count() > 0) =>
                {
                    failing_nodes.insert(node);
                }
                _ => {}
            }
        }
        if !is_converged || tasks.values().map(Vec::len).sum::<usize>() != replicas as usize {
            return Err(RebalanceError::NotConverged);
        }
        tasks
            .values_mut()
            .for_each(|tasks| tasks.sort_unstable_by_key(|task| task.slot));
        Ok(Self {
            service: service.id,
            spec,
            nodes: input.nodes,
            tasks,
            failing_nodes,
        })
    }

    /// Repeatedly moves a task from the most crowded node to the least crowded one, while that makes
    /// the distribution strictly more even. No task moves twice. Updates the reservations.
    fn plan_moves(
        mut self,
        scheduler: &mut Scheduler,
        is_allowed: impl Fn(NodeId) -> bool,
    ) -> Moves {
        // The scheduler selects a node with failures only if there is no other.
        let is_excluded = |node: &NodeId| !is_allowed(*node);
        let excluded: BTreeMap<NodeId, u32> = self
            .nodes
            .keys()
            .copied()
            .filter(is_excluded)
            .map(|n| (n, 1))
            .collect();
        let request = PlacementRequest {
            service: self.service,
            spec: self.spec,
            recent_failures: &excluded,
            replaces: None,
        };
        let mut moves = Moves::new();
        while moves.len() < MAX_REBALANCE_MOVES {
            let Some(source) = most_crowded(self.tasks.keys().copied(), scheduler, &request) else {
                break;
            };
            let replaces = Some(ReplacedTask {
                node: source,
                released_spec: None,
            });
            let target = better_node(
                source,
                scheduler,
                &PlacementRequest {
                    replaces,
                    ..request
                },
            );
            let task = self.tasks.get_mut(&source).and_then(Vec::pop);
            let Some((task, target)) = task.zip(target) else {
                self.tasks.remove(&source);
                continue;
            };
            scheduler.release(source, self.service, self.spec);
            scheduler.reserve(target, self.service, self.spec);
            moves.insert(task.id, target);
        }
        moves
    }
}

fn most_crowded(
    nodes: impl Iterator<Item = NodeId>,
    scheduler: &Scheduler,
    request: &PlacementRequest,
) -> Option<NodeId> {
    let crowding = scheduler.crowding(request);
    // A single task can move only to even out a spread preference.
    let can_improve = |node: &NodeId| crowding(*node).iter().any(|tasks| *tasks > 1);
    nodes.filter(can_improve).max_by_key(|node| crowding(*node))
}

fn better_node(
    source: NodeId,
    scheduler: &Scheduler,
    request: &PlacementRequest,
) -> Option<NodeId> {
    let target = scheduler
        .select_node(request)
        .ok()
        .filter(|node| !request.recent_failures.contains_key(node))?;
    let crowding = scheduler.crowding(request);
    (crowding(target) < crowding(source)).then_some(target)
}

impl ServiceReconciler<'_> {
    /// Drops the moves whose task is gone or must be replaced anyway, and those whose new task
    /// cannot run on the planned node.
    pub(super) fn drop_obsolete_moves(&mut self, spec: &ServiceSpec, soft_state: &SoftState) {
        let is_updating = self
            .rollout
            .as_ref()
            .is_some_and(|r| r.state.is_active() || r.state.is_paused());
        let can_continue = |id: &TaskId, target: &NodeId| {
            let Some(task) = self.tasks.get(*id).filter(|task| task.desired.is_live()) else {
                return false;
            };
            let has_failed = |successor: &Task| {
                let failed = self
                    .tasks
                    .status(successor.id)
                    .is_some_and(|status| status.ever_failed());
                successor.replaces == Some(*id) && (successor.node.is_none() || failed)
            };
            let is_available =
                |node: &NodeInfo| node.is_available() && !self.is_lost(node.id, soft_state);
            !self.is_outdated(task)
                && self.is_serving(task)
                && self.nodes.get(target).is_some_and(is_available)
                && !self.tasks.live_in_slot(task.slot).any(has_failed)
        };
        let is_movable = !is_updating && !spec.has_local_data();
        self.moves = self
            .moves
            .iter()
            .filter(|(id, to)| is_movable && can_continue(id, to))
            .map(|(a, b)| (*a, *b))
            .collect();
    }
}

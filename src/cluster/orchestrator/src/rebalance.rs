//! Rebalancing: plans the moves that even out a service's tasks.
//!
//! A *move* names a task and the node of its replacement. The moves are stored in a record, and
//! `rolling_update` carries them out like a drain. A move is dropped when its task has been
//! replaced, or when the new task cannot run. A rebalancing therefore always ends, and a failure
//! leaves the old task serving.
//!
//! A service is *converged* if all of its tasks are running and up to date. A node's *crowding* is
//! a list of counts of the service's tasks, compared in order: one for each group of nodes that a
//! spread preference puts it in, and last the node itself. The *rebalancing delay* is how long a
//! node must have been ready before it receives tasks without a request.

use super::reservations::{Reservation, Reservations};
use super::soft_state::SoftState;
use super::{Change, Plan, ReconcileInput, ServiceReconciler};
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::limits::MAX_REBALANCE_MOVES;
use peer_model::nodes::Liveness;
use peer_model::services::Service;
use peer_model::services::rebalance::{Moves, Rebalance, RebalancePolicy};
use peer_model::spec::{Mode, ServiceSpec};
use peer_model::tasks::{Task, TaskPhase, TaskStatus};
use peer_model::time::MonoTime;
use peer_model::volumes::Bindings;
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
        "its tasks keep data on their nodes: use `peer volume move`, \
         or set the label peer.stateless=true if the data may be left behind"
    )]
    HasLocalData,
    /// A moved task would run a second time.
    #[error("its restart condition is none, so its tasks cannot move")]
    NeverRestarts,
    /// A rollout is active or paused, or a task is not running.
    #[error(
        "its update is running or paused, or not all of its tasks are running: \
         see `peer service ps`"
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
    let mut results = Vec::with_capacity(services.len());
    for id in services {
        results.push(plan_requested_moves(*id, input, &mut scheduler));
    }
    results
}

/// Plans the rebalancing of one service that an operator has requested.
fn plan_requested_moves(
    id: ServiceId,
    input: &ReconcileInput,
    scheduler: &mut Scheduler,
) -> Result<Moves, RebalanceError> {
    let Some(service) = input.records.service(id) else {
        return Err(RebalanceError::NotConverged);
    };
    if let Some(remaining) = input.moves(id) {
        return Ok(remaining.clone());
    }

    let distribution = Distribution::of(service, input)?;
    let allow_every_node = |_| true;
    Ok(distribution.plan_moves(scheduler, allow_every_node))
}

/// Starts the rebalancings that the cluster's policy requires, if a check is due. Moves tasks only
/// to nodes that have been ready for the rebalancing delay, so that a flapping node causes no
/// churn.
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
    // The next check must be scheduled even if the policy is off.
    let is_check_due = soft_state.take_rebalance_check(input, now);
    if !is_check_due || input.rebalance_policy == RebalancePolicy::Off {
        return;
    }

    // The planned moves affect the following services, but not the real reservations.
    let mut scheduler = scheduler.clone();
    for service in input.records.services() {
        let id = service.id;
        // `may_rebalance` is false during the pause after the last automatic rebalancing.
        let is_being_rebalanced = input.moves(id).is_some();
        if is_being_rebalanced || changed.contains(&id) || !soft_state.may_rebalance(id, now) {
            continue;
        }

        let Ok(distribution) = Distribution::of(service, input) else {
            continue;
        };
        if !distribution.is_covered_by(input.rebalance_policy, input.records.bindings()) {
            continue;
        }

        let failing_nodes = distribution.failing_nodes.clone();
        let moves = distribution.plan_moves(&mut scheduler, |node| {
            soft_state.is_stable(node, input.rebalance_delay, now) && !failing_nodes.contains(&node)
        });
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
    /// The tasks of each node, sorted by slot. Empty if the service has at most one replica.
    tasks: BTreeMap<NodeId, Vec<&'a Task>>,
    /// What the service's stopping tasks still hold on their nodes.
    stopping: Vec<Reservation>,
    /// The nodes on which a task of the history failed without ever recovering.
    failing_nodes: BTreeSet<NodeId>,
}

impl<'a> Distribution<'a> {
    fn of(service: &Service, input: &'a ReconcileInput) -> Result<Self, RebalanceError> {
        let rollout = input.current_rollout(service);
        let revision = service.current;
        let spec = input
            .specs
            .get(&revision)
            .ok_or(RebalanceError::NotConverged)?;
        let Mode::Replicated(replicas) = spec.mode else {
            return Err(RebalanceError::NotReplicated);
        };

        let mut distribution = Self {
            service: service.id,
            spec,
            nodes: input.nodes,
            tasks: BTreeMap::new(),
            stopping: Vec::new(),
            failing_nodes: BTreeSet::new(),
        };

        // There is nothing to even out. An empty distribution yields no moves.
        if replicas <= 1 {
            return Ok(distribution);
        }

        if spec.task.restart.never_restarts() {
            return Err(RebalanceError::NeverRestarts);
        }

        // `HasLocalData` takes precedence over `NotConverged`, so all tasks are checked first.
        let mut is_converged = rollout.is_none_or(|r| !r.state.is_active() && !r.state.is_paused());
        let bindings = input.records.bindings();
        for (task, status) in input.tasks_of(service.id) {
            // The claims are the volumes that the task uses. A bound one has its data on one node.
            let claims = spec.volume_claims(spec, service.public_id(), task.slot);
            if spec.has_local_data() || claims.iter().any(|claim| bindings.is_bound(&claim.name)) {
                return Err(RebalanceError::HasLocalData);
            }

            if !task.desired.is_live() {
                distribution.add_stopped_task(task, status, input);
                continue;
            }

            match task.node {
                Some(node)
                    if is_running(status, node, input) && is_up_to_date(task, spec, input) =>
                {
                    distribution.tasks.entry(node).or_default().push(task);
                }
                _ => is_converged = false,
            }
        }

        let running: usize = distribution.tasks.values().map(Vec::len).sum();
        if !is_converged || running != replicas as usize {
            return Err(RebalanceError::NotConverged);
        }

        for tasks in distribution.tasks.values_mut() {
            tasks.sort_unstable_by_key(|task| task.slot);
        }
        Ok(distribution)
    }

    /// Records a task that is no longer live: its reservation while it is stopping, and after that
    /// its node, if the task crashed there with the present spec.
    fn add_stopped_task(
        &mut self,
        task: &Task,
        status: Option<&TaskStatus>,
        input: &ReconcileInput,
    ) {
        if let Some(reservation) = Reservation::of(task, input) {
            self.stopping.push(reservation);
        } else if let Some(node) = task.node
            && has_ended_in_crash(status)
            && is_up_to_date(task, self.spec, input)
        {
            self.failing_nodes.insert(node);
        }
    }

    /// Returns whether `policy` lets the leader rebalance the service without a request.
    fn is_covered_by(&self, policy: RebalancePolicy, bindings: &dyn Bindings) -> bool {
        // `tasks` has one entry for each node. Only the policy `Even` also covers a service that
        // already runs on several nodes.
        let is_on_one_node = self.tasks.len() == 1;
        (policy == RebalancePolicy::Even || is_on_one_node) && self.spec.is_stateless(bindings)
    }

    /// Repeatedly moves a task from the most crowded node to the least crowded one, while that
    /// makes the distribution strictly more even. No task moves twice. Updates the reservations.
    fn plan_moves(
        mut self,
        scheduler: &mut Scheduler,
        is_allowed: impl Fn(NodeId) -> bool,
    ) -> Moves {
        // A task that is about to leave its node does not make that node crowded.
        for reservation in &self.stopping {
            scheduler.release_deferred(reservation.node, self.service, &reservation.spec);
        }

        // A node that is not allowed as a target is given a failure. The scheduler selects such a
        // node only if there is no other, and `better_node` then rejects it.
        let excluded: BTreeMap<NodeId, u32> = self
            .nodes
            .keys()
            .filter(|node| !is_allowed(**node))
            .map(|node| (*node, 1))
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

            let target = better_node(source, scheduler, &request);
            let task = self.tasks.get_mut(&source).and_then(Vec::pop);
            let (Some(task), Some(target)) = (task, target) else {
                // No further task can leave this node.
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

/// Returns whether a task is reported as running, and its node is alive or only suspected.
fn is_running(status: Option<&TaskStatus>, node: NodeId, input: &ReconcileInput) -> bool {
    let is_reachable = input
        .nodes
        .get(&node)
        .is_some_and(|info| info.liveness <= Liveness::Suspect);
    is_reachable && status.is_some_and(|status| status.phase == TaskPhase::Running)
}

/// Returns whether the task runs `spec`, or a spec that requires no replacement.
fn is_up_to_date(task: &Task, spec: &ServiceSpec, input: &ReconcileInput) -> bool {
    let task_spec = input.specs.get(&task.revision);
    task_spec.is_some_and(|task_spec| !spec.needs_replacement(task_spec))
}

fn has_ended_in_crash(status: Option<&TaskStatus>) -> bool {
    status.is_some_and(|status| status.phase >= TaskPhase::Failed && status.crash_count() > 0)
}

/// Returns the most crowded of `nodes`, among those that a move could improve.
fn most_crowded(
    nodes: impl Iterator<Item = NodeId>,
    scheduler: &Scheduler,
    request: &PlacementRequest,
) -> Option<NodeId> {
    let crowding = scheduler.crowding(request);

    // A node's only task can move only to even out a spread preference.
    let can_improve = |node: &NodeId| crowding(*node).iter().any(|tasks| *tasks > 1);
    nodes.filter(can_improve).max_by_key(|node| crowding(*node))
}

/// Returns the best node for a task that leaves `source`, if it is less crowded than `source` is
/// without that task.
fn better_node(
    source: NodeId,
    scheduler: &Scheduler,
    request: &PlacementRequest,
) -> Option<NodeId> {
    let request = PlacementRequest {
        replaces: Some(ReplacedTask {
            node: source,
            released_spec: None,
        }),
        ..*request
    };

    let target = scheduler.select_node(&request).ok()?;
    if request.recent_failures.contains_key(&target) {
        return None;
    }

    let crowding = scheduler.crowding(&request);
    (crowding(target) < crowding(source)).then_some(target)
}

impl ServiceReconciler<'_> {
    /// Drops the moves whose task is gone or must be replaced anyway, and those whose new task
    /// cannot run on the planned node.
    pub(super) fn drop_obsolete_moves(&mut self, spec: &ServiceSpec, soft_state: &SoftState) {
        if self.is_rollout_active() || self.is_rollout_paused() || spec.has_local_data() {
            self.moves.clear();
            return;
        }

        let mut moves = std::mem::take(&mut self.moves);
        moves.retain(|id, target| self.can_continue_move(*id, *target, soft_state));
        self.moves = moves;
    }

    fn can_continue_move(&self, id: TaskId, target: NodeId, soft_state: &SoftState) -> bool {
        let Some(task) = self.tasks.get(id) else {
            return false;
        };
        if !task.desired.is_live() || self.is_outdated(task) || !self.is_serving(task) {
            return false;
        }

        if self.must_not_move(task) {
            return false;
        }

        let is_target_available = self.nodes.get(&target).is_some_and(NodeInfo::is_available);
        if !is_target_available || self.is_lost(target, soft_state) {
            return false;
        }

        self.tasks
            .live_in_slot(task.slot)
            .filter(|successor| successor.replaces == Some(id))
            .all(|successor| successor.node.is_some() && !self.has_ever_failed(successor.id))
    }
}

//! The leader's soft state: timers and observations, measured with its own monotonic clock.
//!
//! This state is not replicated. It lasts for one term. A new leader starts with only the set of
//! down nodes. In the worst case it repeats a wait that the previous leader had begun.
//!
//! This file has the timers of nodes, canary steps and job runs. `task_timers` has those of tasks,
//! `rebalancing` those of automatic rebalancing, and `rescheduling` limits how fast the tasks of
//! failed nodes are replaced.

mod rebalancing;
mod rescheduling;
mod task_timers;

use super::ENGINE_GRACE;
use super::fencing::PermitTable;
use super::rollback::{PendingRollback, RollbackRequest};
use peer_model::canary::Canary;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::jobs::Run;
use peer_model::nodes::{EngineState, Liveness};
use peer_model::record::RevisionId;
use peer_model::time::{MonoTime, Now};
use peer_scheduler::NodeInfo;
use rebalancing::AutomaticRebalance;
use rescheduling::RescheduleLimiter;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use task_timers::TaskTimers;

/// What the leader has observed during its term.
#[derive(Debug, Default, Clone)]
pub(super) struct SoftState {
    tasks: BTreeMap<TaskId, TaskTimers>,
    /// True once all tasks have been observed.
    has_observed_tasks: bool,
    /// Services whose rollback target is unavailable on this node, and when that was first
    /// observed.
    rollback_target_missing: BTreeMap<ServiceId, MonoTime>,
    /// The latest timed canary step of each service.
    step_timers: BTreeMap<ServiceId, StepTimer>,
    /// The timers of the latest active run of each job.
    run_timers: BTreeMap<ServiceId, RunTimers>,
    /// When each down node was first seen down.
    down: BTreeMap<NodeId, MonoTime>,
    /// When each unreachable engine was first seen unreachable.
    engine_down: BTreeMap<NodeId, MonoTime>,
    /// Since when each available node has been available.
    available: BTreeMap<NodeId, MonoTime>,
    next_rebalance_check: MonoTime,
    /// The last rebalancing that this leader started by itself, for each service.
    rebalanced: BTreeMap<ServiceId, AutomaticRebalance>,
    /// Limits how fast the tasks of lost nodes are replaced.
    pub reschedule_limiter: RescheduleLimiter,
    /// The time-limited permits that tasks with `--stop-after-disconnect` need to run.
    pub permits: PermitTable,
    /// The automatic rollbacks whose result no reconciliation has seen yet.
    pub rollbacks: BTreeMap<ServiceId, PendingRollback>,
}

/// The end of one timed step of a canary release.
#[derive(Debug, Clone)]
struct StepTimer {
    /// The [`Canary::id`] of the release.
    release: RevisionId,
    step: u8,
    end: MonoTime,
}

/// The timers of one run of a scheduled job, a hook or a one-off command. They use the monotonic
/// clock, so that a jump of the wall clock stops no run.
#[derive(Debug, Clone, Copy)]
pub(super) struct RunTimers {
    revision: RevisionId,
    number: u64,
    /// The number of the client's signals at `last_signal`. A signal shows that the client which
    /// started the run is still there.
    signals: u64,
    /// When the run times out.
    pub deadline: MonoTime,
    /// When this leader last saw a new signal from the run's client, or first saw the run.
    pub last_signal: MonoTime,
}

/// Makes `timers` contain exactly the nodes that are in a state. A node that was already in the
/// state keeps its timestamp, and the others get `now`.
fn update_node_timers(
    timers: &mut BTreeMap<NodeId, MonoTime>,
    nodes: &BTreeMap<NodeId, NodeInfo>,
    now: MonoTime,
    is_in_state: impl Fn(&NodeInfo) -> bool,
) {
    let current: BTreeSet<NodeId> = nodes
        .values()
        .filter(|node| is_in_state(node))
        .map(|node| node.id)
        .collect();

    timers.retain(|id, _| current.contains(id));
    for id in current {
        timers.entry(id).or_insert(now);
    }
}

impl SoftState {
    /// Creates the state for a leader whose term starts at `now`. `down` holds the time at which
    /// each down node was first seen down.
    pub fn new(now: MonoTime, down: BTreeMap<NodeId, MonoTime>) -> Self {
        Self {
            permits: PermitTable::new(now),
            down,
            ..Self::default()
        }
    }

    /// Suspends the reconciliation of a service until `request` has a result.
    pub(super) fn await_rollback(&mut self, request: &RollbackRequest) {
        let pending = PendingRollback {
            rejected: request.rejection.revision,
            refusal: None,
        };
        self.rollbacks.insert(request.service, pending);
    }

    /// Records that the service's rollback target is missing, and returns since when it is.
    pub(super) fn observe_missing_rollback_target(
        &mut self,
        service: ServiceId,
        now: MonoTime,
    ) -> MonoTime {
        *self.rollback_target_missing.entry(service).or_insert(now)
    }

    pub(super) fn forget_missing_rollback_target(&mut self, service: ServiceId) {
        self.rollback_target_missing.remove(&service);
    }

    /// Returns when the release's current step ends, if this leader has started its timer.
    pub(super) fn step_end(&self, service: ServiceId, canary: &Canary) -> Option<MonoTime> {
        let timer = self.step_timers.get(&service)?;
        let is_current = timer.release == canary.id && timer.step == canary.step;
        is_current.then_some(timer.end)
    }

    pub(super) fn set_step_end(&mut self, service: ServiceId, canary: &Canary, end: MonoTime) {
        let timer = StepTimer {
            release: canary.id,
            step: canary.step,
            end,
        };
        self.step_timers.insert(service, timer);
    }

    /// Updates and returns the timers of a job's active run.
    pub(super) fn observe_run(&mut self, job: ServiceId, run: &Run, now: Now) -> RunTimers {
        // A new leader continues the timeout, or frequent elections would extend it forever.
        let elapsed = now.wall.since(run.activated.unwrap_or(now.wall));
        let signals = run.client.map_or(0, |client| client.signals);
        let fresh = RunTimers {
            revision: run.revision,
            number: run.number,
            signals,
            deadline: now.mono + run.timeout.saturating_sub(elapsed),
            last_signal: now.mono,
        };

        let timers = self.run_timers.entry(job).or_insert(fresh);
        if timers.revision != run.revision || timers.number != run.number {
            *timers = fresh;
        }
        if timers.signals != signals {
            timers.signals = signals;
            timers.last_signal = now.mono;
        }

        *timers
    }

    /// Returns since when a node has been down or without its engine, if it is.
    pub(super) fn lost_since(&self, node: NodeId) -> Option<MonoTime> {
        let down = self.down.get(&node).copied();
        down.or(self.engine_down_since(node))
    }

    /// Updates the timers of all nodes.
    pub(super) fn observe_nodes(&mut self, nodes: &BTreeMap<NodeId, NodeInfo>, now: MonoTime) {
        update_node_timers(&mut self.down, nodes, now, |node| {
            node.liveness == Liveness::Down && !node.spec.removed
        });
        update_node_timers(&mut self.engine_down, nodes, now, |node| {
            matches!(node.description.engine, EngineState::Unreachable(_))
        });
        update_node_timers(&mut self.available, nodes, now, |node| {
            node.is_available() && !node.has_disk_pressure && !node.is_impaired()
        });
    }

    pub(super) fn down_for(&self, node: NodeId, now: MonoTime) -> Option<Duration> {
        self.down.get(&node).map(|since| now.since(*since))
    }

    /// Returns whether the node's engine has been unreachable for [`ENGINE_GRACE`].
    pub(super) fn is_engine_lost(&self, node: NodeId, now: MonoTime) -> bool {
        self.engine_down
            .get(&node)
            .is_some_and(|since| now.since(*since) >= ENGINE_GRACE)
    }

    pub(super) fn engine_down_since(&self, node: NodeId) -> Option<MonoTime> {
        self.engine_down.get(&node).copied()
    }

    /// Returns the next time at which an unreachable engine's grace period expires.
    pub(super) fn next_engine_grace_end(&self, now: MonoTime) -> Option<MonoTime> {
        self.engine_down
            .values()
            .map(|since| *since + ENGINE_GRACE)
            .filter(|at| *at > now)
            .min()
    }
}

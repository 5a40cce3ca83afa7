//! The leader's soft state: timers and observations measured with its own monotonic clock.
//!
//! This state is not replicated. A new leader starts with only the set of down nodes. In the worst
//! case it repeats a wait that the previous leader had begun.

use super::fencing::PermitTable;
use super::{ENGINE_GRACE, ReconcileInput, Records, TaskFilter};
use peer_model::canary::Canary;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::node::{EngineState, Liveness};
use peer_model::rebalance::Moves;
use peer_model::record::RevisionId;
use peer_model::task::{DesiredState, Slot, Task, TaskPhase, TaskStatus};
use peer_model::time::MonoTime;
use peer_scheduler::NodeInfo;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Losing more than a third of the nodes within this window is a mass failure. A problem on the
/// leader itself is then more likely than real failures.
const MASS_FAILURE_WINDOW: Duration = Duration::from_secs(10);
/// Delay before tasks are rescheduled after a mass failure. If this node is still the leader
/// afterwards, a majority has granted or renewed its lease in the meantime, so the problem is not
/// local.
const MASS_FAILURE_DELAY: Duration = Duration::from_millis(750);
/// Rate limit for rescheduling tasks from lost nodes. The limit is a tenth of all live tasks if
/// that is higher.
const RESCHEDULES_PER_SECOND: usize = 5;
const RESCHEDULE_PERIOD: Duration = Duration::from_secs(1);
/// Number of checks for automatic rebalancing per rebalancing delay.
const REBALANCE_CHECKS: u32 = 6;
/// A node is flapping if it needs a service's tasks again within this many rebalancing delays.
const FLAPPING_DELAYS: u32 = 20;
/// The longest pause between two automatic rebalancings of a service.
const MAX_REBALANCE_PAUSE: Duration = Duration::from_secs(6 * 60 * 60);

/// What the leader has observed during its term.
#[derive(Debug, Default, Clone)]
pub(super) struct SoftState {
    tasks: BTreeMap<TaskId, TaskTimers>,
    /// True once all tasks have been observed.
    has_observed_tasks: bool,
    /// Services whose rollback target is unavailable on this node, and when that was first
    /// observed.
    rollback_target_missing: BTreeMap<ServiceId, MonoTime>,
    /// The latest timed canary step of each service: the release, the step and its end.
    step_ends: BTreeMap<ServiceId, (RevisionId, u8, MonoTime)>,
    /// When each down node was first seen down.
    down: BTreeMap<NodeId, MonoTime>,
    /// When each unreachable engine was first seen unreachable.
    engine_down: BTreeMap<NodeId, MonoTime>,
    /// Since when each available node has been available.
    available: BTreeMap<NodeId, MonoTime>,
    next_rebalance_check: MonoTime,
    /// The last rebalancing that this leader started by itself, for each service.
    rebalanced: BTreeMap<ServiceId, AutomaticRebalance>,
    reschedule_period_start: Option<MonoTime>,
    reschedule_tokens: usize,
    reschedule_suspended_until: Option<MonoTime>,
    /// Run permits of at-most-once tasks.
    pub permits: PermitTable,
}

/// The time at which a task entered each of its current states. `None` if it is not in that state.
#[derive(Debug, Default, Clone)]
struct TaskTimers {
    /// The task's service and slot, which are needed after its record is deleted.
    slot: Option<(ServiceId, Slot)>,
    /// The task's attempt number when this leader first reconciled. Earlier leaders have already
    /// evaluated the failures before that.
    initial_attempt: u32,
    running: Option<MonoTime>,
    /// The longest uninterrupted time that the task ran before its latest failure or stop.
    longest_run: Option<Duration>,
    starting: Option<MonoTime>,
    /// The desired state is shutdown or remove, but the node has not reported the end yet.
    stopping: Option<MonoTime>,
    ended: Option<MonoTime>,
    unplaced: Option<MonoTime>,
}

impl TaskTimers {
    fn observe(&mut self, task: &Task, phase: TaskPhase, now: MonoTime) {
        if phase != TaskPhase::Running {
            self.longest_run = self
                .longest_run
                .max(self.running.map(|since| now.since(since)));
        }
        let update_timer = |since: &mut Option<MonoTime>, condition: bool| {
            *since = condition.then_some(since.unwrap_or(now))
        };
        let (is_live, has_ended) = (task.desired.is_live(), phase >= TaskPhase::Complete);
        let is_created = matches!(phase, TaskPhase::Ready | TaskPhase::Starting);
        update_timer(&mut self.running, phase == TaskPhase::Running);
        update_timer(
            &mut self.starting,
            is_created && task.desired == DesiredState::Running,
        );
        update_timer(&mut self.stopping, !is_live && !has_ended);
        update_timer(&mut self.ended, has_ended);
        update_timer(&mut self.unplaced, is_live && task.node.is_none());
    }
}

/// An automatic rebalancing, and the pause before the next one.
#[derive(Debug, Clone)]
struct AutomaticRebalance {
    moves: Moves,
    started: MonoTime,
    pause: Duration,
}

/// Makes `current` the key set of `map`. Existing keys keep their timestamp, and new keys get
/// `now`.
fn sync_timestamps<K: Ord + Copy>(
    map: &mut BTreeMap<K, MonoTime>,
    current: &BTreeSet<K>,
    now: MonoTime,
) {
    map.retain(|key, _| current.contains(key));
    for key in current {
        map.entry(*key).or_insert(now);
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

    /// Updates the timers of all tasks, and drops those of deleted tasks.
    pub(super) fn observe_all_tasks(&mut self, records: &dyn Records, now: MonoTime) {
        self.tasks.retain(|id, _| records.task(*id).is_some());
        self.step_ends.retain(|service, _| {
            records
                .rollout(*service)
                .is_some_and(|r| r.active_canary().is_some())
        });
        records
            .tasks(TaskFilter::All)
            .for_each(|task| self.observe_task(task, records.status(task), now));
        self.has_observed_tasks = true;
    }

    /// Updates the timers of one task.
    pub(super) fn observe_task(&mut self, task: &Task, status: Option<&TaskStatus>, now: MonoTime) {
        let timers = self.tasks.entry(task.id).or_default();
        timers.slot = Some((task.service, task.slot));
        if !self.has_observed_tasks {
            timers.initial_attempt = status.map_or(0, |status| status.attempt);
        }
        timers.observe(
            task,
            status.map_or(TaskPhase::Pending, |status| status.phase),
            now,
        );
    }

    /// Drops the timers of a deleted task, and returns its service and slot.
    pub(super) fn forget_task(&mut self, task: TaskId) -> Option<(ServiceId, Slot)> {
        self.tasks.remove(&task)?.slot
    }

    /// Records whether the service's rollback target is missing, and returns since when it is.
    pub(super) fn observe_rollback_target(
        &mut self,
        service: ServiceId,
        is_missing: bool,
        now: MonoTime,
    ) -> Option<MonoTime> {
        if !is_missing {
            self.rollback_target_missing.remove(&service);
        }
        is_missing.then(|| *self.rollback_target_missing.entry(service).or_insert(now))
    }

    /// Returns when the release's current step ends, if this leader has started its timer.
    pub(super) fn step_end(&self, service: ServiceId, canary: &Canary) -> Option<MonoTime> {
        let (id, step, end) = *self.step_ends.get(&service)?;
        ((id, step) == (canary.id, canary.step)).then_some(end)
    }

    pub(super) fn set_step_end(&mut self, service: ServiceId, canary: &Canary, end: MonoTime) {
        self.step_ends
            .insert(service, (canary.id, canary.step, end));
    }

    /// Updates the timers of all nodes.
    pub(super) fn observe_nodes(&mut self, nodes: &BTreeMap<NodeId, NodeInfo>, now: MonoTime) {
        let down = nodes
            .values()
            .filter(|n| n.liveness == Liveness::Down && !n.spec.removed)
            .map(|n| n.id);
        sync_timestamps(&mut self.down, &down.collect(), now);
        let engine_down = nodes
            .values()
            .filter(|n| matches!(n.description.engine, EngineState::Unreachable(_)))
            .map(|n| n.id);
        sync_timestamps(&mut self.engine_down, &engine_down.collect(), now);
        let available = nodes
            .values()
            .filter(|n| n.is_available() && !n.has_disk_pressure)
            .map(|n| n.id);
        sync_timestamps(&mut self.available, &available.collect(), now);
    }

    /// Returns whether the task has run for `duration` without interruption, either now or before a
    /// failure.
    pub(super) fn has_run_for(&self, task: TaskId, duration: Duration, now: MonoTime) -> bool {
        let Some(timers) = self.tasks.get(&task) else {
            return false;
        };
        timers
            .running
            .map(|since| now.since(since))
            .max(timers.longest_run)
            .is_some_and(|longest_run| longest_run >= duration)
    }

    /// Returns whether the task is failed now or has restarted since this leader took over.
    pub(super) fn has_failed(&self, status: &TaskStatus) -> bool {
        let initial_attempt = self
            .tasks
            .get(&status.task)
            .map_or(0, |timers| timers.initial_attempt);
        status.phase >= TaskPhase::Failed || status.attempt > initial_attempt
    }

    pub(super) fn running_since(&self, task: TaskId) -> Option<MonoTime> {
        self.tasks.get(&task)?.running
    }

    pub(super) fn starting_since(&self, task: TaskId) -> Option<MonoTime> {
        self.tasks.get(&task)?.starting
    }

    pub(super) fn stopping_since(&self, task: TaskId) -> Option<MonoTime> {
        self.tasks.get(&task)?.stopping
    }

    pub(super) fn ended_since(&self, task: TaskId) -> Option<MonoTime> {
        self.tasks.get(&task)?.ended
    }

    pub(super) fn unplaced_since(&self, task: TaskId) -> Option<MonoTime> {
        self.tasks.get(&task)?.unplaced
    }

    pub(super) fn down_for(&self, node: NodeId, now: MonoTime) -> Option<Duration> {
        self.down.get(&node).map(|since| now.since(*since))
    }

    pub(super) fn is_engine_lost(&self, node: NodeId, now: MonoTime) -> bool {
        self.engine_down
            .get(&node)
            .is_some_and(|since| now.since(*since) >= ENGINE_GRACE)
    }

    pub(super) fn engine_down_since(&self, node: NodeId) -> Option<MonoTime> {
        self.engine_down.get(&node).copied()
    }

    pub(super) fn next_rebalance_check(&self) -> MonoTime {
        self.next_rebalance_check
    }

    /// Returns whether a check for automatic rebalancing is due, and schedules the next one if so.
    pub(super) fn take_rebalance_check(&mut self, input: &ReconcileInput, now: MonoTime) -> bool {
        let is_due = self.next_rebalance_check <= now;
        if is_due {
            self.next_rebalance_check = now + input.rebalance_delay / REBALANCE_CHECKS;
            self.rebalanced
                .retain(|service, _| input.records.service(*service).is_some());
        }
        is_due
    }

    pub(super) fn is_stable(&self, node: NodeId, delay: Duration, now: MonoTime) -> bool {
        self.available.get(&node).is_some_and(|since| {
            now.since(*since) >= delay || is_injected(Bug::RebalancesToUnstableNode)
        })
    }

    /// Starts the pause before the service's next automatic rebalancing. The pause doubles if a task
    /// is moved again, because the earlier attempt must have failed. It also doubles if a node that
    /// recently received tasks needs them again, because that node keeps failing.
    pub(super) fn record_rebalance(
        &mut self,
        service: ServiceId,
        moves: &Moves,
        delay: Duration,
        now: MonoTime,
    ) {
        let targets: BTreeSet<&NodeId> = moves.values().collect();
        let has_failed = |last: &&AutomaticRebalance| {
            let is_recent = now.since(last.started) < last.pause + delay * FLAPPING_DELAYS;
            last.moves
                .iter()
                .any(|(task, node)| moves.contains_key(task) || is_recent && targets.contains(node))
        };
        let failed = self.rebalanced.get(&service).filter(has_failed);
        let pause = failed.map_or(delay, |last| (last.pause * 2).min(MAX_REBALANCE_PAUSE));
        self.rebalanced.insert(
            service,
            AutomaticRebalance {
                moves: moves.clone(),
                started: now,
                pause,
            },
        );
    }

    pub(super) fn may_rebalance(&self, service: ServiceId, now: MonoTime) -> bool {
        self.rebalanced
            .get(&service)
            .is_none_or(|last| now.since(last.started) >= last.pause)
    }

    /// Returns the next time at which an unreachable engine's grace period expires.
    pub(super) fn next_engine_loss(&self, now: MonoTime) -> Option<MonoTime> {
        self.engine_down
            .values()
            .map(|since| *since + ENGINE_GRACE)
            .filter(|at| *at > now)
            .min()
    }

    /// Suspends rescheduling after a mass failure. Returns true if the suspension has changed.
    pub(super) fn update_reschedule_suspension(
        &mut self,
        nodes: &BTreeMap<NodeId, NodeInfo>,
        now: MonoTime,
    ) -> bool {
        let recent: Vec<MonoTime> = self
            .down
            .values()
            .copied()
            .filter(|since| now.since(*since) < MASS_FAILURE_WINDOW)
            .collect();
        // A single failed node is never a mass failure, even in a small cluster.
        let is_mass_failure = recent.len() >= 2
            && recent.len() * 3 > nodes.values().filter(|n| !n.spec.removed).count();
        let suspended_until = recent
            .into_iter()
            .max()
            .filter(|_| is_mass_failure)
            .map(|last| last + MASS_FAILURE_DELAY);
        std::mem::replace(&mut self.reschedule_suspended_until, suspended_until) != suspended_until
    }

    /// Takes one token from the rescheduling rate limit, or returns the time at which to retry.
    pub(super) fn take_reschedule_token(
        &mut self,
        records: &dyn Records,
        now: MonoTime,
    ) -> Result<(), MonoTime> {
        if let Some(until) = self.reschedule_suspended_until.filter(|until| *until > now) {
            return Err(until);
        }
        if self
            .reschedule_period_start
            .is_none_or(|since| now.since(since) >= RESCHEDULE_PERIOD)
        {
            let tasks = records
                .tasks(TaskFilter::All)
                .filter(|task| task.desired.is_live())
                .count();
            self.reschedule_period_start = Some(now);
            self.reschedule_tokens = RESCHEDULES_PER_SECOND.max(tasks / 10);
        }
        if self.reschedule_tokens == 0 {
            return Err(self
                .reschedule_period_start
                .map_or(now, |since| since + RESCHEDULE_PERIOD));
        }
        self.reschedule_tokens -= 1;
        Ok(())
    }
}

//! The leader's soft state: timers and observations measured with its own monotonic clock.
//!
//! This state is not replicated. A new leader starts with only the set of down nodes. In the worst
//! case it repeats a wait that the previous leader had begun.
//!
//! A *term* is one period of leadership. To *reschedule* a task is to replace it because its node
//! is lost. The [crate's documentation](crate#terms) defines *slot*, *attempt*, *live*, *lost* and
//! *run permit*.
//!
//! The *rebalancing delay* is how long a node must have been ready before tasks are moved to it
//! automatically. The other times of automatic rebalancing are derived from it.

use super::fencing::PermitTable;
use super::rollback::{PendingRollback, RollbackRequest};
use super::{ENGINE_GRACE, ReconcileInput, Records, TaskFilter};
use peer_model::canary::Canary;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::jobs::Run;
use peer_model::nodes::{EngineState, Liveness};
use peer_model::record::RevisionId;
use peer_model::services::progress::RolloutVerdict;
use peer_model::services::rebalance::Moves;
use peer_model::tasks::{DesiredState, Slot, Task, TaskPhase, TaskStatus};
use peer_model::time::{MonoTime, Now};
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
    /// Run permits of at-most-once tasks.
    pub permits: PermitTable,
    /// The automatic rollbacks whose result no reconciliation has seen yet.
    pub rollbacks: BTreeMap<ServiceId, PendingRollback>,
}

/// The time at which a task entered each of its current states. `None` if it is not in that state.
#[derive(Debug, Default, Clone)]
struct TaskTimers {
    /// The task's service and slot, which are needed after its record is deleted.
    slot: Option<(ServiceId, Slot)>,
    /// The first attempt whose failure counts against a rollout. An earlier leader, or an earlier
    /// rollout, has evaluated the attempts before it.
    initial_attempt: u32,
    running: Option<MonoTime>,
    /// True if an earlier leader found the task stable, and it has been running ever since.
    was_stable: bool,
    /// The longest uninterrupted time that the task ran before its latest failure or stop.
    longest_run: Option<Duration>,
    /// The container is created and should run, but the task is not serving yet.
    starting: Option<MonoTime>,
    /// The container runs, and some of its probed ports are closed.
    ports_closed: Option<MonoTime>,
    /// The desired state is shutdown or remove, but the node has not reported the exit yet.
    stopping: Option<MonoTime>,
    /// The current attempt has ended.
    ended: Option<MonoTime>,
    /// The task is live, but has no node.
    unplaced: Option<MonoTime>,
}

impl TaskTimers {
    fn observe(&mut self, task: &Task, status: Option<&TaskStatus>, now: MonoTime) {
        let phase = status.map_or(TaskPhase::Pending, |status| status.phase);
        let is_running = phase == TaskPhase::Running;
        if !is_running {
            let last_run = self.running.map(|since| now.since(since));
            self.longest_run = self.longest_run.max(last_run);
            self.was_stable = false;
        }

        let is_live = task.desired.is_live();
        // The phases from `Complete` on are `Complete`, `Shutdown`, `Failed` and `Rejected`.
        let has_ended = phase >= TaskPhase::Complete;
        let has_exited = status.is_some_and(TaskStatus::has_exited);
        let is_created = matches!(phase, TaskPhase::Ready | TaskPhase::Starting);
        let is_starting = is_created && task.desired == DesiredState::Running;
        let has_closed_port = status.is_some_and(|status| !status.closed_ports.is_empty());

        update_timer(&mut self.running, is_running, now);
        update_timer(&mut self.ports_closed, has_closed_port && !has_ended, now);
        update_timer(&mut self.starting, is_starting, now);
        update_timer(&mut self.stopping, !is_live && !has_exited, now);
        update_timer(&mut self.ended, has_ended, now);
        update_timer(&mut self.unplaced, is_live && task.node.is_none(), now);
    }
}

/// Starts a timer when its state is entered, and clears it when the state is left.
fn update_timer(since: &mut Option<MonoTime>, is_in_state: bool, now: MonoTime) {
    if !is_in_state {
        *since = None;
    } else if since.is_none() {
        *since = Some(now);
    }
}

/// The end of one timed step of a canary release.
#[derive(Debug, Clone)]
struct StepTimer {
    /// The [`Canary::id`] of the release.
    release: RevisionId,
    step: u8,
    end: MonoTime,
}

/// The timers of one recorded run. They use the monotonic clock, so that a jump of the wall clock
/// stops no run.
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

/// An automatic rebalancing, and the pause before the next one.
#[derive(Debug, Clone)]
struct AutomaticRebalance {
    /// The tasks that were moved, each with its new node.
    moves: Moves,
    started: MonoTime,
    pause: Duration,
}

impl AutomaticRebalance {
    /// Returns whether the next `moves` show that this rebalancing has failed. `delay` is how long
    /// a node must have been ready before it receives tasks.
    fn has_failed(&self, moves: &Moves, delay: Duration, now: MonoTime) -> bool {
        // A move that succeeds replaces its task, so the same task cannot be moved again.
        if self.moves.keys().any(|task| moves.contains_key(task)) {
            return true;
        }

        // A node that recently received tasks and needs them again keeps failing.
        let is_recent = now.since(self.started) < self.pause + delay * FLAPPING_DELAYS;
        let targets: BTreeSet<&NodeId> = moves.values().collect();
        is_recent && self.moves.values().any(|node| targets.contains(node))
    }
}

/// Rate limiter for rescheduling the tasks of lost nodes.
#[derive(Debug, Default, Clone)]
pub(super) struct RescheduleLimiter {
    /// The end of the current period, in which `tokens` more tasks may be rescheduled.
    period_end: MonoTime,
    tokens: usize,
    /// No task is rescheduled before this time, because of a mass failure.
    suspended_until: Option<MonoTime>,
}

impl RescheduleLimiter {
    /// Takes the token for one task, or returns the time at which to retry.
    pub fn take_token(&mut self, records: &dyn Records, now: MonoTime) -> Result<(), MonoTime> {
        if let Some(until) = self.suspended_until
            && until > now
        {
            return Err(until);
        }

        if now >= self.period_end {
            let live_tasks = records
                .tasks(TaskFilter::All)
                .filter(|task| task.desired.is_live())
                .count();
            self.period_end = now + RESCHEDULE_PERIOD;
            self.tokens = RESCHEDULES_PER_SECOND.max(live_tasks / 10);
        }

        if self.tokens == 0 {
            return Err(self.period_end);
        }
        self.tokens -= 1;
        Ok(())
    }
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

    /// Updates the timers of all tasks, and drops those of deleted tasks.
    pub(super) fn observe_all_tasks(&mut self, records: &dyn Records, now: MonoTime) {
        self.tasks.retain(|id, _| records.task(*id).is_some());
        self.run_timers
            .retain(|job, _| records.service(*job).is_some());
        self.step_timers.retain(|service, _| {
            let rollout = records.rollout(*service);
            rollout.is_some_and(|rollout| rollout.active_canary().is_some())
        });

        for task in records.tasks(TaskFilter::All) {
            // In its first pass, a new leader marks the tasks of converged services as stable, so
            // that it does not monitor them again.
            if !self.has_observed_tasks {
                let verdict = records
                    .progress(task.service)
                    .map(|progress| &progress.tasks);
                let timers = self.tasks.entry(task.id).or_default();
                timers.was_stable = verdict == Some(&RolloutVerdict::Converged);
            }

            self.observe_task(task, records.status(task), now);
        }
        self.has_observed_tasks = true;
    }

    /// Updates the timers of one task.
    pub(super) fn observe_task(&mut self, task: &Task, status: Option<&TaskStatus>, now: MonoTime) {
        let timers = self.tasks.entry(task.id).or_default();
        timers.slot = Some((task.service, task.slot));
        if !self.has_observed_tasks {
            timers.initial_attempt = status.map_or(0, |status| status.attempt);
        }

        timers.observe(task, status, now);
    }

    /// Drops the timers of a deleted task, and returns its service and slot so that the caller can
    /// reconcile that slot.
    pub(super) fn forget_task(&mut self, task: TaskId) -> Option<(ServiceId, Slot)> {
        self.tasks.remove(&task)?.slot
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

    /// Returns whether the task has run for `duration` without interruption, either now or before a
    /// failure.
    pub(super) fn has_run_for(&self, task: TaskId, duration: Duration, now: MonoTime) -> bool {
        let Some(timers) = self.tasks.get(&task) else {
            return false;
        };

        let current_run = timers.running.map(|since| now.since(since));
        let longest_run = current_run.max(timers.longest_run);
        longest_run.is_some_and(|run| run >= duration)
    }

    /// Returns whether an attempt that counts against a rollout has ended. A reboot does not count.
    pub(super) fn has_failed(&self, status: &TaskStatus) -> bool {
        let initial_attempt = self
            .tasks
            .get(&status.task)
            .map_or(0, |timers| timers.initial_attempt);
        status.has_ended_by_itself_since(initial_attempt)
    }

    /// Lets only the task's future failures count against a rollout.
    pub(super) fn forget_failures(&mut self, status: &TaskStatus) {
        if let Some(timers) = self.tasks.get_mut(&status.task) {
            timers.initial_attempt = if status.has_ended() {
                status.attempt.saturating_add(1)
            } else {
                status.attempt
            };
        }
    }

    /// Returns whether an earlier leader found the task stable, and it has been running ever since.
    pub(super) fn was_stable_before_term(&self, task: TaskId) -> bool {
        self.tasks
            .get(&task)
            .is_some_and(|timers| timers.was_stable)
    }

    pub(super) fn running_since(&self, task: TaskId) -> Option<MonoTime> {
        self.tasks.get(&task)?.running
    }

    pub(super) fn starting_since(&self, task: TaskId) -> Option<MonoTime> {
        self.tasks.get(&task)?.starting
    }

    pub(super) fn ports_closed_since(&self, task: TaskId) -> Option<MonoTime> {
        self.tasks.get(&task)?.ports_closed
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

    /// Returns whether the node's engine has been unreachable for [`ENGINE_GRACE`].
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
        if now < self.next_rebalance_check {
            return false;
        }

        self.next_rebalance_check = now + input.rebalance_delay / REBALANCE_CHECKS;
        self.rebalanced
            .retain(|service, _| input.records.service(*service).is_some());
        true
    }

    /// Returns whether the node has been available, and able to run new tasks, for `delay`.
    pub(super) fn is_stable(&self, node: NodeId, delay: Duration, now: MonoTime) -> bool {
        self.available.get(&node).is_some_and(|since| {
            now.since(*since) >= delay || is_injected(Bug::RebalancesToUnstableNode)
        })
    }

    /// Starts the pause before the service's next automatic rebalancing. The pause is `delay`, and
    /// doubles with each consecutive rebalancing that has failed.
    pub(super) fn record_rebalance(
        &mut self,
        service: ServiceId,
        moves: &Moves,
        delay: Duration,
        now: MonoTime,
    ) {
        let pause = match self.rebalanced.get(&service) {
            Some(last) if last.has_failed(moves, delay, now) => {
                (last.pause * 2).min(MAX_REBALANCE_PAUSE)
            }
            _ => delay,
        };

        let rebalance = AutomaticRebalance {
            moves: moves.clone(),
            started: now,
            pause,
        };
        self.rebalanced.insert(service, rebalance);
    }

    /// Returns whether the pause after the service's last automatic rebalancing has ended.
    pub(super) fn may_rebalance(&self, service: ServiceId, now: MonoTime) -> bool {
        self.rebalanced
            .get(&service)
            .is_none_or(|last| now.since(last.started) >= last.pause)
    }

    /// Returns the next time at which an unreachable engine's grace period expires.
    pub(super) fn next_engine_grace_end(&self, now: MonoTime) -> Option<MonoTime> {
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
        let suspended_until = self
            .latest_mass_failure(nodes, now)
            .map(|at| at + MASS_FAILURE_DELAY);

        let has_changed = self.reschedule_limiter.suspended_until != suspended_until;
        self.reschedule_limiter.suspended_until = suspended_until;
        has_changed
    }

    /// Returns when the last node went down, if the recent failures amount to a mass failure.
    fn latest_mass_failure(
        &self,
        nodes: &BTreeMap<NodeId, NodeInfo>,
        now: MonoTime,
    ) -> Option<MonoTime> {
        let recent_failures: Vec<MonoTime> = self
            .down
            .values()
            .copied()
            .filter(|since| now.since(*since) < MASS_FAILURE_WINDOW)
            .collect();

        // A single failed node is never a mass failure, even in a small cluster.
        if recent_failures.len() < 2 {
            return None;
        }

        let members = nodes.values().filter(|node| !node.spec.removed).count();
        if recent_failures.len() * 3 <= members {
            return None;
        }

        recent_failures.into_iter().max()
    }
}

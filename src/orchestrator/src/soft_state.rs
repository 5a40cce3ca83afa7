//! The leader's soft state: timers and observations measured with its own monotonic clock.
//!
//! This state is not replicated. A new leader starts with only the set of down nodes. In the worst
//! case it repeats a wait that the previous leader had begun.

use super::fencing::Permits;
use super::*;

/// Losing more than a third of the nodes within this window is a mass failure. It more likely
/// indicates a problem on the leader itself.
const MASS_WINDOW: Duration = Duration::from_secs(10);
/// Delay before tasks are rescheduled after a mass failure. If this node is still the leader
/// afterwards, a majority has granted or renewed its lease in the meantime, so the problem is not
/// local.
const MASS_WAIT: Duration = Duration::from_millis(750);
/// Rate limit for rescheduling tasks from lost nodes. The limit is a tenth of all live tasks if
/// that is higher.
const MOVES_PER_SECOND: usize = 5;
const MOVE_PERIOD: Duration = Duration::from_secs(1);
/// An idle service is reconciled again after this interval, in case a change went unnoticed.
const REST_LIMIT: Duration = Duration::from_secs(30);

/// The leader's unreplicated state, kept between calls to [`reconcile`].
#[derive(Debug, Default, Clone)]
pub struct Memory {
    tasks: BTreeMap<TaskId, Seen>,
    /// Each task's attempt number when this leader first reconciled. Earlier leaders have already
    /// evaluated the failures before that.
    attempts: Option<BTreeMap<TaskId, u32>>,
    /// Services whose rollback target is unavailable on this node, and when that was first
    /// observed.
    lost_way: BTreeMap<ServiceId, Mono>,
    down: BTreeMap<NodeId, Mono>,
    engine_down: BTreeMap<NodeId, Mono>,
    moves_since: Option<Mono>,
    moves_left: usize,
    hold_moves_until: Option<Mono>,
    at_rest: BTreeMap<ServiceId, Rest>,
    /// Run permits of at-most-once tasks.
    pub permits: Permits,
}

/// The time at which a task entered each of its current states. `None` if it is not in that state.
#[derive(Debug, Default, Clone)]
struct Seen {
    running: Option<Mono>,
    /// The longest uninterrupted time that the task ran before its latest failure or stop.
    ran: Option<Duration>,
    starting: Option<Mono>,
    /// The desired state is shutdown or remove, but the node has not reported the end yet.
    stopping: Option<Mono>,
    ended: Option<Mono>,
    unplaced: Option<Mono>,
}

impl Seen {
    fn observe(&mut self, task: &Task, phase: TaskPhase, now: Mono) {
        if phase != TaskPhase::Running {
            self.ran = self.ran.max(self.running.map(|since| now.since(since)));
        }
        let note = |since: &mut Option<Mono>, holds: bool| *since = holds.then_some(since.unwrap_or(now));
        let (is_live, has_ended) = (task.desired.is_live(), phase >= TaskPhase::Complete);
        let is_made = matches!(phase, TaskPhase::Ready | TaskPhase::Starting);
        note(&mut self.running, phase == TaskPhase::Running);
        note(&mut self.starting, is_made && task.desired == Desired::Running);
        note(&mut self.stopping, !is_live && !has_ended);
        note(&mut self.ended, has_ended);
        note(&mut self.unplaced, is_live && task.node.is_none());
    }
}

/// Marks a service whose last reconciliation produced no changes. It is skipped until it is marked
/// dirty.
#[derive(Debug, Clone, Copy)]
struct Rest {
    since: Mono,
    /// The service's next timer, at which it must be reconciled even if nothing else has changed.
    wake: Option<Mono>,
}

/// Makes `current` the key set of `map`. Existing keys keep their timestamp, and new keys get
/// `now`.
fn keep<K: Ord + Copy>(map: &mut BTreeMap<K, Mono>, holds: &BTreeSet<K>, now: Mono) {
    map.retain(|key, _| holds.contains(key));
    for key in holds {
        map.entry(*key).or_insert(now);
    }
}

impl Memory {
    /// Creates the state for a leader whose term starts at `now`. `down` holds the time at which
    /// each down node was first seen down.
    pub fn since(now: Mono, down: BTreeMap<NodeId, Mono>) -> Self {
        Self { permits: Permits::new(now), down, ..Self::default() }
    }

    /// Marks a service as changed, so that the next call to [`reconcile`] processes it.
    pub fn stir(&mut self, service: ServiceId) {
        self.at_rest.remove(&service);
    }

    /// Marks all services as changed, for example after a node has changed.
    pub fn stir_all(&mut self) {
        self.at_rest.clear();
    }

    /// Returns `Some` if the service is idle and can be skipped. The inner value is its next timer,
    /// if any.
    pub(super) fn rests(&self, service: ServiceId, now: Mono) -> Option<Option<Mono>> {
        let rest = self.at_rest.get(&service)?;
        let over = now.since(rest.since) >= REST_LIMIT || rest.wake.is_some_and(|at| at <= now);
        (!over).then_some(rest.wake)
    }

    pub(super) fn rest(&mut self, service: ServiceId, wake: Option<Mono>, now: Mono) {
        self.at_rest.insert(service, Rest { since: now, wake });
    }

    /// Updates the timers of tasks, nodes and rollbacks from the current state.
    pub(super) fn observe(&mut self, view: &View, now: Mono) {
        let tasks = || view.services.values().flat_map(|s| &s.tasks);
        self.attempts.get_or_insert_with(|| tasks().filter_map(|(t, s)| Some((t.id, (*s)?.attempt))).collect());
        for (service, state) in &view.services {
            if self.rests(*service, now).is_some() {
                continue;
            }
            for (task, status) in &state.tasks {
                let phase = status.map_or(TaskPhase::Pending, |s| s.phase);
                self.tasks.entry(task.id).or_default().observe(task, phase, now);
            }
        }
        if self.tasks.len() > tasks().count() {
            let there: BTreeSet<TaskId> = tasks().map(|(task, _)| task.id).collect();
            self.tasks.retain(|task, _| there.contains(task));
        }
        let lost_way = view.services.iter().filter(|(_, state)| state.lacks_the_way_back()).map(|(id, _)| *id);
        keep(&mut self.lost_way, &lost_way.collect(), now);
        let down = view.nodes.values().filter(|n| n.liveness == Liveness::Down && !n.policy.removed).map(|n| n.id);
        keep(&mut self.down, &down.collect(), now);
        let engine_down =
            view.nodes.values().filter(|n| matches!(n.fact.engine, EngineState::Unreachable(_))).map(|n| n.id);
        keep(&mut self.engine_down, &engine_down.collect(), now);
    }

    /// Returns whether the task has run for `duration` without interruption, either now or before a
    /// failure.
    pub(super) fn has_run_for(&self, task: TaskId, long: Duration, now: Mono) -> bool {
        let Some(seen) = self.tasks.get(&task) else { return false };
        seen.running.map(|since| now.since(since)).max(seen.ran).is_some_and(|ran| ran >= long)
    }

    /// Returns whether the task is failed now or has restarted since this leader took over.
    pub(super) fn has_failed(&self, task: &TaskStatus) -> bool {
        let before = self.attempts.as_ref().and_then(|attempts| attempts.get(&task.task));
        task.phase >= TaskPhase::Failed || task.attempt > before.copied().unwrap_or_default()
    }

    pub(super) fn running_since(&self, task: TaskId) -> Option<Mono> {
        self.tasks.get(&task)?.running
    }

    pub(super) fn starting_since(&self, task: TaskId) -> Option<Mono> {
        self.tasks.get(&task)?.starting
    }

    pub(super) fn stopping_since(&self, task: TaskId) -> Option<Mono> {
        self.tasks.get(&task)?.stopping
    }

    pub(super) fn ended_since(&self, task: TaskId) -> Option<Mono> {
        self.tasks.get(&task)?.ended
    }

    pub(super) fn unplaced_since(&self, task: TaskId) -> Option<Mono> {
        self.tasks.get(&task)?.unplaced
    }

    pub(super) fn lost_way_since(&self, service: ServiceId) -> Option<Mono> {
        self.lost_way.get(&service).copied()
    }

    pub(super) fn down_for(&self, node: NodeId, now: Mono) -> Option<Duration> {
        self.down.get(&node).map(|since| now.since(*since))
    }

    pub(super) fn engine_gone(&self, node: NodeId, now: Mono) -> bool {
        self.engine_down.get(&node).is_some_and(|since| now.since(*since) >= ENGINE_GRACE)
    }

    /// Returns the next time at which an unreachable engine's grace period expires.
    pub(super) fn next_engine_loss(&self, now: Mono) -> Option<Mono> {
        self.engine_down.values().map(|since| *since + ENGINE_GRACE).filter(|at| *at > now).min()
    }

    /// Refills the rate limit for rescheduling tasks from lost nodes, and suspends rescheduling
    /// after a mass failure.
    pub(super) fn begin_moves(&mut self, view: &View, now: Mono) {
        let recent: Vec<Mono> = self.down.values().copied().filter(|since| now.since(*since) < MASS_WINDOW).collect();
        // A single failed node is never a mass failure, even in a small cluster.
        let mass = recent.len() >= 2 && recent.len() * 3 > view.nodes.values().filter(|n| !n.policy.removed).count();
        let hold = recent.into_iter().max().filter(|_| mass).map(|last| last + MASS_WAIT);
        if std::mem::replace(&mut self.hold_moves_until, hold) != hold {
            // The suspension can end earlier than the services' timers, because old failures leave
            // the window.
            self.stir_all();
        }
        if self.moves_since.is_none_or(|since| now.since(since) >= MOVE_PERIOD) {
            let tasks: usize =
                view.services.values().map(|s| s.tasks.iter().filter(|(t, _)| t.desired.is_live()).count()).sum();
            self.moves_since = Some(now);
            self.moves_left = MOVES_PER_SECOND.max(tasks / 10);
        }
    }

    /// Takes one token from the rescheduling rate limit, or returns the time at which to retry.
    pub(super) fn take_move(&mut self, now: Mono) -> Result<(), Mono> {
        if let Some(until) = self.hold_moves_until.filter(|until| *until > now) {
            return Err(until);
        }
        if self.moves_left == 0 {
            return Err(self.moves_since.map_or(now, |since| since + MOVE_PERIOD));
        }
        self.moves_left -= 1;
        Ok(())
    }
}

//! The state machine of one task, from assignment through each attempt.
//!
//! Each call to [`TaskMachine::advance`] compares the desired state with the observed state and
//! takes as many steps as possible. Related code is in `engine_ops.rs` (operation results),
//! `stop.rs` (shutdown) and `adopt.rs` (agent restart).

use super::engine_ops::{Flight, Kind};
use super::container_config::{container_name, plan};
use super::restart::History;
use super::{Assignment, World};
use peer_model::engine::*;
use peer_model::ids::{NodeId, TaskId};
use peer_model::injected_bugs::{Bug, is_planted};
use peer_model::limits::{PULL_TIMEOUT, START_TIMEOUT};
use peer_model::spec::{Protocol, ServiceSpec};
use peer_model::task::{Desired, TaskPhase, TaskStatus};
use peer_model::time::{Mono, Now};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Timeout of the engine's start operation.
const OP_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of the create operation, which is slow if a volume must be populated. When the operation
/// is repeated, the engine driver waits for the container that is still being created.
const CREATE_AGAIN: Duration = Duration::from_secs(120);
/// Extra time, beyond a probe's own timeout, before its response counts as lost.
const PROBE_SLACK: Duration = Duration::from_secs(5);
/// Maximum duration of one probe, so that a lost response does not use up the attempt's start
/// timeout.
const PROBE_WITHIN: Duration = Duration::from_secs(20);
/// Duration of the first probe. After it, the status shows that the task is waiting for its port.
const FIRST_PROBE: Duration = Duration::from_secs(2);
/// Interval between listings while a started container has not been observed in the expected state.
const NUDGE: Duration = Duration::from_secs(15);
/// Delay before the first of those listings.
const FIRST_NUDGE: Duration = Duration::from_secs(3);
/// A listing that arrives this soon after an operation may predate it. A container missing from it
/// needs a second listing as confirmation.
const SETTLED: Duration = Duration::from_secs(10);
/// Maximum number of steps per call. It only prevents a bug from hanging the agent.
const MAX_ROUNDS: usize = 32;

/// The state of a task's current attempt. Each `deadline` is the time at which that step times out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Assigned, and waiting for the first container listing.
    Look,
    /// Pulling the image.
    Pull,
    /// Creating the container.
    Create,
    /// Created, and waiting for the desired state `Running`.
    Hold,
    /// Starting the container.
    Start,
    /// Started, and waiting to be observed running, and healthy if it has a health check.
    Starting { until: Mono, health: bool },
    /// Running, and waiting for its port to accept connections.
    Probe { until: Mono, port: u16 },
    /// Running and ready for traffic.
    Serve,
    /// Stopping: waiting until no node routes new connections to the task.
    Withdraw { until: Mono },
    /// Stopping: waiting for open connections to finish.
    Drain { until: Mono },
    /// Stopping the container.
    Stop,
    /// The attempt has ended. Its container is stopped if necessary, and the restart policy
    /// applies.
    Over,
    /// The task and all its containers have been removed.
    Gone,
}

impl Step {
    fn is_before_stopping(self) -> bool {
        !matches!(self, Step::Withdraw { .. } | Step::Drain { .. } | Step::Stop | Step::Over | Step::Gone)
    }
}

/// The state of the current attempt, as known to this generation of the agent.
#[derive(Debug, Default)]
pub(super) struct Run {
    /// The image must be pulled before the container is created.
    pub must_pull: bool,
    /// The container may exist.
    pub exists: bool,
    /// The create operation has completed. A container observed before that may lack its networks.
    pub made: bool,
    /// The container may have been started.
    pub may_run: bool,
    /// The container is no longer running, even if a stale listing shows otherwise.
    pub stopped: bool,
    /// The listing count at the time the container was stopped.
    pub stopped_in: Option<u64>,
    /// The container has been removed, even if a stale listing shows otherwise.
    pub removed: bool,
    /// The attempt began in an earlier generation of the agent.
    pub adopted: bool,
    /// The time at which the start operation was sent.
    pub started: Option<Mono>,
    /// The container was missing from the last listing.
    pub missed: bool,
    /// The attempt ended during an engine or agent outage.
    pub blameless: bool,
    /// The attempt was stopped because its permit expired.
    pub cut_off: bool,
}

/// The state machine of one task.
#[derive(Debug)]
pub(super) struct Machine {
    pub(super) id: TaskId,
    /// `None` for a task that was removed before this worker received its assignment.
    pub(super) order: Option<Assignment>,
    pub(super) forgotten: bool,
    /// An assignment received after the task was removed. It is applied once the cleanup has
    /// finished.
    pub(super) again: Option<Assignment>,
    pub(super) status: TaskStatus,
    /// The last published status, or the status stored by an earlier generation of the agent.
    pub(super) said: Option<TaskStatus>,
    pub(super) step: Step,
    pub(super) flight: Option<Flight>,
    /// If set, the task waits until the listing count exceeds this value.
    pub(super) look: Option<u64>,
    /// No operation is retried before this time.
    pub(super) pause: Option<Mono>,
    /// Number of consecutive inconclusive operations. `last_error` describes the latest.
    pub(super) tries: u32,
    pub(super) trouble: String,
    pub(super) run: Run,
    /// Whether the engine or this agent was down at some time since the last listing.
    pub(super) away: bool,
    pub(super) last_done: Option<Mono>,
    pub(super) history: History,
    pub(super) retry: Option<Mono>,
    /// Names of containers to remove, each with the earliest time to try.
    pub(super) litter: BTreeMap<String, Mono>,
    /// Containers that have been removed but still appear in the last listing.
    pub(super) swept: BTreeSet<String>,
    pub(super) nudge: Mono,
    /// The deadline for waiting until the replaced task has stopped.
    pub(super) held_until: Option<Mono>,
    /// The expiry time of the permit, for an at-most-once task.
    pub(super) permit: Option<Mono>,
    wake: Option<Mono>,
}

impl Machine {
    /// Creates the state machine for a new assignment, starting from its stored status if there is
    /// one.
    pub fn new(order: Assignment, node: NodeId, now: Now) -> Self {
        let id = order.task.id;
        let said = order.recorded.clone().filter(|recorded| recorded.task == id && recorded.node == node);
        let status = said.clone().unwrap_or_else(|| TaskStatus::new(id, node, now.wall));
        Self { status, said, order: Some(order), ..Self::ghost(id, node, now) }
    }

    /// Creates the state machine for a task that has no assignment but may have containers on this
    /// node.
    pub fn ghost(id: TaskId, node: NodeId, now: Now) -> Self {
        Self {
            id,
            order: None,
            forgotten: false,
            again: None,
            status: TaskStatus::new(id, node, now.wall),
            said: None,
            step: Step::Look,
            flight: None,
            look: None,
            pause: None,
            tries: 0,
            trouble: String::new(),
            run: Run { must_pull: true, ..Run::default() },
            away: true,
            last_done: None,
            history: History::default(),
            retry: None,
            litter: BTreeMap::new(),
            swept: BTreeSet::new(),
            nudge: now.mono,
            held_until: None,
            permit: None,
            wake: None,
        }
    }

    /// Applies an updated assignment.
    pub fn reassign(&mut self, new: Assignment) {
        if self.forgotten {
            // A later leader has reassigned a task that an earlier leader removed. Finish the
            // cleanup, then start again.
            self.again = Some(new);
            return;
        }
        let Some(order) = self.order.as_mut() else { return };
        // The desired state only advances. A delayed older record must not move it backward.
        let desired = order.task.desired.max(new.task.desired);
        let spec = new.spec.or_else(|| order.spec.take());
        let task = peer_model::task::Task { desired, ..new.task };
        *order = Assignment { task, spec, ..new };
    }

    /// Marks the task for removal together with its containers.
    pub fn forget(&mut self) {
        self.forgotten = true;
        self.again = None;
    }

    /// Returns the last published status, unless the task is marked for removal.
    pub fn said(&self) -> Option<&TaskStatus> {
        self.said.as_ref().filter(|_| !self.forgotten)
    }

    /// Returns whether the cleanup has finished, so that the state machine can be dropped.
    pub fn is_gone(&self) -> bool {
        self.step == Step::Gone
    }

    /// Returns whether the task is waiting for a new container listing.
    pub fn needs_look(&self) -> bool {
        self.look.is_some()
    }

    /// Returns the task that this one replaces, if any.
    pub fn replaces(&self) -> Option<TaskId> {
        self.order.as_ref()?.task.replaces
    }

    /// Returns the time at which [`Self::advance`] must be called next.
    pub fn wake(&self) -> Option<Mono> {
        self.wake
    }

    /// Returns the container of the current attempt.
    pub fn current<'c>(&self, containers: &'c BTreeMap<u32, ObservedContainer>) -> Option<&'c ObservedContainer> {
        containers.get(&self.status.attempt).filter(|_| !self.run.removed)
    }

    pub(super) fn spec(&self) -> Option<Arc<ServiceSpec>> {
        self.order.as_ref()?.spec.clone()
    }

    pub(super) fn desired(&self) -> Desired {
        match &self.order {
            Some(order) if !self.forgotten => order.task.desired,
            _ => Desired::Remove,
        }
    }

    pub(super) fn wants_stop(&self) -> bool {
        !self.desired().is_live()
    }

    pub(super) fn container_name(&self, w: &World<'_>) -> Option<String> {
        let seen = self.current(w.containers).map(|c| c.name.clone());
        let derived = |o: &Assignment| container_name(&o.service_name, &o.task, self.status.attempt);
        seen.or_else(|| self.order.as_ref().map(derived))
    }

    /// Returns whether an engine operation may be sent.
    pub(super) fn can_issue(&self, w: &World<'_>) -> bool {
        w.ready && self.flight.is_none() && self.look.is_none()
    }

    /// Returns whether the attempt's next operation may be sent. Unlike cleanup, it also waits for
    /// the backoff.
    pub(super) fn can_act(&self, w: &World<'_>) -> bool {
        self.can_issue(w) && self.pause.is_none()
    }

    // ---- Engine events

    /// Records that the engine has become unreachable.
    pub fn disconnected(&mut self) {
        self.away = true;
    }

    /// Resets the operation state after the engine has reconnected. Operations in flight are lost,
    /// and a listing follows.
    pub fn reconnected(&mut self, now: Now) {
        self.flight = None;
        self.look = None;
        self.pause = None;
        self.tries = 0;
        match &mut self.step {
            Step::Starting { until, .. } | Step::Probe { until, .. } => *until = (*until).max(now.mono + START_TIMEOUT),
            _ => {}
        }
    }

    /// Handles a new container listing.
    pub fn observed(&mut self, w: &mut World<'_>) {
        if self.look.is_some_and(|at| w.observations > at) {
            self.look = None;
        }
        self.swept.clear();
        self.collect_litter(w);
        self.judge_absence(w);
    }

    /// Treats a container that should be running as gone if it is missing from the listing, unless
    /// the listing may be stale.
    fn judge_absence(&mut self, w: &mut World<'_>) {
        let expected = self.run.may_run && !self.run.stopped && !matches!(self.step, Step::Look | Step::Start);
        if !expected || self.current(w.containers).is_some() {
            self.run.missed = false;
            return;
        }
        let settled = self.last_done.is_none_or(|at| w.now.mono.since(at) > SETTLED);
        if !settled && !self.run.missed {
            self.run.missed = true;
            self.look = Some(w.observations);
            return;
        }
        self.run.stopped = true;
        self.run.exists = false;
        if self.step.is_before_stopping() && !self.wants_stop() {
            self.end(TaskPhase::Failed, "container is gone", w);
        }
    }

    // ---- Steps

    /// Takes all steps that are currently possible, publishes the status and computes the next
    /// timer.
    pub fn advance(&mut self, w: &mut World<'_>) {
        self.expire(w);
        for _ in 0..MAX_ROUNDS {
            if !self.round(w) {
                break;
            }
        }
        self.say(w);
        // Once the engine is ready, any changes during the outage have been handled.
        self.away &= !w.ready;
        self.wake = self.next_wake(w);
    }

    fn expire(&mut self, w: &mut World<'_>) {
        if self.flight.as_ref().is_some_and(|flight| flight.deadline <= w.now.mono) {
            self.answered(Err(OpError::TimedOut("no response from the engine".to_owned())), w);
        }
        if self.pause.is_some_and(|until| until <= w.now.mono) {
            self.pause = None;
        }
    }

    /// Returns the earliest future timer. Timers that are already due were handled in this call or
    /// wait for another event.
    fn next_wake(&self, w: &World<'_>) -> Option<Mono> {
        let (step, nudge) = match self.step {
            Step::Starting { until, .. } => (Some(until), Some(self.nudge)),
            Step::Probe { until, .. } | Step::Withdraw { until } | Step::Drain { until } => (Some(until), None),
            _ => (None, None),
        };
        let flight = self.flight.as_ref().map(|f| f.deadline);
        let times = [flight, self.pause, self.retry, step, nudge, self.permit, self.held_until];
        times.into_iter().flatten().chain(self.litter.values().copied()).filter(|at| *at > w.now.mono).min()
    }

    /// Takes one step. Returns `false` if no further step is possible now.
    fn round(&mut self, w: &mut World<'_>) -> bool {
        if self.is_cut_off(w) {
            self.cut_off(w);
            return true;
        }
        if self.step.is_before_stopping() && self.wants_stop() {
            return self.turn_to_stop(w);
        }
        match self.step {
            Step::Look => self.look_round(w),
            Step::Pull => self.pull_round(w),
            Step::Create => self.create_round(w),
            Step::Hold => self.hold_round(w),
            Step::Start => self.start_round(w),
            Step::Starting { until, health } => self.starting_round(until, health, w),
            Step::Probe { until, port } => self.probe_round(until, port, w),
            Step::Serve => self.serve_round(w),
            Step::Withdraw { until } => self.withdraw_round(until, w),
            Step::Drain { until } => self.drain_round(until, w),
            Step::Stop => self.stop_round(w),
            Step::Over => self.over_round(w),
            Step::Gone => false,
        }
    }

    fn look_round(&mut self, w: &mut World<'_>) -> bool {
        if w.ready {
            self.resume(w);
            return true;
        }
        if self.spec().is_some() {
            self.raise(TaskPhase::Accepted, "accepted", w);
        }
        false
    }

    fn pull_round(&mut self, w: &mut World<'_>) -> bool {
        let Some(spec) = self.spec() else { return false };
        self.raise(TaskPhase::Accepted, "accepted", w);
        if !self.can_act(w) {
            return false;
        }
        if !self.run.must_pull {
            self.step = Step::Create;
            return true;
        }
        if self.tried_enough(w) {
            return true;
        }
        self.raise(TaskPhase::Preparing, "preparing", w);
        let auth = self.order.as_ref().and_then(|order| order.auth.clone());
        let image = spec.task.container.image.clone();
        self.issue(Kind::Pull, EngineOp::Pull { image, auth }, PULL_TIMEOUT, w);
        false
    }

    fn create_round(&mut self, w: &mut World<'_>) -> bool {
        if !self.can_act(w) {
            return false;
        }
        match self.current(w.containers).map(|c| &c.state) {
            Some(ContainerState::Created) if self.run.made => {
                self.tries = 0;
                self.step = Step::Hold;
            }
            Some(ContainerState::Running { .. } | ContainerState::Exited { .. }) => self.enter_starting(w),
            _ if self.tried_enough(w) => {}
            _ => {
                let (Some(spec), Some(order)) = (self.spec(), self.order.as_ref()) else { return false };
                let pieces = match w.pieces.take(&order.task, &spec.task.resources.reserve_generic) {
                    Ok(pieces) => pieces,
                    Err(why) => {
                        self.reject(&why, w);
                        return true;
                    }
                };
                let plan = plan(order, &spec, self.status.attempt, w.node, &pieces);
                self.run.exists = true;
                self.raise(TaskPhase::Preparing, "preparing", w);
                self.issue(Kind::Create, EngineOp::Create(Box::new(plan)), CREATE_AGAIN, w);
                return false;
            }
        }
        true
    }

    fn hold_round(&mut self, w: &mut World<'_>) -> bool {
        self.raise(TaskPhase::Ready, "prepared", w);
        if self.desired() == Desired::Running {
            self.step = Step::Start;
            return true;
        }
        self.sweep(w);
        false
    }

    fn start_round(&mut self, w: &mut World<'_>) -> bool {
        // Remove earlier attempts first, so that two containers of one task never run together.
        if self.sweep(w) || !self.can_act(w) {
            return false;
        }
        match self.current(w.containers).map(|c| &c.state) {
            Some(ContainerState::Running { .. } | ContainerState::Exited { .. }) => self.enter_starting(w),
            _ if self.waits_for_predecessor(w) || !self.may_start(w) => return false,
            _ if self.tried_enough(w) => {}
            _ => {
                let Some(name) = self.container_name(w) else { return false };
                self.raise(TaskPhase::Starting, "starting", w);
                self.run.may_run = true;
                self.run.started = Some(w.now.mono);
                self.issue(Kind::Start, EngineOp::Start { name }, OP_TIMEOUT, w);
                return false;
            }
        }
        true
    }

    pub(super) fn enter_starting(&mut self, w: &World<'_>) {
        self.run.may_run = true;
        self.tries = 0;
        self.nudge = w.now.mono + FIRST_NUDGE;
        self.step = Step::Starting { until: w.now.mono + START_TIMEOUT, health: false };
    }

    fn starting_round(&mut self, until: Mono, health: bool, w: &mut World<'_>) -> bool {
        self.raise(TaskPhase::Starting, "starting", w);
        if !w.ready || self.look.is_some() {
            return false;
        }
        match self.current(w.containers).map(|c| c.state.clone()) {
            Some(ContainerState::Exited { code, error, .. }) => self.exited(code, &error, w),
            Some(ContainerState::Running { .. }) if is_planted(Bug::ReadyBeforeHealthy) => self.serve(w),
            Some(ContainerState::Running { health: Health::Unhealthy }) => {
                self.end(TaskPhase::Failed, "unhealthy container", w);
            }
            Some(ContainerState::Running { health: Health::Healthy }) => self.serve(w),
            Some(ContainerState::Running { health: Health::None }) if self.spec().is_some() => self.enter_probe(w),
            Some(ContainerState::Running { health: Health::Starting }) if !health => {
                self.note_container(w);
                self.status.message = "waiting for the health check".to_owned();
                let since = self.run.started.unwrap_or(w.now.mono);
                self.step = Step::Starting { until: since + self.health_wait(), health: true };
            }
            _ if w.now.mono >= until => {
                let wanted = if health { "healthy" } else { "running" };
                let within = if health { self.health_wait() } else { START_TIMEOUT };
                self.end(TaskPhase::Failed, &format!("not {wanted} within {} s", within.as_secs()), w);
            }
            _ => {
                self.ask_for_news(w);
                return false;
            }
        }
        true
    }

    fn ask_for_news(&mut self, w: &mut World<'_>) {
        if w.now.mono >= self.nudge {
            self.nudge = w.now.mono + NUDGE;
            w.out.list_wanted = true;
        }
    }

    fn health_wait(&self) -> Duration {
        self.spec().map_or(START_TIMEOUT, |spec| spec.health_wait().max(START_TIMEOUT))
    }

    /// Starts the readiness probe for a container without a health check. Its first published TCP
    /// port must accept a connection before it serves.
    fn enter_probe(&mut self, w: &mut World<'_>) {
        let spec = self.spec();
        let ports = spec.iter().flat_map(|spec| &spec.ports);
        match ports.into_iter().find(|p| p.protocol == Protocol::Tcp).map(|p| p.target) {
            None => self.serve(w),
            Some(port) => {
                self.step = Step::Probe { until: w.now.mono + START_TIMEOUT, port };
            }
        }
    }

    fn probe_round(&mut self, until: Mono, port: u16, w: &mut World<'_>) -> bool {
        match self.current(w.containers).map(|c| c.state.clone()) {
            Some(ContainerState::Exited { code, error, .. }) => {
                self.exited(code, &error, w);
                return true;
            }
            Some(ContainerState::Running { health: Health::Unhealthy }) => {
                self.end(TaskPhase::Failed, "unhealthy container", w);
                return true;
            }
            _ => {}
        }
        if !self.can_issue(w) {
            return false;
        }
        if w.now.mono >= until {
            let why = format!(
                "port {port} did not accept a connection within {} s (add a health check with a start period to allow more time)",
                START_TIMEOUT.as_secs()
            );
            self.end(TaskPhase::Failed, &why, w);
            return true;
        }
        let Some(name) = self.container_name(w).filter(|_| self.pause.is_none()) else { return false };
        let left = until.since(w.now.mono);
        let first = left >= START_TIMEOUT;
        if !first {
            self.note_container(w);
            self.status.message = format!("waiting for port {port}");
        }
        let within = left.min(if first { FIRST_PROBE } else { PROBE_WITHIN });
        self.issue(Kind::Probe, EngineOp::Probe { name, port, within }, within + PROBE_SLACK, w);
        false
    }

    pub(super) fn serve(&mut self, w: &mut World<'_>) {
        self.step = Step::Serve;
        let pieces = self.current(w.containers).map_or("", |container| &container.pieces);
        let message = if pieces.is_empty() { "started".to_owned() } else { format!("started with {pieces}") };
        self.raise(TaskPhase::Running, &message, w);
        self.note_container(w);
    }

    fn serve_round(&mut self, w: &mut World<'_>) -> bool {
        match self.current(w.containers).map(|c| c.state.clone()) {
            Some(ContainerState::Exited { code, error, .. }) => {
                self.exited(code, &error, w);
                true
            }
            Some(ContainerState::Running { health: Health::Unhealthy }) => {
                self.end(TaskPhase::Failed, "unhealthy container", w);
                true
            }
            _ => {
                self.note_container(w);
                self.sweep(w);
                false
            }
        }
    }
}

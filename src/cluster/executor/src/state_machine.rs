//! The state machine of one task, from assignment through each attempt.
//!
//! Each call to [`TaskMachine::advance`] compares the desired state with the observed state and
//! takes as many steps as possible. Related code is in `engine_ops.rs` (operation results),
//! `stop.rs` (shutdown) and `adopt.rs` (agent restart).
//!
//! Each [`Step`] has a method `step_*`. It returns true if it has changed the state, so that
//! another step may be possible at once. It returns false if the task must wait for an event.
//!
//! The [crate's documentation](crate#terms) defines *assignment*, *attempt*, *listing*, *stale
//! container*, *generation*, *outage*, *probe*, *permit* and *predecessor*.

use super::container_config::{build_container_config, container_name};
use super::engine_ops::{OpKind, PendingOp};
use super::fencing::WAITING_FOR_PERMIT;
use super::restart::RestartHistory;
use super::route_wait::RouteWait;
use super::{Assignment, TaskContainers, TaskContext, is_running};
use peer_model::engine::*;
use peer_model::ids::{NodeId, TaskId};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::{PORT_WAIT, PULL_TIMEOUT, START_TIMEOUT};
use peer_model::secrets::ObjectKind;
use peer_model::spec::ServiceSpec;
use peer_model::tasks::{DesiredState, TaskPhase, TaskStatus};
use peer_model::time::{MonoTime, Now};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Timeout of the engine's start operation.
const START_OP_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of the create operation, which is slow if a volume must be populated. When the operation
/// is repeated, the engine driver waits for the container that is still being created.
const CREATE_OP_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval between listings while a started container has not been observed in the expected state.
const POLL_INTERVAL: Duration = Duration::from_secs(15);
/// Delay before the first of those listings.
const FIRST_POLL_DELAY: Duration = Duration::from_secs(3);
/// A listing that arrives this soon after an operation may predate it. A container missing from it
/// needs a second listing as confirmation.
const STALE_LISTING_WINDOW: Duration = Duration::from_secs(10);
/// Maximum number of steps per call. It only prevents a bug from hanging the agent.
const MAX_STEPS: usize = 32;

/// The state of a task's current attempt. Each `deadline` is the time at which that step times out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Assigned, and waiting for the first container listing.
    AwaitListing,
    /// Pulling the image.
    Pull,
    /// Creating the container.
    Create,
    /// Created, and waiting for the desired state `Running`.
    Prepared,
    /// Starting the container.
    Start,
    /// Started, and waiting to be observed running, and healthy if it has a health check.
    Starting {
        deadline: MonoTime,
        /// True once the container runs and `deadline` has been extended for its health check.
        awaiting_health: bool,
    },
    /// Running, and waiting for its ports to accept connections.
    Probe { deadline: MonoTime },
    /// Running and ready for traffic.
    Serve,
    /// Stopping: waiting until no node routes new connections to the task.
    Deregister { deadline: MonoTime },
    /// Stopping: waiting for open connections to finish.
    Drain { deadline: MonoTime },
    /// Stopping the container.
    Stop,
    /// The attempt has ended. Its container is stopped if necessary, and the restart policy
    /// applies.
    Ended,
    /// The task and all its containers have been removed.
    Removed,
}

impl Step {
    /// Returns true unless the attempt is being stopped or has ended.
    pub(super) fn is_before_stopping(self) -> bool {
        !matches!(
            self,
            Step::Deregister { .. } | Step::Drain { .. } | Step::Stop | Step::Ended | Step::Removed
        )
    }
}

/// The state of the current attempt, as known to this generation of the agent.
#[derive(Debug, Default)]
pub(super) struct AttemptState {
    /// The image must be pulled before the container is created.
    pub must_pull: bool,
    /// The image was pulled for this attempt.
    pub pulled: bool,
    /// The container may exist.
    pub exists: bool,
    /// The create operation has completed. A container observed before that may lack its networks.
    pub created: bool,
    /// The container may have been started.
    pub maybe_started: bool,
    /// A start operation has had no response, so the engine may still execute it.
    pub has_unanswered_start: bool,
    /// The container is no longer running, even if a stale listing shows otherwise.
    pub stopped: bool,
    /// The listing count at the time the container was stopped.
    pub stopped_at_listing: Option<u64>,
    /// The container has been removed, even if a stale listing shows otherwise.
    pub removed: bool,
    /// The attempt began in an earlier generation of the agent.
    pub adopted: bool,
    /// The time at which the start operation was sent.
    pub started_at: Option<MonoTime>,
    /// The container was missing from the last listing.
    pub missing_from_listing: bool,
    /// The process that the kernel has reported as exited.
    pub exited_pid: Option<i64>,
    /// The attempt ended during an engine or agent outage.
    pub ended_during_outage: bool,
    /// The attempt was stopped because its permit expired.
    pub fenced: bool,
    /// The reason for the task's eviction, once the attempt is being stopped for it.
    pub eviction: Option<String>,
    /// The container exited by itself, under the permit of an earlier generation.
    pub exited_under_permit: bool,
    /// The container was paused before it was ready.
    pub paused_while_starting: bool,
    /// The wait for this node's routes to the container.
    pub route_wait: RouteWait,
    /// The ports of the latest probe.
    pub tried_ports: BTreeSet<u16>,
    /// Those ports are not probed again before this time.
    pub next_probe_at: Option<MonoTime>,
    /// The latest delay between two probes.
    pub probe_interval: Duration,
}

/// The state machine of one task.
#[derive(Debug)]
pub(super) struct TaskMachine {
    pub(super) id: TaskId,
    /// `None` for a task that was removed before this executor received its assignment.
    pub(super) assignment: Option<Assignment>,
    /// True once the task's record was deleted. Its containers are then removed, and no status is
    /// published.
    pub(super) marked_for_removal: bool,
    /// An assignment received after the task was removed. It is applied once the cleanup has
    /// finished.
    pub(super) next_assignment: Option<Assignment>,
    pub(super) status: TaskStatus,
    /// The last published status, or the status stored by an earlier generation of the agent.
    pub(super) published_status: Option<TaskStatus>,
    pub(super) step: Step,
    pub(super) pending_op: Option<PendingOp>,
    /// If set, the task waits until the listing count exceeds this value.
    pub(super) await_listing_after: Option<u64>,
    /// No operation is retried before this time.
    pub(super) backoff_until: Option<MonoTime>,
    /// Number of consecutive inconclusive operations. `last_error` describes the latest.
    pub(super) failed_tries: u32,
    pub(super) last_error: String,
    pub(super) attempt: AttemptState,
    /// Whether the engine or this agent was down at some time since the last listing.
    pub(super) had_outage: bool,
    pub(super) last_op_finished_at: Option<MonoTime>,
    pub(super) restart_history: RestartHistory,
    /// When the next attempt begins, once the restart policy has allowed it.
    pub(super) restart_at: Option<MonoTime>,
    /// Names of containers to remove, each with the earliest time to try.
    pub(super) stale_containers: BTreeMap<String, MonoTime>,
    /// Containers that have been removed but still appear in the last listing.
    pub(super) removed_containers: BTreeSet<String>,
    /// When a starting task next requests a listing. See [`POLL_INTERVAL`].
    pub(super) next_poll_at: MonoTime,
    /// The deadline for waiting until the replaced task has stopped.
    pub(super) predecessor_deadline: Option<MonoTime>,
    /// When a task that waits for an earlier writer of its volumes checks again.
    pub(super) writer_check_at: Option<MonoTime>,
    /// The expiry time of the permit, for an at-most-once task.
    pub(super) permit_expiry: Option<MonoTime>,
    next_timer: Option<MonoTime>,
}

impl TaskMachine {
    /// Creates the state machine for a new assignment, starting from its stored status if there is
    /// one.
    pub fn new(assignment: Assignment, node: NodeId, now: Now) -> Self {
        let id = assignment.task.id;
        let published_status = assignment
            .stored_status
            .clone()
            .filter(|stored| stored.task == id && stored.node == node);
        let status = published_status
            .clone()
            .unwrap_or_else(|| TaskStatus::new(id, node, now.wall));

        Self {
            status,
            published_status,
            assignment: Some(assignment),
            ..Self::without_assignment(id, node, now)
        }
    }

    /// Creates the state machine for a task that has no assignment but may have containers on this
    /// node.
    pub fn without_assignment(id: TaskId, node: NodeId, now: Now) -> Self {
        Self {
            id,
            assignment: None,
            marked_for_removal: false,
            next_assignment: None,
            status: TaskStatus::new(id, node, now.wall),
            published_status: None,
            step: Step::AwaitListing,
            pending_op: None,
            await_listing_after: None,
            backoff_until: None,
            failed_tries: 0,
            last_error: String::new(),
            attempt: AttemptState {
                must_pull: true,
                ..AttemptState::default()
            },
            had_outage: true,
            last_op_finished_at: None,
            restart_history: RestartHistory::default(),
            restart_at: None,
            stale_containers: BTreeMap::new(),
            removed_containers: BTreeSet::new(),
            next_poll_at: now.mono,
            predecessor_deadline: None,
            writer_check_at: None,
            permit_expiry: None,
            next_timer: None,
        }
    }

    /// Applies an updated assignment.
    pub fn reassign(&mut self, mut new: Assignment) {
        if self.marked_for_removal {
            // A later leader has reassigned a task that an earlier leader removed. Finish the
            // cleanup, then start again.
            self.next_assignment = Some(new);
            return;
        }
        let Some(assignment) = self.assignment.as_mut() else {
            return;
        };

        // The desired state only advances. A delayed older record must not move it backward.
        new.task.desired = assignment.task.desired.max(new.task.desired);
        new.readiness.keep_all_closed(&assignment.readiness);

        // Other nodes may not have the change that removes the last port or route yet.
        new.ingress |= assignment.ingress;

        if new.spec.is_some() {
            *assignment = new;
        } else {
            // Keep the spec together with the files and networks that it refers to.
            assignment.task = new.task;
            assignment.ingress = new.ingress;
            assignment.readiness = new.readiness;
        }
    }

    /// Marks the task for removal together with its containers.
    pub fn mark_for_removal(&mut self) {
        self.marked_for_removal = true;
        self.next_assignment = None;
    }

    /// Returns the last published status, unless the task is marked for removal.
    pub fn published_status(&self) -> Option<&TaskStatus> {
        if self.marked_for_removal {
            return None;
        }
        self.published_status.as_ref()
    }

    /// Returns whether the cleanup has finished, so that the state machine can be dropped.
    pub fn is_removed(&self) -> bool {
        self.step == Step::Removed
    }

    /// Returns whether the task is waiting for a new container listing.
    pub fn needs_listing(&self) -> bool {
        self.await_listing_after.is_some()
    }

    /// Returns whether a listing can advance the task even if its own containers are unchanged.
    pub fn watches_listings(&self, containers: &TaskContainers) -> bool {
        // The listing may show that another task's container has ended.
        let is_waiting = self.predecessor_deadline.is_some() || self.writer_check_at.is_some();
        let waits_for_predecessor = self.step == Step::Start && is_waiting;
        if self.needs_listing() || waits_for_predecessor {
            return true;
        }

        // The listing must confirm that a container is gone.
        !self.removed_containers.is_empty()
            || self.attempt.missing_from_listing
            || self.is_container_missing(containers)
    }

    /// Returns whether the container should be running but is not in the last listing.
    fn is_container_missing(&self, containers: &TaskContainers) -> bool {
        if matches!(self.step, Step::AwaitListing | Step::Start) {
            return false;
        }

        let should_be_running = self.attempt.maybe_started && !self.attempt.stopped;
        should_be_running && self.current_container(containers).is_none()
    }

    /// Returns the time at which [`Self::advance`] must be called next.
    pub fn next_timer(&self) -> Option<MonoTime> {
        self.next_timer
    }

    /// Returns the container of the current attempt.
    pub fn current_container<'c>(
        &self,
        containers: &'c TaskContainers,
    ) -> Option<&'c ObservedContainer> {
        if self.attempt.removed {
            return None;
        }
        containers.get(&self.status.attempt)
    }

    /// Returns the observed state of the current attempt's container.
    pub(super) fn container_state<'c>(
        &self,
        containers: &'c TaskContainers,
    ) -> Option<&'c ContainerState> {
        self.current_container(containers)
            .map(|container| &container.state)
    }

    /// Returns whether the last listing shows the current attempt's container as running.
    pub(super) fn is_listed_as_running(&self, ctx: &TaskContext<'_>) -> bool {
        self.current_container(ctx.containers)
            .is_some_and(is_running)
    }

    /// Returns whether the last listing shows that the current attempt's container was started.
    pub(super) fn is_listed_as_started(&self, ctx: &TaskContext<'_>) -> bool {
        matches!(
            self.container_state(ctx.containers),
            Some(ContainerState::Running { .. } | ContainerState::Exited { .. })
        )
    }

    pub(super) fn spec(&self) -> Option<Arc<ServiceSpec>> {
        self.assignment.as_ref()?.spec.clone()
    }

    /// Returns the desired state. It is `Remove` if the task has no assignment or was removed.
    pub(super) fn desired(&self) -> DesiredState {
        match &self.assignment {
            Some(assignment) if !self.marked_for_removal => assignment.task.desired,
            _ => DesiredState::Remove,
        }
    }

    /// Returns true if the desired state is `Shutdown` or `Remove`.
    pub(super) fn should_stop(&self) -> bool {
        !self.desired().is_live()
    }

    /// Returns the name of the current attempt's container, which need not exist yet.
    pub(super) fn container_name(&self, ctx: &TaskContext<'_>) -> Option<String> {
        if let Some(container) = self.current_container(ctx.containers) {
            return Some(container.name.clone());
        }

        let assignment = self.assignment.as_ref()?;
        Some(container_name(
            &assignment.service_name,
            &assignment.task,
            self.status.attempt,
        ))
    }

    /// Returns whether an engine operation may be sent.
    pub(super) fn can_send_op(&self, ctx: &TaskContext<'_>) -> bool {
        ctx.engine_ready && self.pending_op.is_none() && self.await_listing_after.is_none()
    }

    /// Returns whether the attempt's next operation may be sent. Unlike cleanup, it also waits for
    /// the backoff.
    pub(super) fn can_send_attempt_op(&self, ctx: &TaskContext<'_>) -> bool {
        self.can_send_op(ctx) && self.backoff_until.is_none()
    }

    // ---- Engine events

    /// Records that the engine has become unreachable.
    pub fn handle_engine_disconnected(&mut self) {
        self.had_outage = true;
    }

    /// Records that a container's process has exited. A task that is being stopped receives no
    /// traffic anyway.
    pub fn handle_process_exit(&mut self, pid: i64) {
        if self.step.is_before_stopping() {
            self.attempt.exited_pid = Some(pid);
        }
    }

    /// Resets the operation state after the engine has reconnected. Operations in flight are lost,
    /// and a listing follows.
    pub fn handle_engine_reconnected(&mut self, now: Now) {
        self.pending_op = None;
        self.await_listing_after = None;
        self.backoff_until = None;
        self.failed_tries = 0;

        // The outage must not use up the time that the container has to become ready.
        match &mut self.step {
            Step::Starting { deadline, .. } => {
                *deadline = (*deadline).max(now.mono + START_TIMEOUT)
            }
            Step::Probe { deadline } => *deadline = now.mono + PORT_WAIT,
            _ => {}
        }
    }

    /// Handles a new container listing.
    pub fn handle_listing(&mut self, ctx: &mut TaskContext<'_>) {
        if self
            .await_listing_after
            .is_some_and(|count| ctx.listing_count > count)
        {
            self.await_listing_after = None;
        }

        self.removed_containers.clear();
        self.queue_stale_containers(ctx);
        self.check_missing_container(ctx);
    }

    /// Treats a container that should be running as gone if it is missing from the listing, unless
    /// the listing may be stale.
    fn check_missing_container(&mut self, ctx: &mut TaskContext<'_>) {
        if !self.is_container_missing(ctx.containers) {
            self.attempt.missing_from_listing = false;
            return;
        }

        let listing_is_fresh = self
            .last_op_finished_at
            .is_none_or(|at| ctx.now.mono.since(at) > STALE_LISTING_WINDOW);
        if !listing_is_fresh && !self.attempt.missing_from_listing {
            self.attempt.missing_from_listing = true;
            self.await_listing_after = Some(ctx.listing_count);
            return;
        }

        self.attempt.stopped = true;
        self.attempt.exists = false;
        if self.step.is_before_stopping() && !self.should_stop() {
            self.handle_lost_container(ctx);
        }
    }

    // ---- Steps

    /// Takes all steps that are currently possible, publishes the status and computes the next
    /// timer.
    pub fn advance(&mut self, ctx: &mut TaskContext<'_>) {
        self.expire_timers(ctx);
        for _ in 0..MAX_STEPS {
            if !self.take_step(ctx) {
                break;
            }
        }

        self.publish_status(ctx);

        // Once the engine is ready, any changes during the outage have been handled.
        if ctx.engine_ready {
            self.had_outage = false;
        }
        self.next_timer = self.compute_next_timer(ctx);
    }

    fn expire_timers(&mut self, ctx: &mut TaskContext<'_>) {
        let now = ctx.now.mono;

        if self
            .pending_op
            .as_ref()
            .is_some_and(|op| op.deadline <= now)
        {
            let error = OpError::TimedOut("no response from the engine".to_owned());
            self.handle_op_result(Err(error), ctx);
        }

        if self.backoff_until.is_some_and(|until| until <= now) {
            self.backoff_until = None;
        }
    }

    /// Returns the earliest future timer. Timers that are already due were handled in this call or
    /// wait for another event.
    fn compute_next_timer(&self, ctx: &TaskContext<'_>) -> Option<MonoTime> {
        let (step_deadline, next_poll_at) = match self.step {
            Step::Starting { deadline, .. } => (Some(deadline), Some(self.next_poll_at)),
            Step::Probe { deadline } | Step::Deregister { deadline } | Step::Drain { deadline } => {
                (Some(deadline), None)
            }
            _ => (None, None),
        };

        let op_deadline = self.pending_op.as_ref().map(|pending| pending.deadline);
        let times = [
            op_deadline,
            self.backoff_until,
            self.restart_at,
            step_deadline,
            next_poll_at,
            self.permit_expiry,
            self.predecessor_deadline,
            self.writer_check_at,
            self.attempt.next_probe_at,
            self.attempt.route_wait.deadline(),
        ];

        times
            .into_iter()
            .flatten()
            .chain(self.stale_containers.values().copied())
            .filter(|at| *at > ctx.now.mono)
            .min()
    }

    /// Takes one step. Returns `false` if no further step is possible now.
    fn take_step(&mut self, ctx: &mut TaskContext<'_>) -> bool {
        if self.must_fence(ctx) {
            self.fence(ctx);
            return true;
        }
        if self.step.is_before_stopping() && self.should_stop() {
            return self.begin_stop(ctx);
        }
        if let Some(reason) = self.pending_eviction(ctx) {
            self.attempt.eviction = Some(reason);
            return self.begin_stop(ctx);
        }
        if self.has_exited_before_stop_signal(ctx) {
            self.attempt.eviction = None;
            return self.end_attempt_if_container_failed(ctx);
        }

        match self.step {
            Step::AwaitListing => self.step_await_listing(ctx),
            Step::Pull => self.step_pull(ctx),
            Step::Create => self.step_create(ctx),
            Step::Prepared => self.step_prepared(ctx),
            Step::Start => self.step_start(ctx),
            Step::Starting {
                deadline,
                awaiting_health,
            } => self.step_starting(deadline, awaiting_health, ctx),
            Step::Probe { deadline } => self.step_probe(deadline, ctx),
            Step::Serve => self.step_serve(ctx),
            Step::Deregister { deadline } => self.step_deregister(deadline, ctx),
            Step::Drain { deadline } => self.step_drain(deadline, ctx),
            Step::Stop => self.step_stop(ctx),
            Step::Ended => self.step_ended(ctx),
            Step::Removed => false,
        }
    }

    fn step_await_listing(&mut self, ctx: &mut TaskContext<'_>) -> bool {
        if ctx.engine_ready {
            self.adopt(ctx);
            return true;
        }

        if self.spec().is_some() {
            self.advance_phase(TaskPhase::Accepted, "accepted", ctx);
        }
        false
    }

    fn step_pull(&mut self, ctx: &mut TaskContext<'_>) -> bool {
        let Some(spec) = self.spec() else {
            return false;
        };
        self.advance_phase(TaskPhase::Accepted, "accepted", ctx);

        if !self.can_send_attempt_op(ctx) {
            return false;
        }
        if self.show_blocker(|assignment| &assignment.create_blocked) {
            return false;
        }
        if let Some(reason) = &spec.task.container.rejection {
            self.reject(reason, ctx);
            return true;
        }

        if !self.attempt.must_pull {
            self.step = Step::Create;
            return true;
        }
        if self.reject_if_tries_exhausted(ctx) {
            return true;
        }

        let pull = EngineOp::Pull {
            image: spec.task.container.image.clone(),
            auth: self.assignment.as_ref().and_then(|a| a.auth.clone()),
        };
        self.advance_phase(TaskPhase::Preparing, "preparing", ctx);
        self.send_op(OpKind::Pull, pull, PULL_TIMEOUT, ctx);
        false
    }

    fn step_create(&mut self, ctx: &mut TaskContext<'_>) -> bool {
        if !self.can_send_attempt_op(ctx) {
            return false;
        }

        // A container that is only listed may lack its networks, so the operation must have
        // completed too. Otherwise it is repeated.
        let state = self.container_state(ctx.containers);
        if matches!(state, Some(ContainerState::Created)) && self.attempt.created {
            self.failed_tries = 0;
            self.step = Step::Prepared;
            return true;
        }
        if self.is_listed_as_started(ctx) {
            self.enter_starting(ctx);
            return true;
        }

        if self.show_blocker(|assignment| &assignment.create_blocked) {
            return false;
        }
        if self.reject_if_tries_exhausted(ctx) {
            return true;
        }

        self.create_container(ctx)
    }

    /// Allocates the task's named resources and sends the create operation. Returns true if the
    /// attempt was rejected instead.
    fn create_container(&mut self, ctx: &mut TaskContext<'_>) -> bool {
        let (Some(spec), Some(assignment)) = (self.spec(), &self.assignment) else {
            return false;
        };

        let requested = &spec.task.resources.reserve_generic;
        let named_resources = match ctx.named_resources.allocate(&assignment.task, requested) {
            Ok(named_resources) => named_resources,
            Err(error) => {
                self.reject(&error.to_string(), ctx);
                return true;
            }
        };

        let attempt = self.status.attempt;
        let config = build_container_config(assignment, &spec, attempt, ctx.node, &named_resources);
        let create = EngineOp::Create(Box::new(config));

        self.attempt.exists = true;
        self.advance_phase(TaskPhase::Preparing, "preparing", ctx);
        self.send_op(OpKind::Create, create, CREATE_OP_TIMEOUT, ctx);
        false
    }

    fn step_prepared(&mut self, ctx: &mut TaskContext<'_>) -> bool {
        self.advance_phase(TaskPhase::Ready, "prepared", ctx);

        // The client of a command needs the container's id to attach before the start.
        let assignment = self.assignment.as_ref();
        if assignment.is_some_and(|assignment| assignment.task.run.is_some()) {
            self.record_container(ctx);
        }

        if self.desired() == DesiredState::Running {
            self.step = Step::Start;
            return true;
        }

        self.remove_stale_container(ctx);
        false
    }

    fn step_start(&mut self, ctx: &mut TaskContext<'_>) -> bool {
        // Remove earlier attempts first, so that two containers of one task never run together.
        let is_removing = self.remove_stale_container(ctx);
        if is_removing || !self.can_send_attempt_op(ctx) {
            return false;
        }

        // An earlier start operation may have succeeded although its response was lost.
        if self.is_listed_as_started(ctx) {
            self.enter_starting(ctx);
            return true;
        }

        if ctx.is_shutting_down {
            return false;
        }
        if self.show_blocker(|assignment| &assignment.start_blocked) {
            return false;
        }
        if self.has_unknown_volumes(ctx) || self.waits_for_writer(ctx) {
            return false;
        }
        if self.waits_for_predecessor(ctx) {
            return false;
        }
        if !self.has_permit_to_start(ctx) {
            WAITING_FOR_PERMIT.clone_into(&mut self.status.message);
            return false;
        }
        if self.reject_if_tries_exhausted(ctx) {
            return true;
        }

        let Some(name) = self.container_name(ctx) else {
            return false;
        };
        let start = EngineOp::Start { name };
        self.advance_phase(TaskPhase::Starting, "starting", ctx);
        self.attempt.maybe_started = true;
        self.attempt.has_unanswered_start = true;
        self.attempt.started_at = Some(ctx.now.mono);
        self.send_op(OpKind::Start, start, START_OP_TIMEOUT, ctx);
        false
    }

    /// Shows the reason in the status, and returns true, if the assignment has this `blocker`.
    fn show_blocker(&mut self, blocker: fn(&Assignment) -> &Option<String>) -> bool {
        let Some(assignment) = &self.assignment else {
            return false;
        };
        let Some(reason) = blocker(assignment) else {
            return false;
        };

        self.status.message.clone_from(reason);
        true
    }

    pub(super) fn enter_starting(&mut self, ctx: &TaskContext<'_>) {
        self.attempt.maybe_started = true;
        self.attempt.has_unanswered_start = false;
        self.failed_tries = 0;
        self.next_poll_at = ctx.now.mono + FIRST_POLL_DELAY;
        self.step = Step::Starting {
            deadline: ctx.now.mono + START_TIMEOUT,
            awaiting_health: false,
        };
    }

    fn step_starting(
        &mut self,
        deadline: MonoTime,
        awaiting_health: bool,
        ctx: &mut TaskContext<'_>,
    ) -> bool {
        self.advance_phase(TaskPhase::Starting, "starting", ctx);
        if !ctx.engine_ready || self.await_listing_after.is_some() {
            return false;
        }

        if self.is_listed_as_running(ctx) && is_injected(Bug::ReadyBeforeHealthy) {
            self.enter_serve(ctx);
            return true;
        }

        let mut health = match self.container_state(ctx.containers) {
            Some(ContainerState::Running { health }) => Some(*health),
            _ => None,
        };
        if health == Some(Health::Paused) {
            self.attempt.paused_while_starting = true;
        }

        // After a pause, the engine ignores the check's start period. The deadline still applies.
        if self.attempt.paused_while_starting && health == Some(Health::Unhealthy) {
            health = Some(Health::Starting);
        } else if self.end_attempt_if_container_failed(ctx) {
            return true;
        }

        let may_be_ready = matches!(health, Some(Health::Healthy | Health::None));
        if may_be_ready {
            self.start_route_wait(ctx);
            if self.waits_for_routes(ctx) {
                return false;
            }
        }

        match health {
            Some(Health::Healthy) => {
                self.await_published_ports();
                self.enter_serve(ctx);
            }
            // Without a health check, the ports show whether the container is ready.
            Some(Health::None) if self.spec().is_some() => self.enter_probe(ctx),
            Some(Health::Starting) if !awaiting_health => self.await_health(ctx),
            _ if ctx.now.mono >= deadline => self.time_out_start(awaiting_health, ctx),
            _ => {
                self.poll_if_due(ctx);
                return false;
            }
        }
        true
    }

    /// Extends the deadline of a running container to the time that its health check may take.
    fn await_health(&mut self, ctx: &TaskContext<'_>) {
        self.record_container(ctx);
        self.status.message = "waiting for the health check".to_owned();

        let since = self.attempt.started_at.unwrap_or(ctx.now.mono);
        self.step = Step::Starting {
            deadline: since + self.health_wait(),
            awaiting_health: true,
        };
    }

    fn time_out_start(&mut self, awaiting_health: bool, ctx: &TaskContext<'_>) {
        let error = if awaiting_health {
            format!("not healthy within {} s", self.health_wait().as_secs())
        } else {
            format!("not running within {} s", START_TIMEOUT.as_secs())
        };
        self.end_attempt(TaskPhase::Failed, &error, ctx);
    }

    fn poll_if_due(&mut self, ctx: &mut TaskContext<'_>) {
        if ctx.now.mono >= self.next_poll_at {
            self.next_poll_at = ctx.now.mono + POLL_INTERVAL;
            ctx.outbox.list_requested = true;
        }
    }

    /// Returns how long after its start a container may take to become healthy.
    fn health_wait(&self) -> Duration {
        self.spec().map_or(START_TIMEOUT, |spec| {
            spec.health_timeout().max(START_TIMEOUT)
        })
    }

    pub(super) fn enter_serve(&mut self, ctx: &mut TaskContext<'_>) {
        self.step = Step::Serve;

        let named_resources = self
            .current_container(ctx.containers)
            .map_or("", |container| &container.named_resources);
        let message = if named_resources.is_empty() {
            "started".to_owned()
        } else {
            format!("started with {named_resources}")
        };

        self.advance_phase(TaskPhase::Running, &message, ctx);
        self.record_container(ctx);
    }

    fn step_serve(&mut self, ctx: &mut TaskContext<'_>) -> bool {
        if self.end_attempt_if_container_failed(ctx) {
            return true;
        }

        self.record_container(ctx);
        self.remove_stale_container(ctx);
        self.probe_closed_ports(ctx);
        false
    }

    /// Returns Swarm's error for an unhealthy container, followed by the output of its check.
    fn unhealthy_error(&self, ctx: &TaskContext<'_>) -> String {
        const ERROR: &str = "unhealthy container";

        let container = self.current_container(ctx.containers);
        let output = container.map_or("", |container| container.failed_check.as_str());
        if output.is_empty() {
            return ERROR.to_owned();
        }

        // The error is replicated to nodes that must not get the task's secrets.
        let may_have_secrets = self.spec().is_none_or(|spec| {
            let files = &spec.task.container.files;
            files.iter().any(|file| file.kind == ObjectKind::Secret)
        });
        if may_have_secrets {
            return format!(
                "{ERROR}: the check's output may contain secrets, so only `docker inspect` on the \
                 node shows it"
            );
        }

        format!("{ERROR}: {output}")
    }

    /// Ends the attempt and returns `true` if its container has exited, even successfully, or is
    /// unhealthy.
    pub(super) fn end_attempt_if_container_failed(&mut self, ctx: &mut TaskContext<'_>) -> bool {
        match self.container_state(ctx.containers) {
            Some(ContainerState::Exited { code, error, .. }) => self.handle_exit(*code, error, ctx),
            Some(ContainerState::Running {
                health: Health::Unhealthy,
            }) => {
                let error = self.unhealthy_error(ctx);
                self.end_attempt(TaskPhase::Failed, &error, ctx);
            }
            Some(ContainerState::Running {
                health: Health::Disconnected,
            }) => {
                let reason = "the container was disconnected from its network";
                self.end_attempt(TaskPhase::Failed, reason, ctx);
            }
            _ => return false,
        }
        true
    }
}

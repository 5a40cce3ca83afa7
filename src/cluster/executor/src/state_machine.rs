//! The state machine of one task, from assignment through each attempt.
//!
//! A task is always in one [`Step`]. An attempt that starts, serves and is stopped takes this path:
//!
//! ```text
//! AwaitListing -> Pull -> Create -> Prepared -> Start -> Starting -> Probe -> Serve
//!                  ^                                                            |
//!                  | restart                                                    | stop
//!                  |                                                            v
//!     Removed <- Ended <---------------- Stop <------- Drain <------------ Deregister
//! ```
//!
//! It skips the steps that do not apply:
//!
//! - After an agent restart, `AwaitListing` leads to the step that matches the task's container.
//! - A container with a health check skips `Probe`.
//! - A task that is stopped before it can receive traffic skips `Deregister` and `Drain`.
//! - An attempt whose container exits, fails or is rejected goes directly to `Ended`.
//!
//! The executor passes each event to a `handle_*` method, and then calls [`TaskMachine::advance`].
//! That method takes steps until the task must wait for another event. Each step has a method
//! `step_*` in [`crate::steps`].

use super::attempt::{AttemptState, ImageState};
use super::op_tracker::OpTracker;
use super::restart::RestartHistory;
use super::stale_containers::StaleContainers;
use super::steps::Startup;
use super::{Assignment, TaskContainers, TaskContext};
use peer_model::engine::OpError;
use peer_model::ids::{NodeId, TaskId};
use peer_model::limits::{PORT_WAIT, START_TIMEOUT};
use peer_model::spec::ServiceSpec;
use peer_model::tasks::{DesiredState, TaskStatus};
use peer_model::time::{MonoTime, Now};
use std::sync::Arc;

/// Maximum number of steps per call. It only prevents a bug from hanging the agent.
const MAX_STEPS: usize = 32;

/// The step of a task's current attempt. Each `deadline` is the time at which that step times out.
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
    /// Waiting until the container may start, and then for the start operation's result.
    Start,
    /// Started, and waiting to be observed running, and healthy if it has a health check.
    Starting(Startup),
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

/// The result of taking a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub(super) enum Flow {
    /// The state has changed, so another step may be possible at once.
    Continue,
    /// Nothing more is possible before the next event or timer.
    Wait,
}

/// The state of the leader's record of a task.
#[derive(Debug)]
enum TaskRecord {
    Present,
    /// The record was deleted. The task's containers are removed, and no status is published.
    Deleted,
    /// Like `Deleted`, but a later leader has assigned the task again. A new state machine starts
    /// with this assignment once the cleanup has finished.
    Reassigned(Box<Assignment>),
}

/// The state machine of one task.
#[derive(Debug)]
pub(super) struct TaskMachine {
    pub(super) id: TaskId,
    /// `None` for a task that was removed before this executor received its assignment.
    pub(super) assignment: Option<Assignment>,
    record: TaskRecord,
    /// The current status, which may not have been published yet.
    pub(super) status: TaskStatus,
    /// The status that was last passed on for replication, or the one stored before an agent
    /// restart.
    pub(super) published_status: Option<TaskStatus>,
    pub(super) step: Step,
    /// The facts about the current attempt that outlast a step.
    pub(super) attempt: AttemptState,
    /// The engine operation in flight, and the waits before the next one.
    pub(super) ops: OpTracker,
    pub(super) stale_containers: StaleContainers,
    /// Whether the engine or this agent was down at some time since the last listing.
    pub(super) had_outage: bool,
    pub(super) restart_history: RestartHistory,
    /// When the next attempt begins, once the restart policy has allowed it.
    pub(super) restart_at: Option<MonoTime>,
    /// The deadline for waiting until the replaced task has stopped.
    pub(super) predecessor_deadline: Option<MonoTime>,
    /// When a task that waits for an earlier writer of its volumes checks again.
    pub(super) writer_check_at: Option<MonoTime>,
    /// The expiry time of the permit, for an at-most-once task.
    pub(super) permit_expiry: Option<MonoTime>,
    /// The earliest of all timers, as of the last call to [`Self::advance`].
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
            record: TaskRecord::Present,
            status: TaskStatus::new(id, node, now.wall),
            published_status: None,
            step: Step::AwaitListing,
            attempt: AttemptState::new(ImageState::MustPull),
            ops: OpTracker::default(),
            stale_containers: StaleContainers::default(),
            // There has been no listing yet, so a container may have ended unobserved.
            had_outage: true,
            restart_history: RestartHistory::default(),
            restart_at: None,
            predecessor_deadline: None,
            writer_check_at: None,
            permit_expiry: None,
            next_timer: None,
        }
    }

    // ---- Assignments

    /// Applies an updated assignment.
    pub fn reassign(&mut self, mut new: Assignment) {
        if self.is_marked_for_removal() {
            self.record = TaskRecord::Reassigned(Box::new(new));
            return;
        }
        let Some(assignment) = self.assignment.as_mut() else {
            return;
        };

        // The desired state only advances. A delayed older record must not move it backward.
        new.task.desired = assignment.task.desired.max(new.task.desired);
        new.readiness.keep_all_closed(&assignment.readiness);

        // Other nodes may not have the change that removes the last port or route yet.
        // `ingress` therefore stays set, so that the task is still deregistered before it stops.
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
        self.record = TaskRecord::Deleted;
    }

    /// Returns whether the task's record was deleted, even if it was assigned again since.
    pub fn is_marked_for_removal(&self) -> bool {
        match self.record {
            TaskRecord::Present => false,
            TaskRecord::Deleted | TaskRecord::Reassigned(_) => true,
        }
    }

    /// Returns the assignment that arrived after the task was marked for removal, if any.
    pub fn into_next_assignment(self) -> Option<Assignment> {
        match self.record {
            TaskRecord::Reassigned(assignment) => Some(*assignment),
            TaskRecord::Present | TaskRecord::Deleted => None,
        }
    }

    // ---- Queries

    /// Returns the last published status, unless the task is marked for removal.
    pub fn published_status(&self) -> Option<&TaskStatus> {
        if self.is_marked_for_removal() {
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
        self.ops.awaits_listing()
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
        self.stale_containers.has_unconfirmed_removal()
            || self.attempt.container.is_suspected_lost()
            || self.is_container_missing(containers)
    }

    /// Returns the time at which [`Self::advance`] must be called next.
    pub fn next_timer(&self) -> Option<MonoTime> {
        self.next_timer
    }

    /// Returns the task's spec, once it has been replicated to this node.
    pub(super) fn spec(&self) -> Option<Arc<ServiceSpec>> {
        self.assignment.as_ref()?.spec.clone()
    }

    /// Returns the desired state. It is `Remove` if the task has no assignment or was removed.
    pub(super) fn desired(&self) -> DesiredState {
        match &self.assignment {
            Some(assignment) if !self.is_marked_for_removal() => assignment.task.desired,
            _ => DesiredState::Remove,
        }
    }

    /// Returns true if the desired state is `Shutdown` or `Remove`.
    pub(super) fn should_stop(&self) -> bool {
        !self.desired().is_live()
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
        self.ops.reset();

        // The outage must not use up the time that the container has to become ready.
        match &mut self.step {
            Step::Starting(startup) => {
                startup.deadline = startup.deadline.max(now.mono + START_TIMEOUT)
            }
            Step::Probe { deadline } => *deadline = now.mono + PORT_WAIT,
            _ => {}
        }
    }

    /// Handles a new container listing.
    pub fn handle_listing(&mut self, ctx: &mut TaskContext<'_>) {
        self.ops.handle_listing(ctx.listing_count);
        self.stale_containers.handle_listing();
        self.queue_stale_containers(ctx);
        self.check_missing_container(ctx);
    }

    // ---- Steps

    /// Takes all steps that are currently possible, publishes the status and computes the next
    /// timer.
    pub fn advance(&mut self, ctx: &mut TaskContext<'_>) {
        self.expire_timers(ctx);
        for _ in 0..MAX_STEPS {
            if self.take_step(ctx) == Flow::Wait {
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

        if self.ops.pending().is_some_and(|op| op.deadline <= now) {
            let error = OpError::TimedOut("no response from the engine".to_owned());
            self.handle_op_result(Err(error), ctx);
        }

        self.ops.expire_backoff(now);
    }

    /// Returns the earliest future timer. Timers that are already due were handled in this call or
    /// wait for another event.
    fn compute_next_timer(&self, ctx: &TaskContext<'_>) -> Option<MonoTime> {
        let (step_deadline, next_poll_at) = match self.step {
            Step::Starting(startup) => (Some(startup.deadline), Some(startup.next_poll_at)),
            Step::Probe { deadline } | Step::Deregister { deadline } | Step::Drain { deadline } => {
                (Some(deadline), None)
            }
            _ => (None, None),
        };

        let op_deadline = self.ops.pending().map(|pending| pending.deadline);
        let times = [
            op_deadline,
            self.ops.backoff_until(),
            self.restart_at,
            step_deadline,
            next_poll_at,
            self.permit_expiry,
            self.predecessor_deadline,
            self.writer_check_at,
            self.attempt.probes.deadline(),
            self.attempt.route_wait.deadline(),
        ];

        times
            .into_iter()
            .flatten()
            .chain(self.stale_containers.deadlines())
            .filter(|at| *at > ctx.now.mono)
            .min()
    }

    /// Takes one step. The reasons to stop the attempt override its current step, and the most
    /// urgent one comes first.
    fn take_step(&mut self, ctx: &mut TaskContext<'_>) -> Flow {
        // The permit has expired, so another task may soon take this one's place.
        if self.must_fence(ctx) {
            self.fence(ctx);
            return Flow::Continue;
        }

        // The leader has shut down or removed the task.
        if self.step.is_before_stopping() && self.should_stop() {
            return self.begin_stop(ctx);
        }

        // The leader has evicted the task, or the machine is shutting down.
        if let Some(reason) = self.pending_eviction(ctx) {
            self.attempt.eviction = Some(reason);
            return self.begin_stop(ctx);
        }

        // The container has exited by itself during the machine's shutdown. Its exit is the result.
        if self.has_exited_before_stop_signal(ctx) {
            self.attempt.eviction = None;
            self.end_attempt_if_container_failed(ctx);
            return Flow::Continue;
        }

        match self.step {
            Step::AwaitListing => self.step_await_listing(ctx),
            Step::Pull => self.step_pull(ctx),
            Step::Create => self.step_create(ctx),
            Step::Prepared => self.step_prepared(ctx),
            Step::Start => self.step_start(ctx),
            Step::Starting(startup) => self.step_starting(startup, ctx),
            Step::Probe { deadline } => self.step_probe(deadline, ctx),
            Step::Serve => self.step_serve(ctx),
            Step::Deregister { deadline } => self.step_deregister(deadline, ctx),
            Step::Drain { deadline } => self.step_drain(deadline, ctx),
            Step::Stop => self.step_stop(ctx),
            Step::Ended => self.step_ended(ctx),
            Step::Removed => Flow::Wait,
        }
    }
}

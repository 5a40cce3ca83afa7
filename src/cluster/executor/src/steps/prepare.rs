//! Preparation of an attempt: pulling the image and creating the container.
//!
//! A prepared task waits for the desired state `Running`. A new task can therefore be prepared
//! while the task that it replaces still serves.

use crate::TaskContext;
use crate::attempt::ImageState;
use crate::container_config::build_container_config;
use crate::op_tracker::OpKind;
use crate::state_machine::{Flow, Step, TaskMachine};
use peer_model::engine::{ContainerState, EngineOp};
use peer_model::limits::PULL_TIMEOUT;
use peer_model::tasks::{DesiredState, TaskPhase};
use std::time::Duration;

/// Timeout of the create operation, which is slow if a volume must be populated. When the operation
/// is repeated, the engine driver waits for the container that is still being created.
const CREATE_OP_TIMEOUT: Duration = Duration::from_secs(120);

impl TaskMachine {
    /// Pulls the image if the attempt needs that, and otherwise goes on to create the container.
    pub(crate) fn step_pull(&mut self, ctx: &mut TaskContext<'_>) -> Flow {
        let Some(spec) = self.spec() else {
            return Flow::Wait;
        };
        self.advance_phase(TaskPhase::Accepted, "accepted", ctx);

        if !self.can_send_attempt_op(ctx) {
            return Flow::Wait;
        }
        // `create_blocked` is a reason to wait, such as secrets that are still encrypted. If it is
        // set, `show_blocker` copies it to the task's status and returns true.
        if self.show_blocker(|assignment| &assignment.create_blocked) {
            return Flow::Wait;
        }
        // `rejection` is set for a spec that Swarm accepts but cannot run. As in Swarm, each of its
        // tasks is rejected.
        if let Some(reason) = &spec.task.container.rejection {
            self.reject(reason, ctx);
            return Flow::Continue;
        }

        if self.attempt.image != ImageState::MustPull {
            self.step = Step::Create;
            return Flow::Continue;
        }
        if self.reject_if_tries_exhausted(ctx) {
            return Flow::Continue;
        }

        let pull = EngineOp::Pull {
            image: spec.task.container.image.clone(),
            auth: self.assignment.as_ref().and_then(|a| a.auth.clone()),
        };
        self.advance_phase(TaskPhase::Preparing, "preparing", ctx);
        self.send_op(OpKind::Pull, pull, PULL_TIMEOUT, ctx);
        Flow::Wait
    }

    pub(crate) fn step_create(&mut self, ctx: &mut TaskContext<'_>) -> Flow {
        if !self.can_send_attempt_op(ctx) {
            return Flow::Wait;
        }

        // The engine can list a container before its networks are attached. The step therefore ends
        // only if the create operation has also succeeded (`was_created`). Otherwise that operation
        // is repeated.
        let state = self.container_state(ctx.containers);
        if matches!(state, Some(ContainerState::Created)) && self.attempt.container.was_created() {
            self.ops.reset_tries();
            self.step = Step::Prepared;
            return Flow::Continue;
        }
        if self.is_listed_as_started(ctx) {
            self.enter_starting(ctx);
            return Flow::Continue;
        }

        if self.show_blocker(|assignment| &assignment.create_blocked) {
            return Flow::Wait;
        }
        if self.reject_if_tries_exhausted(ctx) {
            return Flow::Continue;
        }

        self.create_container(ctx)
    }

    /// Allocates the task's named resources, such as GPUs, and sends the create operation. Rejects
    /// the attempt if the resources are not available.
    fn create_container(&mut self, ctx: &mut TaskContext<'_>) -> Flow {
        let (Some(spec), Some(assignment)) = (self.spec(), &self.assignment) else {
            return Flow::Wait;
        };

        let requested = &spec.task.resources.reserve_generic;
        let named_resources = match ctx.named_resources.allocate(&assignment.task, requested) {
            Ok(named_resources) => named_resources,
            Err(error) => {
                self.reject(&error.to_string(), ctx);
                return Flow::Continue;
            }
        };

        let attempt = self.status.attempt;
        let config = build_container_config(assignment, &spec, attempt, ctx.node, &named_resources);
        let create = EngineOp::Create(Box::new(config));

        self.attempt.container.record_create_sent();
        self.advance_phase(TaskPhase::Preparing, "preparing", ctx);
        self.send_op(OpKind::Create, create, CREATE_OP_TIMEOUT, ctx);
        Flow::Wait
    }

    pub(crate) fn step_prepared(&mut self, ctx: &mut TaskContext<'_>) -> Flow {
        if let Some(reason) = self.volume_conflict(ctx) {
            self.reject(&reason, ctx);
            return Flow::Continue;
        }
        self.advance_phase(TaskPhase::Ready, "prepared", ctx);

        // The client of a one-off command needs the container's id to attach before the start.
        // `run` is set for such a task. It is also set for the tasks of scheduled jobs and
        // pre-start hooks, which report the id early too.
        let assignment = self.assignment.as_ref();
        if assignment.is_some_and(|assignment| assignment.task.run.is_some()) {
            self.record_container(ctx);
        }

        if self.desired() == DesiredState::Running {
            self.step = Step::Start;
            return Flow::Continue;
        }

        self.remove_stale_container(ctx);
        Flow::Wait
    }
}

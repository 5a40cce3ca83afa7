//! The start of a container that has been created, once nothing holds it back. `startup` has the
//! next step.
//!
//! The start waits for the removal of the task's earlier containers, for its volumes, and for its
//! predecessor to stop. An at-most-once task also needs a [permit](crate::fencing).

mod startup;

pub(crate) use startup::Startup;

use super::stop::STOP_SLACK;
use crate::TaskContext;
use crate::fencing::WAITING_FOR_PERMIT;
use crate::op_tracker::OpKind;
use crate::state_machine::{Flow, TaskMachine};
use peer_model::engine::EngineOp;
use peer_model::tasks::TaskPhase;
use std::time::Duration;

/// Timeout of the engine's start operation.
const START_OP_TIMEOUT: Duration = Duration::from_secs(60);

impl TaskMachine {
    pub(crate) fn step_start(&mut self, ctx: &mut TaskContext<'_>) -> Flow {
        // Remove earlier attempts first, so that two containers of one task never run together.
        let is_removing = self.remove_stale_container(ctx);
        if is_removing || !self.can_send_attempt_op(ctx) {
            return Flow::Wait;
        }

        // An earlier start operation may have succeeded although its response was lost.
        if self.is_listed_as_started(ctx) {
            self.enter_starting(ctx);
            return Flow::Continue;
        }

        if ctx.is_shutting_down {
            return Flow::Wait;
        }
        // The assignment can forbid the start. The status then shows the reason.
        if self.show_blocker(|assignment| &assignment.start_blocked) {
            return Flow::Wait;
        }

        // The image can add anonymous volumes. Wait until the assignment covers them.
        self.record_anonymous_volumes(ctx);
        if self.has_unknown_volumes() {
            return Flow::Wait;
        }

        // Another container may still write to one of the volumes.
        self.update_writer_wait(ctx);
        if ctx.writer_wait.is_some() {
            return Flow::Wait;
        }

        self.update_predecessor_deadline(ctx);
        if self
            .predecessor_deadline
            .is_some_and(|at| at > ctx.now.mono)
        {
            return Flow::Wait;
        }

        // The permit comes last, because enough of its lifetime must remain at the start.
        if !self.has_permit_to_start(ctx) {
            WAITING_FOR_PERMIT.clone_into(&mut self.status.message);
            return Flow::Wait;
        }
        if self.reject_if_tries_exhausted(ctx) {
            return Flow::Continue;
        }

        let Some(name) = self.container_name(ctx) else {
            return Flow::Wait;
        };
        let start = EngineOp::Start { name };
        self.advance_phase(TaskPhase::Starting, "starting", ctx);
        self.attempt.container.record_start_sent();
        self.attempt.started_at = Some(ctx.now.mono);
        self.send_op(OpKind::Start, start, START_OP_TIMEOUT, ctx);
        Flow::Wait
    }

    /// Starts or ends the wait for a predecessor whose container may still be running.
    ///
    /// A failure is reported before the container is stopped, so the old container may still hold
    /// its port or GPU. The wait has a timeout, like the leader's (`has_stopped` in
    /// `peer-orchestrator`).
    fn update_predecessor_deadline(&mut self, ctx: &TaskContext<'_>) {
        if !ctx.predecessor_stopping {
            self.predecessor_deadline = None;
            return;
        }

        // The first call starts the timeout.
        let timeout = self
            .stop_grace()
            .saturating_mul(2)
            .saturating_add(STOP_SLACK * 2);
        self.predecessor_deadline
            .get_or_insert(ctx.now.mono + timeout);
    }
}

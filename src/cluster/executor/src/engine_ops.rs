//! The sending of a task's engine operations, and the handling of their results.
//!
//! A lost response never decides the outcome. The task waits for the next listing, and repeats the
//! operation if it had no effect.

use super::TaskContext;
use super::attempt::ImageState;
use super::op_tracker::{OpKind, PendingOp};
use super::state_machine::{Step, TaskMachine};
use super::status::truncate;
use peer_model::engine::*;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::tasks::TaskPhase;
use std::time::Duration;

/// Delay before a failed container removal is retried.
const REMOVE_RETRY_DELAY: Duration = Duration::from_secs(10);

impl TaskMachine {
    /// Returns whether an engine operation may be sent.
    pub(super) fn can_send_op(&self, ctx: &TaskContext<'_>) -> bool {
        ctx.engine_ready && self.ops.pending().is_none() && !self.ops.awaits_listing()
    }

    /// Returns whether the attempt's next operation may be sent. Unlike cleanup, it also waits for
    /// the backoff.
    pub(super) fn can_send_attempt_op(&self, ctx: &TaskContext<'_>) -> bool {
        self.can_send_op(ctx) && self.ops.backoff_until().is_none()
    }

    /// Sends an operation to the engine. The task must have no other operation in flight.
    pub(super) fn send_op(
        &mut self,
        kind: OpKind,
        operation: EngineOp,
        timeout: Duration,
        ctx: &mut TaskContext<'_>,
    ) {
        // Publish the status before the operation that it announces.
        self.publish_status(ctx);
        let op = ctx.outbox.push_engine_op(operation);
        self.ops.begin(PendingOp {
            op,
            kind,
            deadline: ctx.now.mono + timeout,
        });
    }

    /// Shows the progress of the pull in flight in the task's status.
    pub(super) fn handle_progress(&mut self, message: &str) {
        if self.status.phase == TaskPhase::Preparing {
            self.status.message = truncate(message);
        }
    }

    /// Handles the result or timeout of the operation in flight.
    pub(super) fn handle_op_result(
        &mut self,
        result: Result<(), OpError>,
        ctx: &mut TaskContext<'_>,
    ) {
        let Some(kind) = self.ops.finish(ctx.now.mono) else {
            return;
        };

        match result {
            result if kind == OpKind::Probe => self.handle_probe_result(result, ctx),
            Ok(()) => self.handle_op_success(kind, ctx),
            Err(error) => self.handle_op_failure(kind, error, ctx),
        }
    }

    fn handle_op_success(&mut self, kind: OpKind, ctx: &mut TaskContext<'_>) {
        self.ops.reset_tries();

        match (kind, self.step) {
            (OpKind::Pull, Step::Pull) => {
                self.attempt.image = ImageState::Pulled;
                self.step = Step::Create;
            }
            (OpKind::Create, Step::Create) => {
                self.attempt.container.record_created();
                // If the task keeps its anonymous volumes, a listing must first show those of its
                // image.
                if self.must_list_volumes(ctx) {
                    self.ops.await_listing_after(ctx.listing_count);
                } else {
                    self.step = Step::Prepared;
                }
            }
            (OpKind::Start, Step::Start) => self.enter_starting(ctx),
            (OpKind::Stop, _) => self.attempt.container.record_stopped(ctx.listing_count),
            (OpKind::Remove(name), _) => self.record_removal(name, ctx),
            // The task has left the step that sent the operation.
            _ => {}
        }
    }

    fn handle_op_failure(&mut self, kind: OpKind, error: OpError, ctx: &mut TaskContext<'_>) {
        match (kind, error) {
            (OpKind::Remove(name), error) => {
                self.stale_containers
                    .queue_at(name, ctx.now.mono + REMOVE_RETRY_DELAY);

                // Unless the engine has refused, the container may have been removed after all.
                if !matches!(error, OpError::Refused(_)) {
                    self.ops.await_listing_after(ctx.listing_count);
                }
            }
            (OpKind::Pull, OpError::TimedOut(reason)) => {
                self.reject(&format!("pull timed out: {reason}"), ctx)
            }
            // A restart skips the pull, but the image may have been removed since the last attempt.
            (OpKind::Create, OpError::Refused(_))
                if self.attempt.image != ImageState::Pulled && self.step == Step::Create =>
            {
                self.attempt.image = ImageState::MustPull;
                self.step = Step::Pull;
            }
            (OpKind::Pull | OpKind::Create, OpError::Refused(reason)) => self.reject(&reason, ctx),
            (OpKind::Start, OpError::Refused(reason)) => {
                self.attempt.container.record_start_refused();
                self.reject(&reason, ctx);
            }
            (kind, error) => self.retry_with_backoff(&kind, &error, ctx),
        }
    }

    /// Handles an operation whose outcome is unknown or that must eventually succeed: waits for a
    /// listing, backs off and retries.
    fn retry_with_backoff(&mut self, kind: &OpKind, error: &OpError, ctx: &mut TaskContext<'_>) {
        // Only tests inject this deliberate bug.
        if is_injected(Bug::DuplicateAfterLostReply) && *kind == OpKind::Start {
            self.status.attempt += 1;
            self.attempt.container.record_start_abandoned();
            self.step = Step::Create;
            return;
        }

        self.ops.record_failed_try(error, ctx.now.mono);
        self.ops.await_listing_after(ctx.listing_count);

        // The node's description reports an unreachable engine.
        if matches!(error, OpError::Unreachable(_)) {
            return;
        }
        let message = match kind {
            OpKind::Stop => format!("the container can't be stopped yet: {error}"),
            OpKind::Create => format!("the container can't be created yet: {error}"),
            _ => return,
        };
        self.status.message = truncate(&self.without_sealed_values(&message));
    }
}

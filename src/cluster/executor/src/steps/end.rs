//! The end of an attempt, and the cleanup after it.
//!
//! An attempt ends when its container exits, fails, or is *rejected* because it cannot be started.
//! An exit during an outage is reported with a special error, so that it does not count against an
//! update.

use crate::TaskContext;
use crate::state_machine::{Flow, Step, TaskMachine};
use crate::status::AttemptError;
use peer_model::engine::{ContainerState, Health};
use peer_model::secrets::ObjectKind;
use peer_model::spec::RestartCondition;
use peer_model::tasks::EndReason;
use peer_model::tasks::{DesiredState, TaskPhase};

impl TaskMachine {
    /// Ends the attempt and returns `true` if its container has exited, even successfully, or is
    /// unhealthy.
    pub(crate) fn end_attempt_if_container_failed(&mut self, ctx: &mut TaskContext<'_>) -> bool {
        match self.container_state(ctx.containers) {
            Some(ContainerState::Exited {
                code,
                error,
                is_out_of_memory,
                was_signalled,
                ..
            }) => {
                let error = self.without_sealed_values(error);
                let error = match is_out_of_memory {
                    true => AttemptError::new(EndReason::OutOfMemory, error),
                    false => AttemptError::other(error),
                };
                let failure = self.exit_failure(*code, error, *was_signalled);
                self.handle_exit(*code, failure, ctx);
            }
            Some(ContainerState::Running {
                health: Health::Unhealthy,
            }) => {
                let error = AttemptError::new(EndReason::Unhealthy, self.unhealthy_error(ctx));
                self.end_attempt(TaskPhase::Failed, &error, ctx);
            }
            Some(ContainerState::Running {
                health: Health::Disconnected,
            }) => {
                let error = AttemptError::other("the container was disconnected from its network");
                self.end_attempt(TaskPhase::Failed, &error, ctx);
            }
            _ => return false,
        }
        true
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
            let container = &spec.task.container;
            let mut files = container.files.iter();
            container.has_sealed_fields() || files.any(|file| file.kind == ObjectKind::Secret)
        });
        if may_have_secrets {
            return format!(
                "{ERROR}: the check's output may contain secrets, so only `docker inspect` on the \
                 node shows it"
            );
        }

        format!("{ERROR}: {output}")
    }

    /// Ends the attempt after its container has exited. Without a `failure`, it is complete.
    fn handle_exit(&mut self, code: i64, failure: Option<AttemptError>, ctx: &mut TaskContext<'_>) {
        self.attempt.container.record_exited();
        self.record_container(ctx);
        self.status.exit_code = Some(code);

        match failure {
            Some(failure) => self.end_attempt(TaskPhase::Failed, &failure, ctx),
            None => self.end_attempt(TaskPhase::Complete, &AttemptError::default(), ctx),
        }
    }

    /// Describes why an exit counts as a failure, or returns `None` if it is a success. `error` is
    /// the engine's reason, if any.
    fn exit_failure(
        &self,
        code: i64,
        error: AttemptError,
        was_signalled: bool,
    ) -> Option<AttemptError> {
        if code == 0 {
            return self.failure_despite_success_code(was_signalled);
        }

        // If the engine reports a reason, such as out of memory, the container itself failed.
        let AttemptError { reason, text } = error;
        let failure = if !text.is_empty() {
            AttemptError::new(reason, format!("task: non-zero exit ({code}): {text}"))
        } else if self.had_outage {
            outage(&format!(" (exit code {code})"))
        } else {
            AttemptError::other(format!("task: non-zero exit ({code})"))
        };
        Some(failure)
    }

    /// Describes why the exit code 0 does not mean that the task has done its work. Many programs
    /// exit with 0 when they are stopped. A failure makes the policy `on-failure` restart them.
    fn failure_despite_success_code(&self, was_signalled: bool) -> Option<AttemptError> {
        let spec = self.spec();

        // An engine or machine that shuts down stops its containers. For a job, an outage alone is
        // too little evidence, because a completed job would run twice.
        let is_job = spec.as_ref().is_some_and(|spec| spec.mode.is_job());
        if self.had_outage && (was_signalled || !is_job) {
            return Some(outage(""));
        }

        // A task that restarts after every exit has the same phase as in Swarm.
        let always_restarts =
            spec.is_some_and(|spec| spec.task.restart.condition == RestartCondition::Any);
        (was_signalled && !always_restarts)
            .then(|| AttemptError::other("task: stopped by a signal"))
    }

    /// Ends the attempt because the engine no longer has the container that it started.
    pub(crate) fn handle_lost_container(&mut self, ctx: &TaskContext<'_>) {
        // After a power cut, the engine may have forgotten its newest containers. That says nothing
        // about the image, so it must not pause a rollout.
        let error = if self.had_outage {
            outage(" (container is gone)")
        } else {
            AttemptError::other("container is gone")
        };

        self.end_attempt(TaskPhase::Failed, &error, ctx);
    }

    /// Ends an attempt whose container could not be started, with the phase `Rejected`.
    pub(crate) fn reject(&mut self, reason: &str, ctx: &mut TaskContext<'_>) {
        let error = AttemptError::other(self.without_sealed_values(reason));
        self.end_attempt(TaskPhase::Rejected, &error, ctx);
    }

    /// Rejects the attempt and returns `true` if an engine operation has failed too often in a row.
    pub(super) fn reject_if_tries_exhausted(&mut self, ctx: &mut TaskContext<'_>) -> bool {
        let Some(reason) = self.ops.reason_to_give_up() else {
            return false;
        };

        self.reject(&reason, ctx);
        true
    }

    /// Ends the attempt. If its container is still running, the next step stops it.
    pub(crate) fn end_attempt(
        &mut self,
        phase: TaskPhase,
        error: &AttemptError,
        ctx: &TaskContext<'_>,
    ) {
        self.ops.abandon_pull_or_probe();
        self.set_terminal_phase(phase, error, ctx);

        let run_time = self.attempt.run_time(ctx.now.mono);
        self.restart_history.record_end(run_time);
        self.attempt.record_end(self.had_outage);

        self.restart_at = None;
        self.ops.cancel_retries();
        self.step = Step::Ended;
    }

    /// Handles an ended attempt: stops its container if necessary, then restarts the task or cleans
    /// up.
    pub(crate) fn step_ended(&mut self, ctx: &mut TaskContext<'_>) -> Flow {
        self.cancel_restart_if_stopping();
        // The container must be certainly stopped before the task restarts or is removed. A late
        // start is a start operation that the engine may still execute.
        if self.may_start_late(ctx) {
            self.prevent_late_start(ctx);
            return Flow::Wait;
        }
        if self.may_be_running(ctx) {
            self.stop_container(ctx);
            return Flow::Wait;
        }
        self.record_exit_code(ctx);

        if self.should_remove_container() {
            self.queue_container_removal(ctx);
        }
        match self.desired() {
            DesiredState::Running => {
                let has_restarted = self.try_restart(ctx);
                if has_restarted {
                    return Flow::Continue;
                }
            }
            DesiredState::Remove => self.queue_stale_containers(ctx),
            DesiredState::Ready | DesiredState::Shutdown => {}
        }

        // Stale containers are those that are queued for removal.
        self.remove_stale_container(ctx);
        let is_cleaned_up = self.stale_containers.is_empty() && self.can_send_op(ctx);
        if self.is_marked_for_removal() && is_cleaned_up {
            self.step = Step::Removed;
        }
        Flow::Wait
    }

    fn cancel_restart_if_stopping(&mut self) {
        if self.should_stop() {
            self.restart_at = None;
            self.status.retry_at = None;
        }
    }

    /// Returns whether the container should be removed. A container that ran is kept for its logs
    /// until the task is removed.
    fn should_remove_container(&self) -> bool {
        match self.desired() {
            DesiredState::Remove => true,
            DesiredState::Shutdown => {
                !self.attempt.container.may_have_started()
                    && self.status.phase == TaskPhase::Shutdown
            }
            _ => false,
        }
    }
}

/// Returns the error of an attempt that ended while the engine or the agent was not running, most
/// likely because the machine went down.
fn outage(detail: &str) -> AttemptError {
    let text = format!("container stopped while the engine or the agent was away{detail}");
    AttemptError::new(EndReason::Outage, text)
}

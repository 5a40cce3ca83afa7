//! Graceful shutdown of a task.
//!
//! The order is: deregister the task, drain it, then send SIGTERM. Each wait has a timeout. A
//! container that never started is only removed.
//!
//! An *eviction* stops a task without a change of its desired state: either the leader has marked
//! the task as evicted, or the machine is shutting down.

use crate::op_tracker::OpKind;
use crate::state_machine::{Flow, Step, TaskMachine};
use crate::status::AttemptError;
use crate::{Output, TaskContainers, TaskContext};
use peer_model::engine::*;
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::{DEREGISTER_TIMEOUT, DRAIN_GRACE};
use peer_model::spec::{DEFAULT_STOP_GRACE, PublishMode};
use peer_model::tasks::EndReason;
use peer_model::tasks::TaskPhase;
use peer_model::time::MonoTime;
use std::time::Duration;

/// Extra time, beyond the stop grace period, for the engine to kill a container and respond.
pub(super) const STOP_SLACK: Duration = Duration::from_secs(30);

impl TaskMachine {
    /// Begins stopping a starting or running task that is evicted, or whose desired state is
    /// `Shutdown` or `Remove`. Waits if that is not possible yet.
    pub(crate) fn begin_stop(&mut self, ctx: &mut TaskContext<'_>) -> Flow {
        match self.step {
            // The engine has now listed its containers. `adopt` selects the task's step from that
            // listing, which shows whether there is a container to stop.
            Step::AwaitListing if ctx.engine_ready => self.adopt(ctx),
            Step::AwaitListing => return Flow::Wait,
            Step::Pull | Step::Create | Step::Prepared | Step::Start => {
                // A create or start operation in flight must finish first.
                self.ops.abandon_pull_or_probe();
                if self.ops.pending().is_some() {
                    return Flow::Wait;
                }

                // A late start is a start operation that is still in the engine.
                if self.may_be_running(ctx) || self.may_start_late(ctx) {
                    self.step = Step::Stop;
                } else {
                    self.finish_stop(ctx);
                }
            }
            // The container has been started: the step is `Starting`, `Probe` or `Serve`.
            _ => {
                self.ops.abandon_pull_or_probe();
                // `is_injected` is false except in tests that enable a deliberate bug.
                if self.may_be_routed_to() && !is_injected(Bug::StopBeforeDeregister) {
                    self.enter_deregister(ctx);
                } else {
                    self.step = Step::Stop;
                }
            }
        }
        Flow::Continue
    }

    /// Returns the reason for the task's eviction, if its attempt has yet to be stopped. A machine
    /// that shuts down evicts all running attempts, but their tasks may restart later.
    pub(crate) fn pending_eviction(&self, ctx: &TaskContext<'_>) -> Option<AttemptError> {
        let task = &self.assignment.as_ref()?.task;
        let has_started = match self.step {
            Step::Start => self.attempt.container.may_have_started(),
            Step::Starting(_) | Step::Probe { .. } | Step::Serve => true,
            _ => false,
        };
        let reason = if task.is_evicted && self.step.is_before_stopping() {
            AttemptError::other(&task.message)
        } else if ctx.is_shutting_down && has_started {
            AttemptError::new(EndReason::Outage, "stopped because the machine shut down")
        } else {
            return None;
        };

        // A container that has exited keeps its own result.
        let state = self.container_state(ctx.containers);
        if matches!(state, Some(ContainerState::Exited { .. })) {
            return None;
        }

        Some(reason)
    }

    /// Returns whether the container has exited by itself, while the machine's shutdown was about
    /// to stop it. It then keeps its own result, so that a completed job does not run again.
    pub(crate) fn has_exited_before_stop_signal(&self, ctx: &TaskContext<'_>) -> bool {
        let awaits_signal = matches!(self.step, Step::Deregister { .. } | Step::Drain { .. });
        let eviction = self.attempt.eviction.as_ref();
        if !awaits_signal || eviction.is_none_or(|it| it.reason != EndReason::Outage) {
            return false;
        }

        let state = self.container_state(ctx.containers);
        matches!(state, Some(ContainerState::Exited { .. }))
    }

    /// Returns true if a published port, a route, a virtual IP or a DNS name can lead to the task.
    fn may_be_routed_to(&self) -> bool {
        if self.step != Step::Serve && !self.is_routed_while_starting() {
            return false;
        }

        // Without an assignment the ports are unknown, so assume that the task is published.
        let Some(assignment) = &self.assignment else {
            return true;
        };
        if assignment.ingress || !assignment.task.addresses.is_empty() {
            return true;
        }

        // The task's own revision may have ports or routes that the service no longer has.
        let Some(spec) = &assignment.spec else {
            return false;
        };
        let mut ports = spec.ports.iter();
        spec.has_route_target() || ports.any(|port| port.mode == PublishMode::Ingress)
    }

    fn enter_deregister(&mut self, ctx: &mut TaskContext<'_>) {
        ctx.outbox.queue.push_back(Output::Deregister(self.id));
        self.step = Step::Deregister {
            deadline: ctx.now.mono + DEREGISTER_TIMEOUT,
        };
    }

    /// Begins the drain once no live node routes to the task. A late report is ignored.
    pub(crate) fn handle_deregistered(&mut self, grace: Duration, ctx: &mut TaskContext<'_>) {
        if matches!(self.step, Step::Deregister { .. }) {
            let deregistered_everywhere = true;
            self.enter_drain(deregistered_everywhere, grace, ctx);
        }
    }

    /// Ends the drain early, because the task's open connections have closed.
    pub(crate) fn handle_drained(&mut self, _: &mut TaskContext<'_>) {
        if matches!(self.step, Step::Drain { .. }) {
            self.step = Step::Stop;
        }
    }

    /// Waits for the deregistration. At the `deadline`, starts the drain without it.
    pub(crate) fn step_deregister(
        &mut self,
        deadline: MonoTime,
        ctx: &mut TaskContext<'_>,
    ) -> Flow {
        if !self.may_be_running(ctx) {
            self.step = Step::Stop;
            return Flow::Continue;
        }
        if ctx.now.mono < deadline {
            return Flow::Wait;
        }

        let deregistered_everywhere = false;
        self.enter_drain(deregistered_everywhere, DRAIN_GRACE, ctx);
        Flow::Continue
    }

    /// Starts the wait for open connections, which lasts at most `grace` and at most the stop grace
    /// period. `deregistered_everywhere` is false if the deregistration has timed out.
    fn enter_drain(
        &mut self,
        deregistered_everywhere: bool,
        grace: Duration,
        ctx: &mut TaskContext<'_>,
    ) {
        ctx.outbox.queue.push_back(Output::AwaitDrained {
            task: self.id,
            deregistered_everywhere,
        });
        self.step = Step::Drain {
            deadline: ctx.now.mono + self.stop_grace().min(grace),
        };
    }

    pub(crate) fn step_drain(&mut self, deadline: MonoTime, ctx: &mut TaskContext<'_>) -> Flow {
        if self.may_be_running(ctx) && ctx.now.mono < deadline {
            return Flow::Wait;
        }

        self.step = Step::Stop;
        Flow::Continue
    }

    pub(crate) fn step_stop(&mut self, ctx: &mut TaskContext<'_>) -> Flow {
        if self.may_start_late(ctx) {
            self.prevent_late_start(ctx);
            return Flow::Wait;
        }

        if !self.may_be_running(ctx) {
            self.finish_stop(ctx);
            return Flow::Continue;
        }

        self.stop_container(ctx);
        Flow::Wait
    }

    /// Removes a container whose start is still in the engine. The engine could execute a stop
    /// first and the delayed start afterwards, but a removed container cannot start.
    pub(super) fn prevent_late_start(&mut self, ctx: &mut TaskContext<'_>) {
        self.queue_container_removal(ctx);
        self.remove_stale_container(ctx);
    }

    /// Sends the stop operation, if an operation may be sent now.
    pub(super) fn stop_container(&mut self, ctx: &mut TaskContext<'_>) {
        if !self.can_send_attempt_op(ctx) {
            return;
        }
        let Some(name) = self.container_name(ctx) else {
            return;
        };

        let grace = self.stop_grace().min(self.time_to_fence(ctx.now.mono));
        let signal = self
            .spec()
            .and_then(|spec| spec.task.container.stop_signal.clone());
        let stop = EngineOp::Stop {
            name,
            signal,
            grace,
        };
        self.send_op(OpKind::Stop, stop, grace.saturating_add(STOP_SLACK), ctx);
    }

    pub(super) fn stop_grace(&self) -> Duration {
        self.spec()
            .map_or(DEFAULT_STOP_GRACE, |spec| spec.task.container.stop_grace())
    }

    /// Completes a requested stop. A container that exited by itself during the stop also counts as
    /// shut down, unless `has_exited_before_stop_signal` has ended its attempt before.
    fn finish_stop(&mut self, ctx: &TaskContext<'_>) {
        match self.attempt.eviction.take() {
            // The machine's shutdown began this stop, but the leader has since requested a stop too
            // (`should_stop`). The task therefore ends as an ordinary shutdown.
            Some(error) if error.reason == EndReason::Outage && self.should_stop() => {
                self.set_terminal_phase(TaskPhase::Shutdown, &AttemptError::default(), ctx);
            }
            // An evicted task is reported as failed. If it were reported as shut down, the leader
            // would replace it.
            Some(error) => {
                self.attempt.record_end(error.reason == EndReason::Outage);
                self.set_terminal_phase(TaskPhase::Failed, &error, ctx);
            }
            None => self.set_terminal_phase(TaskPhase::Shutdown, &AttemptError::default(), ctx),
        }

        self.record_exit_code(ctx);
        self.ops.cancel_retries();
        self.step = Step::Ended;
    }

    /// Returns whether the attempt is stopping or has ended while its container may still be
    /// running.
    pub(crate) fn is_being_stopped(&self, containers: &TaskContainers) -> bool {
        let is_ending = matches!(
            self.step,
            Step::Deregister { .. } | Step::Drain { .. } | Step::Stop | Step::Ended
        );
        is_ending && self.may_be_running_in(containers)
    }
}

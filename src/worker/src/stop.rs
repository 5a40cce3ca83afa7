//! Graceful shutdown of a task, and cleanup after an attempt has ended.
//!
//! The order is: deregister the task from routing, drain its open connections, then send SIGTERM
//! (see ARCHITECTURE.md). Each wait has a timeout. A container that never started is only removed.

use super::engine_ops::Kind;
use super::state_machine::{Machine, Step};
use super::{Output, World};
use peer_model::engine::*;
use peer_model::injected_bugs::{Bug, is_planted};
use peer_model::limits::{DRAIN_GRACE, WITHDRAW_TIMEOUT};
use peer_model::spec::{DEFAULT_STOP_GRACE, PublishMode};
use peer_model::task::{Desired, TaskPhase};
use peer_model::time::Mono;
use std::collections::BTreeMap;
use std::time::Duration;

/// Extra time, beyond the stop grace period, for the engine to kill a container and respond.
const STOP_SLACK: Duration = Duration::from_secs(30);

impl Machine {
    /// Begins stopping a starting or running task whose desired state is `Shutdown` or `Remove`.
    pub(super) fn turn_to_stop(&mut self, w: &mut World<'_>) -> bool {
        match self.step {
            Step::Look if w.ready => self.resume(w),
            Step::Look => return false,
            Step::Pull | Step::Create | Step::Hold | Step::Start => {
                self.let_go();
                if self.flight.is_some() {
                    return false;
                }
                if self.may_be_running(w) {
                    self.step = Step::Stop;
                } else {
                    self.finish_stop(w);
                }
            }
            Step::Serve if self.is_published() && !is_planted(Bug::StopBeforeWithdraw) => {
                w.out.queue.push_back(Output::Withdraw(self.id));
                self.step = Step::Withdraw { until: w.now.mono + WITHDRAW_TIMEOUT };
            }
            _ => {
                // The task is not serving yet or publishes no port, so no node routes to it.
                self.let_go();
                self.step = Step::Stop;
            }
        }
        true
    }

    fn is_published(&self) -> bool {
        let in_spec = self.spec().is_some_and(|s| s.ports.iter().any(|p| p.mode == PublishMode::Ingress));
        // Without an assignment the ports are unknown, so assume that the task is published.
        in_spec || self.order.as_ref().is_none_or(|order| order.ingress)
    }

    pub(super) fn withdrawn(&mut self, grace: Duration, w: &mut World<'_>) {
        if matches!(self.step, Step::Withdraw { .. }) {
            self.enter_drain(true, grace, w);
        }
    }

    pub(super) fn drained(&mut self, _: &mut World<'_>) {
        if matches!(self.step, Step::Drain { .. }) {
            self.step = Step::Stop;
        }
    }

    pub(super) fn withdraw_round(&mut self, until: Mono, w: &mut World<'_>) -> bool {
        if !self.may_be_running(w) {
            self.step = Step::Stop;
        } else if w.now.mono >= until {
            self.enter_drain(false, DRAIN_GRACE, w);
        } else {
            return false;
        }
        true
    }

    fn enter_drain(&mut self, everywhere: bool, grace: Duration, w: &mut World<'_>) {
        w.out.queue.push_back(Output::AwaitDrained { task: self.id, everywhere });
        self.step = Step::Drain { until: w.now.mono + self.stop_grace().min(grace) };
    }

    pub(super) fn drain_round(&mut self, until: Mono, w: &mut World<'_>) -> bool {
        let over = !self.may_be_running(w) || w.now.mono >= until;
        if over {
            self.step = Step::Stop;
        }
        over
    }

    pub(super) fn stop_round(&mut self, w: &mut World<'_>) -> bool {
        if !self.may_be_running(w) {
            self.finish_stop(w);
            return true;
        }
        self.stop_container(w);
        false
    }

    fn stop_container(&mut self, w: &mut World<'_>) {
        let Some(name) = self.container_name(w).filter(|_| self.can_act(w)) else { return };
        let grace = self.stop_grace();
        let signal = self.spec().and_then(|spec| spec.task.container.stop_signal.clone());
        self.issue(Kind::Stop, EngineOp::Stop { name, signal, grace }, grace.saturating_add(STOP_SLACK), w);
    }

    fn stop_grace(&self) -> Duration {
        self.spec().map_or(DEFAULT_STOP_GRACE, |spec| spec.task.container.stop_grace())
    }

    /// Completes a requested stop. A container that exited by itself during the shutdown also
    /// counts as shut down.
    fn finish_stop(&mut self, w: &World<'_>) {
        self.finish(TaskPhase::Shutdown, "", w);
        self.note_exit_code(w);
        self.tries = 0;
        self.pause = None;
        self.step = Step::Over;
    }

    /// Returns whether the attempt is stopping or has ended while its container may still be
    /// running.
    pub(super) fn is_being_stopped(&self, containers: &BTreeMap<u32, ObservedContainer>) -> bool {
        let ends = matches!(self.step, Step::Withdraw { .. } | Step::Drain { .. } | Step::Stop | Step::Over);
        ends && self.may_run_by(containers)
    }

    /// Returns whether the start must wait because the replaced task is still being stopped on this
    /// node.
    ///
    /// A failure is reported before the container is stopped, so the old container may still hold
    /// its port, volume or GPU. The wait has a timeout, like the leader's (`has_stopped` in
    /// `peer-orchestrator`).
    pub(super) fn waits_for_predecessor(&mut self, w: &World<'_>) -> bool {
        if !w.predecessor_stops {
            self.held_until = None;
            return false;
        }
        let patience = self.stop_grace().saturating_mul(2).saturating_add(STOP_SLACK * 2);
        *self.held_until.get_or_insert(w.now.mono + patience) > w.now.mono
    }

    /// Returns whether the container may be running: it was started and has not been observed to
    /// end.
    pub(super) fn may_be_running(&self, w: &World<'_>) -> bool {
        self.may_run_by(w.containers)
    }

    pub(super) fn may_run_by(&self, containers: &BTreeMap<u32, ObservedContainer>) -> bool {
        !self.run.stopped
            && match self.current(containers).map(|c| &c.state) {
                Some(ContainerState::Running { .. }) => true,
                Some(ContainerState::Exited { .. }) => false,
                Some(ContainerState::Created) | None => self.run.may_run,
            }
    }

    /// Handles an ended attempt: stops its container if necessary, then restarts the task or cleans
    /// up.
    pub(super) fn over_round(&mut self, w: &mut World<'_>) -> bool {
        if self.may_be_running(w) {
            self.clear_retry_if_unwanted();
            self.stop_container(w);
            return false;
        }
        self.note_exit_code(w);
        self.clear_retry_if_unwanted();
        if self.is_to_be_removed() {
            self.discard(w);
        }
        if self.desired() == Desired::Remove {
            self.collect_litter(w);
        }
        if self.desired() == Desired::Running && self.restart_round(w) {
            return true;
        }
        self.sweep(w);
        if self.forgotten && w.ready && self.flight.is_none() && self.look.is_none() && self.litter.is_empty() {
            self.step = Step::Gone;
        }
        false
    }

    fn clear_retry_if_unwanted(&mut self) {
        if self.wants_stop() {
            self.retry = None;
            self.status.retry_at = None;
        }
    }

    /// Returns whether the container should be removed. A container that ran is kept for its logs
    /// until the task is removed.
    fn is_to_be_removed(&self) -> bool {
        match self.desired() {
            Desired::Remove => true,
            Desired::Shutdown => !self.run.may_run && self.status.phase == TaskPhase::Shutdown,
            _ => false,
        }
    }

    fn discard(&mut self, w: &World<'_>) {
        if !self.run.exists && self.current(w.containers).is_none() {
            return;
        }
        if let Some(name) = self.container_name(w) {
            self.litter.entry(name).or_insert(w.now.mono);
        }
    }
}

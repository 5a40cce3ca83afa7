//! Probes of a container's ports, while it starts and while it serves.
//!
//! [`crate::readiness`] selects the ports. The task's status lists the results:
//!
//! - `open_ports`: the open ports of a task without a health check. `None` if it has one.
//! - `open_route_targets`: the open ports of a task with a health check.
//! - `closed_ports`: the ports that should be open, but are not.
//!
//! A route's *target* is the container port to which an HTTP route forwards. An *optional* port is
//! only an earlier target, so it may stay closed.

use crate::TaskContext;
use crate::op_tracker::OpKind;
use crate::probe_schedule::ProbePace;
use crate::state_machine::{Flow, Step, TaskMachine};
use peer_model::engine::{EngineOp, OpError};
use peer_model::limits::PORT_WAIT;
use peer_model::time::MonoTime;
use std::collections::BTreeSet;
use std::time::Duration;

/// Extra time, beyond a probe's own timeout, before its response counts as lost.
const PROBE_SLACK: Duration = Duration::from_secs(5);
/// Maximum duration of one probe of a starting task, so that a lost response does not use up the
/// wait.
const MAX_PROBE_DURATION: Duration = Duration::from_secs(20);
/// Duration of the first probe. After it, the status shows that the task is waiting for its ports.
const FIRST_PROBE_DURATION: Duration = Duration::from_secs(2);

impl TaskMachine {
    /// Starts probing a running container that has no health check.
    pub(super) fn enter_probe(&mut self, ctx: &TaskContext<'_>) {
        self.status.open_ports.get_or_insert_default();
        self.step = Step::Probe {
            deadline: ctx.now.mono + PORT_WAIT,
        };
    }

    /// Probes a starting task until the ports that it waits for are open, or until the `deadline`.
    /// The task then counts as running in both cases.
    pub(crate) fn step_probe(&mut self, deadline: MonoTime, ctx: &mut TaskContext<'_>) -> Flow {
        if self.end_attempt_if_container_failed(ctx) {
            return Flow::Continue;
        }
        let (Some(assignment), Some(open)) = (&self.assignment, &self.status.open_ports) else {
            return Flow::Wait;
        };
        if !self.can_send_op(ctx) {
            return Flow::Wait;
        }

        // `awaited` are the ports that still delay the start. `closed` are all ports to probe,
        // which include the optional ones.
        let awaited = assignment.readiness.awaited(open);
        let closed = &assignment.readiness.at_start() - open;
        if awaited.is_empty() || ctx.now.mono >= deadline {
            self.attempt.probes.cancel_delay();
            self.enter_serve(ctx);
            return Flow::Continue;
        }

        let remaining = deadline.since(ctx.now.mono);
        // The deadline was set to `PORT_WAIT` from the start of this step, so no time has passed
        // yet if all of it remains.
        let is_first_probe = remaining >= PORT_WAIT;
        let max_duration = if is_first_probe {
            FIRST_PROBE_DURATION
        } else {
            self.show_awaited_ports(&awaited, ctx);
            MAX_PROBE_DURATION
        };
        self.send_probe(closed, remaining.min(max_duration), ctx);
        Flow::Wait
    }

    fn show_awaited_ports(&mut self, awaited: &BTreeSet<u16>, ctx: &TaskContext<'_>) {
        self.record_container(ctx);

        let ports: Vec<String> = awaited.iter().map(u16::to_string).collect();
        self.status.message = format!("waiting for port {}", ports.join(", "));
    }

    /// Lists the published ports of a task that has just become healthy as closed, until a probe
    /// finds them open. An update would otherwise stop the old task before the first probe.
    pub(super) fn await_published_ports(&mut self) {
        if let Some(assignment) = &self.assignment {
            let readiness = &assignment.readiness;
            self.status.closed_ports = &readiness.probed - &readiness.route_targets;
        }
    }

    /// Probes the ports of a running task that have not opened yet, including newly published ones.
    pub(super) fn probe_closed_ports(&mut self, ctx: &mut TaskContext<'_>) {
        let Some(assignment) = &self.assignment else {
            return;
        };

        // Forget the open ports that are no longer probed, so that they get a new probe if a route
        // uses them again. Keep those that the task's own spec publishes: during an update, the
        // leader checks that the new task opens the same ports.
        let probed = &assignment.readiness.probed;
        let own_ports = assignment.spec.as_ref().map_or(&[][..], |spec| &spec.ports);
        let is_own = |port: u16| own_ports.iter().any(|own| own.target == port);
        self.status
            .open_route_targets
            .retain(|port| probed.contains(port) || is_own(*port));

        // Only a task without a health check has `open_ports`. The status omits optional ports.
        let open = self.status.open_ports.as_ref();
        let closed = probed - open.unwrap_or(&self.status.open_route_targets);
        let reported = &closed - &assignment.readiness.optional;
        self.status
            .closed_ports
            .retain(|port| reported.contains(port));

        // With a timeout of zero, the probe does not delay the task's other operations.
        self.send_probe(closed, Duration::ZERO, ctx);
    }

    /// Probes `ports` for up to `timeout`, if a probe is due and an operation may be sent.
    fn send_probe(&mut self, ports: BTreeSet<u16>, timeout: Duration, ctx: &mut TaskContext<'_>) {
        if ports.is_empty() || !self.is_probe_due(&ports, ctx.now.mono) || !self.can_send_op(ctx) {
            return;
        }
        let Some(name) = self.container_name(ctx) else {
            return;
        };

        self.attempt.probes.record_sent(&ports);
        let probe = EngineOp::Probe {
            name,
            ports,
            timeout,
        };
        self.send_op(OpKind::Probe, probe, timeout + PROBE_SLACK, ctx);
    }

    fn is_probe_due(&self, ports: &BTreeSet<u16>, now: MonoTime) -> bool {
        // The interval does not apply to a running task's port that was never tried.
        if self.step == Step::Serve && !ports.is_subset(self.attempt.probes.tried_ports()) {
            return true;
        }

        self.attempt.probes.is_due(now)
    }

    /// Records the ports that a probe has found open and closed, and schedules the next probe.
    pub(crate) fn handle_probe_result(
        &mut self,
        result: Result<(), OpError>,
        ctx: &TaskContext<'_>,
    ) {
        let is_starting = matches!(self.step, Step::Probe { .. });
        let closed = match result {
            Ok(()) => BTreeSet::new(),
            Err(OpError::PortsClosed(closed)) => closed,
            Err(_) => {
                // The container may have exited. Wait for a listing before reporting it as running.
                if is_starting && !self.ops.awaits_listing() {
                    self.ops.await_listing_after(ctx.listing_count);
                }
                self.attempt.probes.tried_ports().clone()
            }
        };
        let opened = self.attempt.probes.tried_ports() - &closed;

        let pace = if is_starting {
            ProbePace::Constant
        } else {
            ProbePace::Backoff
        };
        self.attempt
            .probes
            .schedule_next(&opened, pace, ctx.now.mono);

        // A task with a health check must keep `open_ports` at `None`. Nodes route to the ports in
        // that field without waiting for the check.
        match &mut self.status.open_ports {
            Some(open_ports) => open_ports.extend(opened),
            None => self.status.open_route_targets.extend(opened),
        }
        self.status.closed_ports = match &self.assignment {
            Some(assignment) => &closed - &assignment.readiness.optional,
            None => closed,
        };
    }

    /// Returns whether the status lists an open port, or lets DNS list the task while it starts.
    pub(super) fn is_routed_while_starting(&self) -> bool {
        let open_ports = self.status.open_ports.as_ref();
        if open_ports.is_none() && !self.status.awaits_health() {
            return false;
        }

        // Without an assignment the addresses are unknown, so assume that the task has one.
        let has_address = self
            .assignment
            .as_ref()
            .is_none_or(|assignment| !assignment.task.addresses.is_empty());
        has_address || open_ports.is_some_and(|ports| !ports.is_empty())
    }
}

//! Readiness of a container that has no health check.
//!
//! The executor probes the container's published TCP ports and the targets of its HTTP routes, and
//! lists the open ones in the task's status. Every node routes a port as soon as it is listed. A
//! closed port never fails the task. It is probed until it opens, and an open port is not probed
//! again.
//!
//! The phase `Running` lets an update stop the next old task, so the task stays in `Starting` until
//! it can take that task's place: it has opened one port, and every port that the service's other
//! tasks have open. A port that is closed in all tasks therefore delays no update. The wait ends
//! after [`PORT_WAIT`].
//!
//! A health check alone decides whether its task is ready. That task's ports are still probed,
//! because a check inside the container also passes if the program listens only on 127.0.0.1. The
//! result decides whether an update or a change of a route's target has succeeded, and whether the
//! task still receives requests on the previous target.
//!
//! A *run* is a sequence of consecutive port numbers.
//!
//! The [crate's documentation](crate#terms) defines *probe*, *assignment* and *listing*.

use super::TaskContext;
use super::engine_ops::OpKind;
use super::state_machine::{Step, TaskMachine};
use peer_model::engine::{EngineOp, OpError};
use peer_model::limits::{MAX_PROBED_PORTS, PORT_WAIT};
use peer_model::spec::{Protocol, PublishedPort, probed_ports};
use peer_model::tasks::{TaskPhase, TaskStatus};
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
/// Delay after a probe that found no new open port. For a running task it doubles each time.
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(100);
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The ports on which a task receives traffic.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServedPorts {
    /// All ports, because the task has a health check.
    All,
    /// The ports that a probe has found open.
    Open(BTreeSet<u16>),
}

impl ServedPorts {
    /// Returns `None` if the task is not running and has no open port.
    pub fn of(status: &TaskStatus) -> Option<Self> {
        let is_running = status.phase == TaskPhase::Running;
        match &status.open_ports {
            Some(open) => (is_running || !open.is_empty()).then(|| Self::Open(open.clone())),
            None => is_running.then_some(Self::All),
        }
    }
}

/// The ports that decide whether a task without a health check is ready.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReadinessPorts {
    /// The result of [`probed_ports`], and the `route_targets`.
    probed: BTreeSet<u16>,
    /// The ports to which the service's routes forward, including their previous targets.
    route_targets: BTreeSet<u16>,
    /// The ports that are probed only because routes had them as targets. They may stay closed, so
    /// the task does not wait for them, and its status does not list them as closed.
    optional: BTreeSet<u16>,
    /// The lowest TCP ports, if all of them are in runs that are not probed. They are tested only
    /// while the task starts.
    start_of_run: BTreeSet<u16>,
    /// The ports that the service's other tasks have open. `None` if none of them is running.
    served: Option<BTreeSet<u16>>,
    /// True if the service publishes a UDP port. See [`crate::route_wait`].
    pub(super) has_udp_port: bool,
}

impl ReadinessPorts {
    /// Selects from the service's current `ports` and `route_targets`. `others` describes the
    /// service's other tasks.
    pub fn new<'a>(
        ports: &[PublishedPort],
        route_targets: BTreeSet<u16>,
        others: impl Iterator<Item = &'a ServedPorts>,
    ) -> Self {
        let tcp: BTreeSet<u16> = ports
            .iter()
            .filter(|p| p.protocol == Protocol::Tcp)
            .map(|p| p.target)
            .collect();

        let mut readiness = Self {
            has_udp_port: ports.iter().any(|port| port.protocol == Protocol::Udp),
            ..Self::default()
        };
        if tcp.is_empty() && route_targets.is_empty() {
            return readiness;
        }

        readiness.probed = &probed_ports(ports) | &route_targets;
        readiness.route_targets = route_targets;
        if readiness.probed.is_empty() {
            readiness.start_of_run = tcp.into_iter().take(MAX_PROBED_PORTS).collect();
        }

        let all_ports = readiness.at_start();
        for other in others {
            let open = match other {
                ServedPorts::All => &all_ports,
                ServedPorts::Open(open) => open,
            };
            readiness.served.get_or_insert_default().extend(open);
        }

        readiness
    }

    /// Also probes these ports, on which the task receives the requests of routes until it has
    /// opened their new targets.
    #[must_use]
    pub fn with_previous_targets(mut self, targets: BTreeSet<u16>) -> Self {
        self.optional = &targets - &self.probed;
        self.probed.extend(&targets);
        self.route_targets.extend(targets);
        self
    }

    /// Remembers from an earlier assignment that the service runs with all its ports closed. The
    /// tasks that showed this may have stopped since.
    pub(super) fn keep_all_closed(&mut self, earlier: &Self) {
        if self.served.is_none() && earlier.runs_with_all_ports_closed() {
            self.served = Some(BTreeSet::new());
        }
    }

    fn runs_with_all_ports_closed(&self) -> bool {
        self.served.as_ref().is_some_and(BTreeSet::is_empty)
    }

    /// Returns the ports that are probed while the task starts.
    fn at_start(&self) -> BTreeSet<u16> {
        &self.probed | &self.start_of_run
    }

    /// Returns the ports that a starting task with these open ports still waits for.
    fn awaited(&self, open: &BTreeSet<u16>) -> BTreeSet<u16> {
        if self.runs_with_all_ports_closed() {
            return BTreeSet::new();
        }

        // The task must first open any one port.
        let required = &self.at_start() - &self.optional;
        let closed = &required - open;
        if open.is_empty() {
            return closed;
        }

        // It must then open the ports that the service's other tasks serve.
        match &self.served {
            Some(served) => &closed & served,
            None => BTreeSet::new(),
        }
    }
}

impl TaskMachine {
    /// Starts probing a running container that has no health check.
    pub(super) fn enter_probe(&mut self, ctx: &TaskContext<'_>) {
        self.status.open_ports.get_or_insert_default();
        self.step = Step::Probe {
            deadline: ctx.now.mono + PORT_WAIT,
        };
    }

    pub(super) fn step_probe(&mut self, deadline: MonoTime, ctx: &mut TaskContext<'_>) -> bool {
        if self.end_attempt_if_container_failed(ctx) {
            return true;
        }
        let (Some(assignment), Some(open)) = (&self.assignment, &self.status.open_ports) else {
            return false;
        };
        if !self.can_send_op(ctx) {
            return false;
        }

        let awaited = assignment.readiness.awaited(open);
        let closed = &assignment.readiness.at_start() - open;
        if awaited.is_empty() || ctx.now.mono >= deadline {
            self.attempt.next_probe_at = None;
            self.enter_serve(ctx);
            return true;
        }

        let remaining = deadline.since(ctx.now.mono);
        let is_first_probe = remaining >= PORT_WAIT;
        let max_duration = if is_first_probe {
            FIRST_PROBE_DURATION
        } else {
            self.show_awaited_ports(&awaited, ctx);
            MAX_PROBE_DURATION
        };
        self.send_probe(closed, remaining.min(max_duration), ctx);
        false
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

        // A target that is routed again later needs a new probe. The ports of the task's own
        // revision stay listed, because the leader compares the task's successor with them.
        let probed = &assignment.readiness.probed;
        let own_ports = assignment.spec.as_ref().map_or(&[][..], |spec| &spec.ports);
        let is_own = |port: u16| own_ports.iter().any(|own| own.target == port);
        self.status
            .open_route_targets
            .retain(|port| probed.contains(port) || is_own(*port));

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

        self.attempt.tried_ports.clone_from(&ports);
        let probe = EngineOp::Probe {
            name,
            ports,
            timeout,
        };
        self.send_op(OpKind::Probe, probe, timeout + PROBE_SLACK, ctx);
    }

    fn is_probe_due(&self, ports: &BTreeSet<u16>, now: MonoTime) -> bool {
        // The interval does not apply to a running task's port that was never tried.
        if self.step == Step::Serve && !ports.is_subset(&self.attempt.tried_ports) {
            return true;
        }

        self.attempt.next_probe_at.is_none_or(|at| at <= now)
    }

    /// Records the ports that a probe has found open and closed, and schedules the next probe.
    pub(super) fn handle_probe_result(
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
                if is_starting && self.await_listing_after.is_none() {
                    self.await_listing_after = Some(ctx.listing_count);
                }
                self.attempt.tried_ports.clone()
            }
        };
        let opened = &self.attempt.tried_ports - &closed;

        let interval = if is_starting {
            MIN_PROBE_INTERVAL
        } else {
            (self.attempt.probe_interval * 2).clamp(MIN_PROBE_INTERVAL, MAX_PROBE_INTERVAL)
        };
        self.attempt.probe_interval = interval;

        // After a port has opened, the others are probed again at once.
        self.attempt.next_probe_at = opened.is_empty().then(|| ctx.now.mono + interval);

        // A list of open ports in the status would override the task's health check.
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

//! Readiness of a container that has no health check.
//!
//! The worker probes the container's published TCP ports and lists the open ones in the task's
//! status. Every node routes a port as soon as it is listed. A closed port never fails the task. It
//! is probed until it opens, and an open port is not probed again.
//!
//! The phase `Running` lets an update stop the next old task, so the task stays in `Starting` until
//! it can take that task's place: it has opened one port, and every port that the service's other
//! tasks have open. A port that is closed in all tasks therefore delays no update. The wait ends
//! after [`PORT_WAIT`].

use super::TaskContext;
use super::engine_ops::OpKind;
use super::state_machine::{Step, TaskMachine};
use peer_model::engine::{EngineOp, OpError};
use peer_model::limits::{MAX_PROBED_PORTS, PORT_WAIT};
use peer_model::spec::{Protocol, PublishedPort, probed_ports};
use peer_model::task::{TaskPhase, TaskStatus};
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
    /// The result of [`probed_ports`].
    probed: BTreeSet<u16>,
    /// The lowest TCP ports, if all of them are in runs that are not probed. They are tested only
    /// while the task starts.
    start_of_run: BTreeSet<u16>,
    /// The ports that the service's other tasks have open. `None` if none of them is running.
    served: Option<BTreeSet<u16>>,
}

impl ReadinessPorts {
    /// Selects from the service's current `ports`. `others` describes the service's other tasks.
    pub fn new<'a>(ports: &[PublishedPort], others: impl Iterator<Item = &'a ServedPorts>) -> Self {
        let tcp: BTreeSet<u16> = ports
            .iter()
            .filter(|p| p.protocol == Protocol::Tcp)
            .map(|p| p.target)
            .collect();
        if tcp.is_empty() {
            return Self::default();
        }
        let probed = probed_ports(ports);
        let start_of_run = tcp
            .into_iter()
            .take(if probed.is_empty() {
                MAX_PROBED_PORTS
            } else {
                0
            })
            .collect();
        let mut this = Self {
            start_of_run,
            probed,
            served: None,
        };
        let all = this.at_start();
        for other in others {
            this.served.get_or_insert_default().extend(match other {
                ServedPorts::All => &all,
                ServedPorts::Open(open) => open,
            });
        }
        this
    }

    /// Remembers from an earlier assignment that the service runs with all its ports closed. The
    /// tasks that showed this may have stopped since.
    pub(super) fn keep_all_closed(&mut self, earlier: &Self) {
        if earlier.served.as_ref().is_some_and(BTreeSet::is_empty) {
            self.served.get_or_insert_default();
        }
    }

    fn at_start(&self) -> BTreeSet<u16> {
        &self.probed | &self.start_of_run
    }

    /// Returns the ports that a starting task with these open ports still waits for.
    fn awaited(&self, open: &BTreeSet<u16>) -> BTreeSet<u16> {
        let closed = &self.at_start() - open;
        match &self.served {
            // If the service runs with all its ports closed, there is nothing to wait for.
            Some(served) if served.is_empty() || !open.is_empty() => &closed & served,
            None if !open.is_empty() => BTreeSet::new(),
            _ => closed,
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
        let Some((assignment, open)) = self
            .assignment
            .as_ref()
            .zip(self.status.open_ports.as_ref())
        else {
            return false;
        };
        if !self.can_send_op(ctx) {
            return false;
        }
        let (awaited, closed) = (
            assignment.readiness.awaited(open),
            &assignment.readiness.at_start() - open,
        );
        if awaited.is_empty() || ctx.now.mono >= deadline {
            self.attempt.next_probe_at = None;
            self.enter_serve(ctx);
            return true;
        }
        let remaining = deadline.since(ctx.now.mono);
        let is_first_probe = remaining >= PORT_WAIT;
        if !is_first_probe {
            self.record_container(ctx);
            let list: Vec<String> = awaited.iter().map(u16::to_string).collect();
            self.status.message = format!("waiting for port {}", list.join(", "));
        }
        let timeout = remaining.min(if is_first_probe {
            FIRST_PROBE_DURATION
        } else {
            MAX_PROBE_DURATION
        });
        self.send_probe(closed, timeout, ctx);
        false
    }

    /// Probes the ports of a running task that have not opened yet, including newly published ones.
    pub(super) fn probe_closed_ports(&mut self, ctx: &mut TaskContext<'_>) {
        let Some((assignment, open)) = self
            .assignment
            .as_ref()
            .zip(self.status.open_ports.as_ref())
        else {
            return;
        };
        let closed = &assignment.readiness.probed - open;
        self.status
            .closed_ports
            .retain(|port| closed.contains(port));
        // Without a timeout, the probe does not delay the task's other operations.
        self.send_probe(closed, Duration::ZERO, ctx);
    }

    fn send_probe(&mut self, ports: BTreeSet<u16>, timeout: Duration, ctx: &mut TaskContext<'_>) {
        // The interval does not apply to a running task's port that was never tried.
        let has_new_port = self.step == Step::Serve && !ports.is_subset(&self.attempt.tried_ports);
        let is_due = has_new_port
            || self
                .attempt
                .next_probe_at
                .is_none_or(|at| at <= ctx.now.mono);
        if ports.is_empty() || !is_due || !self.can_send_op(ctx) {
            return;
        }
        let Some(name) = self.container_name(ctx) else {
            return;
        };
        self.attempt.tried_ports.clone_from(&ports);
        self.send_op(
            OpKind::Probe,
            EngineOp::Probe {
                name,
                ports,
                timeout,
            },
            timeout + PROBE_SLACK,
            ctx,
        );
    }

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
                self.await_listing_after = self
                    .await_listing_after
                    .or(is_starting.then_some(ctx.listing_count));
                self.attempt.tried_ports.clone()
            }
        };
        let opened = &self.attempt.tried_ports - &closed;
        let interval = if is_starting {
            Duration::ZERO
        } else {
            self.attempt.probe_interval * 2
        };
        self.attempt.probe_interval = interval.clamp(MIN_PROBE_INTERVAL, MAX_PROBE_INTERVAL);
        self.attempt.next_probe_at = opened
            .is_empty()
            .then(|| ctx.now.mono + self.attempt.probe_interval);
        self.status
            .open_ports
            .get_or_insert_default()
            .extend(opened);
        self.status.closed_ports = closed;
    }

    /// Returns whether the status lists an open port, or lets DNS list the task while it starts.
    pub(super) fn is_routed_while_starting(&self) -> bool {
        let has_address = self
            .assignment
            .as_ref()
            .is_none_or(|a| !a.task.addresses.is_empty());
        self.status
            .open_ports
            .as_ref()
            .is_some_and(|open| has_address || !open.is_empty())
    }
}

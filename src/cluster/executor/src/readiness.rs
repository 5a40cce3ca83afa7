//! Readiness of a container: the ports that it must open before it receives traffic.
//!
//! The executor probes the container's published TCP ports and the targets of its HTTP routes. It
//! lists the open ones in the task's status. Every node routes a port as soon as it is listed. A
//! closed port never fails the task. It is probed until it opens, and an open port is not probed
//! again.
//!
//! The phase `Running` lets an update stop the next old task, so the task stays in `Starting` until
//! it can take that task's place: it has opened one port, and every port that the service's other
//! tasks have open. A port that is closed in all tasks therefore delays no update. The wait ends
//! after [`PORT_WAIT`](peer_model::limits::PORT_WAIT).
//!
//! If a task has a health check, that check alone decides whether it is ready. Its ports are still
//! probed, because a check inside the container also passes if the program listens only on
//! 127.0.0.1. The result decides whether an update or a change of a route's target has succeeded,
//! and whether the task still receives requests on the previous target.

use peer_model::limits::MAX_PROBED_PORTS;
use peer_model::spec::{Protocol, PublishedPort, probed_ports};
use peer_model::tasks::{TaskPhase, TaskStatus};
use std::collections::BTreeSet;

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
        // `open_ports` is `None` for a task with a health check.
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
    pub(super) probed: BTreeSet<u16>,
    /// The ports to which the service's routes forward, including their previous targets.
    pub(super) route_targets: BTreeSet<u16>,
    /// The ports that are probed only because routes had them as targets. They may stay closed, so
    /// the task does not wait for them, and its status does not list them as closed.
    pub(super) optional: BTreeSet<u16>,
    /// The lowest TCP ports, if `probed` would be empty because all of them are in the long ranges
    /// that [`probed_ports`] omits. They are probed only while the task starts.
    probed_at_start_only: BTreeSet<u16>,
    /// The ports that the service's other tasks have open. `None` if none of them is running, and
    /// an empty set if they run with all ports closed.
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
            readiness.probed_at_start_only = tcp.into_iter().take(MAX_PROBED_PORTS).collect();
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
    pub(super) fn at_start(&self) -> BTreeSet<u16> {
        &self.probed | &self.probed_at_start_only
    }

    /// Returns the ports that a starting task with these open ports still waits for.
    pub(super) fn awaited(&self, open: &BTreeSet<u16>) -> BTreeSet<u16> {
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

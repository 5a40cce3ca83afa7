//! The timing of a container's probes.

use peer_model::time::MonoTime;
use std::collections::BTreeSet;
use std::time::Duration;

/// Delay after a probe that found no new open port. For a running task it doubles each time.
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(100);
const MAX_PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// How the delay between two probes develops.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbePace {
    /// The delay stays at its minimum, because the task's readiness depends on the result.
    Constant,
    /// The delay doubles with each probe.
    Backoff,
}

/// The latest probe of an attempt, and the time of the next one.
#[derive(Debug, Default)]
pub(super) struct ProbeSchedule {
    /// The ports of the latest probe.
    tried_ports: BTreeSet<u16>,
    /// Those ports are not probed again before this time.
    next_at: Option<MonoTime>,
    /// The latest delay between two probes.
    interval: Duration,
}

impl ProbeSchedule {
    /// Returns the ports of the latest probe.
    pub fn tried_ports(&self) -> &BTreeSet<u16> {
        &self.tried_ports
    }

    /// Returns the end of the delay after the latest probe, if there is one.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.next_at
    }

    /// Returns whether the ports of the latest probe may be probed again.
    pub fn is_due(&self, now: MonoTime) -> bool {
        self.next_at.is_none_or(|at| at <= now)
    }

    /// Allows the next probe at once.
    pub fn cancel_delay(&mut self) {
        self.next_at = None;
    }

    /// Records that a probe of `ports` was sent.
    pub fn record_sent(&mut self, ports: &BTreeSet<u16>) {
        self.tried_ports.clone_from(ports);
    }

    /// Schedules the next probe, after the latest one has found the ports `opened` open.
    pub fn schedule_next(&mut self, opened: &BTreeSet<u16>, pace: ProbePace, now: MonoTime) {
        self.interval = match pace {
            ProbePace::Constant => MIN_PROBE_INTERVAL,
            ProbePace::Backoff => (self.interval * 2).clamp(MIN_PROBE_INTERVAL, MAX_PROBE_INTERVAL),
        };

        // After a port has opened, the others are probed again at once.
        self.next_at = opened.is_empty().then(|| now + self.interval);
    }
}

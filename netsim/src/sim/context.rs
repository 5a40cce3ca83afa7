//! The state that all components of a simulation share.

use super::clock::SECOND;
use super::coverage::Coverage;
use super::event::SimEvent;
use super::event_queue::EventQueue;
use super::exemptions::Exemption;
use super::net::Transfer;
use super::trace::{TimelineEvent, Trace};
use crate::invariants::Violation;
use std::collections::BTreeSet;

/// Time after a fault during which the cluster does not yet count as fault-free.
const RECOVERY_PERIOD_US: u64 = 45 * SECOND;

/// Time after a communication fault during which nodes may still consider each other down.
const RECONNECT_PERIOD_US: u64 = 15 * SECOND;

/// A violation and the time at which it occurred.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TimedViolation {
    /// Id of the violated invariant.
    pub invariant: &'static str,
    /// True time in microseconds.
    pub at: u64,
    /// Human-readable description of what happened.
    pub message: String,
}

/// The time, the event queue, the phase of the run, and what the run has recorded so far. All times
/// are true time in microseconds.
#[derive(Default)]
pub struct Context {
    /// Time since the start of the run.
    pub now: u64,
    queue: EventQueue<SimEvent>,
    /// Whether the fault phase has ended.
    pub faults_ended: bool,
    /// When the recovery period of the latest fault ends. The cluster counts as fault-free
    /// afterwards.
    pub disturbed_until: u64,
    /// Like `disturbed_until`, but only for faults that disrupt communication.
    pub disconnected_until: u64,
    /// The coverage probes reached so far.
    pub coverage: Coverage,
    /// The exemptions that this run has used.
    pub exemptions: BTreeSet<Exemption>,
    /// The exemption that the plan switches off.
    pub without_exemption: Option<Exemption>,
    /// The event log.
    pub trace: Trace,
    /// The first violation, which ends the run.
    pub violation: Option<TimedViolation>,
}

impl Context {
    /// Schedules an event at the true time `at`, or now if that has passed.
    pub fn schedule_at(&mut self, at: u64, event: SimEvent) {
        self.schedule_in(at.saturating_sub(self.now), event);
    }

    /// Schedules an event `after` microseconds from now.
    pub fn schedule_in(&mut self, after: u64, event: SimEvent) {
        self.queue.push(self.now, after, event);
    }

    /// Drops the in-flight messages of a replaced machine, so that they are not attributed to its
    /// replacement.
    pub fn drop_in_flight_messages(&mut self, sender: usize) {
        let dropped = self.queue.cancel(|event| match event {
            SimEvent::Deliver { from, .. } => *from == sender,
            SimEvent::Transferred(transfer) => transfer.sender() == sender,
            _ => false,
        });
        if !dropped.is_empty() {
            self.coverage
                .hit("a message of a replaced machine was dropped");
        }
    }

    /// Removes and returns the messages that wait for a link with a bandwidth limit.
    pub fn take_transfers(&mut self) -> Vec<Transfer> {
        let events = self
            .queue
            .cancel(|event| matches!(event, SimEvent::Transferred(_)));

        let mut transfers = Vec::new();
        for event in events {
            if let SimEvent::Transferred(transfer) = event {
                transfers.push(*transfer);
            }
        }
        transfers
    }

    /// Removes the next event and advances the time to it, unless it is due after `end`.
    pub fn next_event(&mut self, end: u64) -> Option<SimEvent> {
        let (at, event) = self.queue.pop_until(end)?;
        self.now = at;
        Some(event)
    }

    /// Records a fault that starts now and lasts for `duration_us`.
    pub fn mark_disturbed(&mut self, duration_us: u64) {
        self.disturbed_until = self
            .disturbed_until
            .max(self.now + duration_us + RECOVERY_PERIOD_US);
    }

    /// Records that communication is disrupted from now on for `duration_us`.
    pub fn mark_disconnected(&mut self, duration_us: u64) {
        self.disconnected_until = self
            .disconnected_until
            .max(self.now + duration_us + RECONNECT_PERIOD_US);
    }

    /// Returns whether no fault is active or has ended recently, and the cluster has finished
    /// starting.
    pub fn is_fault_free(&self) -> bool {
        self.now >= self.disturbed_until && self.now > 10 * SECOND
    }

    /// Returns whether the last fault ended at least `duration_us` ago.
    pub fn is_calm_for(&self, duration_us: u64) -> bool {
        self.now + RECOVERY_PERIOD_US >= self.disturbed_until.saturating_add(duration_us)
    }

    /// Returns whether an exemption applies, and records its use. Call it only if the result
    /// changes the run or suppresses a violation.
    pub fn is_exempt(&mut self, exemption: Exemption) -> bool {
        let applies = self.without_exemption != Some(exemption);
        if applies && self.exemptions.insert(exemption) {
            self.log(None, || format!("exemption: {}", exemption.name()));
        }

        applies
    }

    /// Adds a line to the event log. `node` is `None` for a cluster-wide event.
    pub fn log(&mut self, node: Option<usize>, text: impl FnOnce() -> String) {
        self.trace.log(self.now, node, text);
    }

    /// Adds a line to the event log, but only in verbose mode.
    pub fn log_verbose(&mut self, node: Option<usize>, text: impl FnOnce() -> String) {
        self.trace.log_verbose(self.now, node, text);
    }

    /// Adds an event to the timeline.
    pub fn mark(&mut self, event: impl FnOnce() -> TimelineEvent) {
        self.trace.mark(self.now, event);
    }

    /// Records a violation, which ends the run. Only the first violation is kept.
    pub fn report_violation(&mut self, invariant: &'static str, message: impl FnOnce() -> String) {
        if self.violation.is_some() {
            return;
        }

        let message = message();
        self.log(None, || format!("VIOLATION {invariant}: {message}"));
        self.violation = Some(TimedViolation {
            invariant,
            at: self.now,
            message,
        });
    }

    /// Records the result of a check.
    pub fn report(&mut self, violation: Option<Violation>) {
        if let Some(Violation { invariant, message }) = violation {
            self.report_violation(invariant, || message);
        }
    }

    /// Records the result of a check of node `n`.
    pub fn report_for_node(&mut self, n: usize, violation: Option<Violation>) {
        if let Some(Violation { invariant, message }) = violation {
            self.report_violation(invariant, || format!("n{n}: {message}"));
        }
    }
}

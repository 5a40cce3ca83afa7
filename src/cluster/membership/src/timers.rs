//! The failure detector's timer queue and its clock, detector time.
//!
//! Detector time pauses while this node is stalled (by swapping, suspension or overload), so that
//! the node does not mistake its own stall for the failure of other members. If the earliest
//! deadline is missed by more than `tolerance` (see [`Timers::detect_stall`]), the clock is set
//! back by the time since that deadline. All timers are delayed by the same amount, which preserves
//! the intervals that the protocol depends on.
//!
//! The first stall delays timers by an additional `tolerance`, so that responses waiting in the
//! socket are read before any member is suspected. Later stalls cause no additional delay until a
//! timer has fired. A node that is always late therefore still makes progress and is only slower to
//! suspect others, as in Lifeguard.

use peer_model::ids::NodeId;
use peer_model::time::{MonoTime, earlier_deadline};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The action to take when a timer fires.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TimerEvent {
    /// Send the periodic ping to the next member in turn.
    Probe,
    /// Start a direct check: one more request to this member, which has not answered a probe.
    ProbeTimeout(NodeId),
    /// End the direct check of this member. The check fails if the member has not responded.
    CheckTimeout(NodeId),
    /// Mark this member as down if this node's suspicion of the member has timed out.
    SuspicionTimeout(NodeId),
    /// Notify this member of the suspicion again, so that the member can refute it.
    RenotifySuspect(NodeId),
    /// Compare member tables with a neighbor if another node's suspicion of this member is still
    /// unresolved.
    UnresolvedSuspicionTimeout(NodeId),
}

/// The timer queue and the offset of detector time.
#[derive(Debug, Default)]
pub(super) struct Timers {
    /// The timers in the order of their deadlines, in detector time.
    queue: BTreeSet<(MonoTime, TimerEvent)>,
    /// The deadline of each event in `queue`.
    deadlines: BTreeMap<TimerEvent, MonoTime>,
    /// The total time for which detector time has been paused.
    paused_for: Duration,
    /// True if a stall has delayed the timers by the additional `tolerance` and no timer has fired
    /// since.
    tolerance_added: bool,
}

impl Timers {
    /// Schedules `event` to fire `after` from now. Replaces an existing timer for the same event.
    pub fn schedule(&mut self, event: TimerEvent, after: Duration, now: MonoTime) {
        self.cancel(event);

        let at = self.detector_time(now) + after;
        self.queue.insert((at, event));
        self.deadlines.insert(event, at);
    }

    /// Converts `now` to detector time, which pauses during local stalls.
    pub fn detector_time(&self, now: MonoTime) -> MonoTime {
        now - self.paused_for
    }

    /// Converts detector time to the caller's monotonic time, assuming no further stall.
    pub fn to_monotonic(&self, detector_time: MonoTime) -> MonoTime {
        detector_time + self.paused_for
    }

    /// Returns the earliest deadline, in the caller's monotonic time.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.queue.first().map(|(at, _)| self.to_monotonic(*at))
    }

    /// Removes and returns the next timer that is due at `now`.
    pub fn pop_due(&mut self, now: MonoTime) -> Option<TimerEvent> {
        if self.deadline()? > now {
            return None;
        }

        self.tolerance_added = false;
        let (_, event) = self.queue.pop_first()?;
        self.deadlines.remove(&event);
        Some(event)
    }

    /// Like [`Timers::schedule`], but keeps an existing timer that fires earlier.
    pub fn schedule_within(&mut self, event: TimerEvent, wait: Duration, now: MonoTime) {
        let latest = self.detector_time(now) + wait;
        let fires_in_time = self.deadlines.get(&event).is_some_and(|at| *at <= latest);
        if !fires_in_time {
            self.schedule(event, wait, now);
        }
    }

    /// Pauses detector time if a deadline was missed by more than `tolerance`, and returns the time
    /// since that deadline.
    ///
    /// `other_deadline` is an additional deadline that is not in this queue.
    pub fn detect_stall(
        &mut self,
        other_deadline: Option<MonoTime>,
        now: MonoTime,
        tolerance: Duration,
    ) -> Option<Duration> {
        let deadline = earlier_deadline(self.deadline(), other_deadline)?;
        let late = now.since(deadline);
        if late <= tolerance {
            return None;
        }

        self.paused_for += late;
        if !self.tolerance_added {
            self.paused_for += tolerance;
            self.tolerance_added = true;
        }

        Some(late)
    }

    /// Drops the timer for `event`.
    pub fn cancel(&mut self, event: TimerEvent) {
        if let Some(at) = self.deadlines.remove(&event) {
            self.queue.remove(&(at, event));
        }
    }

    /// Drops all timers.
    pub fn clear(&mut self) {
        self.queue.clear();
        self.deadlines.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn at(ms: u64) -> MonoTime {
        MonoTime(ms * 1_000)
    }

    fn check(n: u128) -> TimerEvent {
        TimerEvent::CheckTimeout(NodeId::from_u128(n))
    }

    #[test]
    fn stall_shifts_all_timers_and_preserves_intervals() {
        let mut timers = Timers::default();
        timers.schedule(check(1), 100 * MS, at(0));
        timers.schedule(check(2), 400 * MS, at(0));
        assert_eq!(timers.detect_stall(None, at(250), 300 * MS), None);
        assert_eq!(
            timers.detect_stall(None, at(5_100), 300 * MS),
            Some(5_000 * MS)
        );
        // The first timer is delayed by the tolerance of 300 ms. The interval between the two
        // timers is unchanged.
        assert_eq!(timers.deadline(), Some(at(5_400)));
        assert_eq!(timers.pop_due(at(5_399)), None);
        assert_eq!(timers.pop_due(at(5_400)), Some(check(1)));
        assert_eq!(timers.deadline(), Some(at(5_700)));
        timers.schedule(check(3), 100 * MS, at(5_400));
        assert_eq!(timers.deadline(), Some(at(5_500)));
    }

    #[test]
    fn timers_fire_when_node_is_always_late() {
        let mut timers = Timers::default();
        for n in 0..5 {
            timers.schedule(check(n), 100 * MS, at(0));
        }
        let mut fired = 0;
        let mut now = at(0);
        for _ in 0..20 {
            let Some(deadline) = timers.deadline() else {
                break;
            };
            now = now.max(deadline + 500 * MS);
            timers.detect_stall(None, now, 300 * MS);
            while timers.pop_due(now).is_some() {
                fired += 1;
            }
        }
        assert_eq!(fired, 5);
    }
}

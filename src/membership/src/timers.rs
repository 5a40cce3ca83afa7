//! The failure detector's timer queue and its clock ("detector time").
//!
//! foca's timers cannot be cancelled and must fire in order of deadline and then kind: an indirect
//! probe fires before a new probe that is due at the same instant. All timers are in one ordered
//! map.
//!
//! Detector time pauses while this node is stalled (by swapping, suspension or overload), so that
//! the node does not mistake its own stall for the failure of others. If the earliest deadline is
//! missed by more than a tolerance, the clock is set back by the delay. All timers move by the same
//! amount, which preserves the intervals that the protocol depends on.
//!
//! The first stall adds one extra tolerance, so that responses waiting in the socket are read
//! before any member is suspected. A second consecutive stall adds none. A node that is always late
//! therefore still makes progress and is only slower to suspect others, as in Lifeguard.

use super::identity::Timer;
use peer_model::ids::NodeId;
use peer_model::time::Mono;
use std::collections::BTreeMap;
use std::time::Duration;

/// The action to take when a timer fires.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Pending {
    /// Pass one of foca's own timers back to it.
    Foca(Timer),
    /// Evaluate the direct check of this member.
    Check(NodeId),
    /// Mark this member as down if its suspicion has timed out.
    Verdict(NodeId),
    /// Notify this suspect again.
    Remind(NodeId),
    /// Start a push-pull if the suspicion of this member is still unresolved.
    Outcome(NodeId),
}

impl Pending {
    /// Returns the firing order among timers with the same deadline, as foca requires it.
    fn rank(&self) -> u8 {
        match self {
            Pending::Foca(Timer::SendIndirectProbe { .. }) => 0,
            Pending::Foca(Timer::ProbeRandomMember(_)) => 1,
            Pending::Foca(_) => 3,
            Pending::Check(_) => 4,
            Pending::Remind(_) => 5,
            Pending::Verdict(_) => 6,
            Pending::Outcome(_) => 7,
        }
    }
}

/// The timer queue and the offset of detector time.
#[derive(Debug, Default)]
pub(super) struct Timers {
    /// Keyed by deadline in detector time, rank and insertion order.
    queue: BTreeMap<(Mono, u8, u64), Pending>,
    arrivals: u64,
    /// The total time for which detector time has been paused.
    frozen: Duration,
    /// True if a stall has added the extra tolerance and no timer has fired since.
    excused: bool,
}

impl Timers {
    /// Schedules `event` to fire `after` from now.
    pub fn put(&mut self, what: Pending, after: Duration, now: Mono) {
        self.arrivals += 1;
        self.queue.insert(((now - self.frozen) + after, what.rank(), self.arrivals), what);
    }

    /// Converts `now` to detector time, which pauses during local stalls.
    pub fn clock(&self, now: Mono) -> Mono {
        now - self.frozen
    }

    /// Converts detector time to the caller's monotonic time, assuming no further stall.
    pub fn wall(&self, clock: Mono) -> Mono {
        clock + self.frozen
    }

    /// Returns the earliest deadline, in the caller's monotonic time.
    pub fn deadline(&self) -> Option<Mono> {
        self.queue.first_key_value().map(|((at, _, _), _)| *at + self.frozen)
    }

    /// Removes and returns the next timer that is due at `now`.
    pub fn pop_due(&mut self, now: Mono) -> Option<Pending> {
        if self.deadline()? > now {
            return None;
        }
        self.excused = false;
        self.queue.pop_first().map(|(_, what)| what)
    }

    /// Removes and returns the indirect probe timer for `probed`. foca requires this timer to fire
    /// even if the direct probe was answered.
    pub fn take_indirect_probe(&mut self, probed: NodeId) -> Option<Timer> {
        let asks = |what: &Pending| matches!(what, Pending::Foca(Timer::SendIndirectProbe { probed_id, .. }) if probed_id.node == probed);
        let place = self.queue.iter().find(|(_, what)| asks(what)).map(|(place, _)| *place)?;
        match self.queue.remove(&place) {
            Some(Pending::Foca(timer)) => Some(timer),
            _ => None,
        }
    }

    /// Moves the next probe forward so that it fires within `wait`.
    pub fn hasten_probe(&mut self, wait: Duration, now: Mono) {
        let latest = self.clock(now) + wait;
        let is_late = |(at, _, _): &(Mono, u8, u64), what: &Pending| {
            *at > latest && matches!(what, Pending::Foca(Timer::ProbeRandomMember(_)))
        };
        let late: Vec<_> = self.queue.extract_if(.., |place, what| is_late(place, what)).collect();
        self.queue.extend(late.into_iter().map(|((_, rank, arrival), what)| ((latest, rank, arrival), what)));
    }

    /// Pauses detector time if a deadline was missed by more than `tolerance`, and returns the
    /// delay.
    ///
    /// `other_deadline` is an additional deadline that is not in this queue.
    pub fn notice_stall(&mut self, other: Option<Mono>, now: Mono, tolerance: Duration) -> Option<Duration> {
        let late = now.since(self.deadline().into_iter().chain(other).min()?);
        if late <= tolerance {
            return None;
        }
        self.frozen += if self.excused { late } else { late + tolerance };
        self.excused = true;
        Some(late)
    }

    /// Drops foca's timers. They are invalid for a new foca instance.
    pub fn drop_focas(&mut self) {
        self.queue.retain(|_, what| !matches!(what, Pending::Foca(_)));
    }

    /// Drops all timers.
    pub fn clear(&mut self) {
        self.queue.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn at(ms: u64) -> Mono {
        Mono(ms * 1_000)
    }

    fn check(n: u128) -> Pending {
        Pending::Check(NodeId::from_u128(n))
    }

    #[test]
    fn due_at_once_means_in_focas_order() {
        let mut timers = Timers::default();
        let probed = super::super::identity::Identity::tombstone(NodeId::from_u128(1));
        timers.put(check(9), 10 * MS, at(0));
        timers.put(Pending::Foca(Timer::ProbeRandomMember(0)), 10 * MS, at(0));
        timers.put(Pending::Foca(Timer::SendIndirectProbe { probed_id: probed.clone(), token: 0 }), 10 * MS, at(0));
        assert_eq!(timers.pop_due(at(9)), None);
        let first = timers.pop_due(at(10));
        assert_eq!(first, Some(Pending::Foca(Timer::SendIndirectProbe { probed_id: probed, token: 0 })));
        assert_eq!(timers.pop_due(at(10)), Some(Pending::Foca(Timer::ProbeRandomMember(0))));
        assert_eq!(timers.pop_due(at(10)), Some(check(9)));
        assert_eq!(timers.deadline(), None);
    }

    #[test]
    fn a_stall_moves_everything_and_keeps_the_distances() {
        let mut timers = Timers::default();
        timers.put(check(1), 100 * MS, at(0));
        timers.put(check(2), 400 * MS, at(0));
        assert_eq!(timers.notice_stall(None, at(250), 300 * MS), None);
        assert_eq!(timers.notice_stall(None, at(5_100), 300 * MS), Some(5_000 * MS));
        // The first timer fires after one tolerance. The second still fires 300 ms after the first.
        assert_eq!(timers.deadline(), Some(at(5_400)));
        assert_eq!(timers.pop_due(at(5_399)), None);
        assert_eq!(timers.pop_due(at(5_400)), Some(check(1)));
        assert_eq!(timers.deadline(), Some(at(5_700)));
        timers.put(check(3), 100 * MS, at(5_400));
        assert_eq!(timers.deadline(), Some(at(5_500)));
    }

    #[test]
    fn a_node_that_is_always_late_still_gets_on() {
        let mut timers = Timers::default();
        for n in 0..5 {
            timers.put(check(n), 100 * MS, at(0));
        }
        let (mut fired, mut now) = (0, at(0));
        for _ in 0..20 {
            let Some(deadline) = timers.deadline() else { break };
            now = now.max(deadline + 500 * MS);
            timers.notice_stall(None, now, 300 * MS);
            while timers.pop_due(now).is_some() {
                fired += 1;
            }
        }
        assert_eq!(fired, 5);
    }
}

//! Load detection. An overloaded node or cluster slows the failure detector down.
//!
//! There are two kinds of evidence: this node's timers fire late, or members answer probes late.
//! Each observation requires a *slowdown*, the factor by which the timeouts would have had to be
//! longer. The node applies the second-highest recent one, so that a single pause of this node or
//! one slow member does not delay the detection of other failures. A slow member gets more time to
//! refute a suspicion instead.
//!
//! A crash produces no evidence of load, because a crashed member does not answer at all.

use super::{Config, Membership};
use peer_model::ids::NodeId;
use peer_model::time::MonoTime;
use std::collections::VecDeque;
use std::time::Duration;

/// The upper limit of the slowdown. A crash is then detected after about 40 s.
const MAX_SLOWDOWN: u32 = 16;
/// How long an observation counts. It covers two probe periods at the maximum slowdown.
const WINDOW: Duration = Duration::from_secs(15);
/// The number of observations, and of unanswered probes, that are kept.
const CAPACITY: usize = 16;
/// The timeout of a probe should be this multiple of the observed round-trip time.
const RTT_MARGIN: u32 = 2;
/// A round trip waits for a CPU about this often: twice on each node.
const WAKEUPS_PER_ROUND_TRIP: u32 = 4;

#[derive(Debug)]
struct Observation {
    at: MonoTime,
    /// The member that answered late, or `None` for a late timer.
    member: Option<NodeId>,
    slowdown: u32,
}

/// Collects evidence of load and derives the slowdown from it.
#[derive(Debug)]
pub(super) struct LoadMonitor {
    probe_rtt: Duration,
    /// The member, number and start of each unanswered probe, oldest first.
    probes: VecDeque<(NodeId, foca::ProbeNumber, MonoTime)>,
    /// The observations that require a slowdown, oldest first.
    observations: VecDeque<Observation>,
    slowdown: u32,
}

impl LoadMonitor {
    /// Creates a monitor for a detector whose probes normally time out after `probe_rtt`.
    pub fn new(probe_rtt: Duration) -> Self {
        Self { probe_rtt, probes: VecDeque::new(), observations: VecDeque::new(), slowdown: 1 }
    }

    /// Returns the factor by which all timeouts are currently extended.
    pub fn slowdown(&self) -> u32 {
        self.slowdown
    }

    /// Returns the factor by which the timeouts for `member` must be extended.
    pub fn slowdown_of(&self, member: NodeId, now: MonoTime) -> u32 {
        let own = self.recent(now).filter(|observation| observation.member == Some(member));
        own.map(|observation| observation.slowdown).fold(self.slowdown, u32::max)
    }

    /// Records that a timer fired `delay` after its deadline.
    pub fn record_late_timer(&mut self, delay: Duration, now: MonoTime) {
        self.observe(None, delay * WAKEUPS_PER_ROUND_TRIP, now);
    }

    /// Lowers the slowdown if its evidence has expired. Call this only between two probes, because
    /// foca requires the timers of one probe to keep their order.
    pub fn relax(&mut self, now: MonoTime) {
        self.slowdown = self.required_slowdown(now);
    }

    /// Drops the unanswered probes of `member`.
    pub fn forget_probes(&mut self, member: NodeId) {
        self.probes.retain(|(probed, ..)| *probed != member);
    }

    /// Records the start of a probe.
    pub fn record_probe(&mut self, member: NodeId, number: foca::ProbeNumber, now: MonoTime) {
        self.probes.retain(|(.., sent_at)| now.since(*sent_at) < WINDOW);
        push_bounded(&mut self.probes, (member, number, now));
    }

    /// Records the answer to a probe, even if the probe has timed out.
    pub fn record_ack(&mut self, member: NodeId, number: foca::ProbeNumber, now: MonoTime) {
        let position = self.probes.iter().position(|probe| (probe.0, probe.1) == (member, number));
        if let Some((.., sent_at)) = position.and_then(|position| self.probes.remove(position)) {
            self.observe(Some(member), now.since(sent_at) * RTT_MARGIN, now);
        }
    }

    fn observe(&mut self, member: Option<NodeId>, required_timeout: Duration, now: MonoTime) {
        let ratio = required_timeout.as_micros() / self.probe_rtt.as_micros().max(1);
        if ratio < 2 {
            return;
        }
        let slowdown = ratio.min(MAX_SLOWDOWN.into()) as u32;
        if let Some(member) = member {
            // A member counts once, with its slowest recent answer.
            let earlier = self.recent(now).find(|observation| observation.member == Some(member));
            if earlier.is_some_and(|earlier| earlier.slowdown > slowdown) {
                return;
            }
            self.observations.retain(|observation| observation.member != Some(member));
        }
        push_bounded(&mut self.observations, Observation { at: now, member, slowdown });
        self.slowdown = self.slowdown.max(self.required_slowdown(now));
    }

    fn recent(&self, now: MonoTime) -> impl Iterator<Item = &Observation> {
        self.observations.iter().filter(move |observation| now.since(observation.at) < WINDOW)
    }

    fn required_slowdown(&self, now: MonoTime) -> u32 {
        let top_two = |(first, second): (u32, u32), next: u32| (first.max(next), second.max(first.min(next)));
        self.recent(now).map(|observation| observation.slowdown).fold((1, 1), top_two).1
    }
}

fn push_bounded<T>(queue: &mut VecDeque<T>, item: T) {
    if queue.len() == CAPACITY {
        queue.pop_front();
    }
    queue.push_back(item);
}

impl Membership {
    /// Returns the configured timing, extended by the current slowdown.
    pub(super) fn timing(&self) -> Config {
        let (Config { probe_period, probe_rtt, suspect_to_down }, slowdown) = (self.config, self.load.slowdown());
        Config {
            probe_period: probe_period * slowdown,
            probe_rtt: probe_rtt * slowdown,
            suspect_to_down: suspect_to_down * slowdown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::{MS, id};

    fn at(ms: u64) -> MonoTime {
        MonoTime(ms * 1_000)
    }

    #[test]
    fn one_slow_member_extends_only_its_own_timeouts() {
        let mut load = LoadMonitor::new(200 * MS);
        for number in 0..3 {
            load.record_probe(id(1), number, at(0));
            load.record_ack(id(1), number, at(800));
        }
        assert_eq!((load.slowdown_of(id(1), at(800)), load.slowdown_of(id(2), at(800))), (8, 1));
        load.record_probe(id(2), 3, at(1_000));
        load.record_ack(id(2), 3, at(1_400));
        assert_eq!(load.slowdown(), 4);
    }

    #[test]
    fn repeated_late_timers_slow_detection_until_they_stop() {
        let mut load = LoadMonitor::new(200 * MS);
        load.record_late_timer(5_000 * MS, at(0));
        assert_eq!(load.slowdown(), 1, "a single pause is not load");
        load.record_late_timer(5_000 * MS, at(6_000));
        assert_eq!(load.slowdown(), MAX_SLOWDOWN);
        load.relax(at(0) + WINDOW);
        assert_eq!(load.slowdown(), 1);
    }
}

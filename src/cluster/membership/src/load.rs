//! Load detection. An overloaded node or cluster slows the failure detector down.
//!
//! There are two kinds of samples: the delay of this node's timers, and the round-trip time of
//! probes. Each sample requires a *slowdown*, the factor by which the timeouts would have had to be
//! longer. The node applies the second-highest recent one, so that a single pause of this node or
//! one slow member does not delay the detection of other failures. A slow member gets more time to
//! refute a suspicion instead.
//!
//! Newer samples displace older ones, so the slowdown ends a few probes after the load. A crash
//! causes no slowdown, because a crashed member does not answer at all.

use super::{Config, Membership};
use peer_model::ids::NodeId;
use peer_model::time::MonoTime;
use std::collections::VecDeque;
use std::time::Duration;

/// The upper limit of the slowdown.
const MAX_SLOWDOWN: u32 = 64;
/// The number of samples that count. A probe produces two: one when it starts and one when it is
/// answered.
const WINDOW: usize = 16;
/// The upper limit of the slowdown of the probe interval. Probes must stay frequent enough to
/// produce new samples before the old ones expire.
const MAX_PROBE_SLOWDOWN: u32 = 16;
/// A sample also expires at this age, because a node may send few probes or none.
const MAX_SAMPLE_AGE: Duration = Duration::from_secs(15);
/// The timeout of a probe should be this multiple of the observed round-trip time.
const RTT_MARGIN: u32 = 2;
/// A round trip waits for a CPU about this often: twice on each node.
const WAKEUPS_PER_ROUND_TRIP: u32 = 4;

/// One observation of how promptly a timer fired or a member answered.
#[derive(Debug)]
struct Sample {
    at: MonoTime,
    /// The member that answered, or `None` for a timer.
    member: Option<NodeId>,
    slowdown: u32,
}

/// Collects samples and derives the slowdown from them.
#[derive(Debug)]
pub(super) struct LoadMonitor {
    probe_rtt: Duration,
    now: MonoTime,
    /// The recent samples, oldest first.
    samples: VecDeque<Sample>,
    slowdown: u32,
}

impl LoadMonitor {
    /// Creates a monitor for a detector whose probes normally time out after `probe_rtt`.
    pub fn new(probe_rtt: Duration) -> Self {
        Self {
            probe_rtt,
            now: MonoTime(0),
            samples: VecDeque::new(),
            slowdown: 1,
        }
    }

    /// Returns the factor by which all timeouts are currently extended.
    pub fn slowdown(&self) -> u32 {
        self.slowdown
    }

    /// Returns the factor by which the timeouts for `member` must be extended.
    pub fn slowdown_of(&self, member: NodeId) -> u32 {
        self.samples
            .iter()
            .filter(|sample| sample.member == Some(member))
            .map(|sample| sample.slowdown)
            .fold(self.slowdown, u32::max)
    }

    /// Returns the factor by which the interval between probes is extended. It follows the latest
    /// samples, so that the first timely probe after the load restores the normal rate.
    pub fn probe_slowdown(&self) -> u32 {
        let latest = self.samples.iter().rev().take(2);
        let required = latest.map(|sample| sample.slowdown).max().unwrap_or(1);
        required.min(self.slowdown).min(MAX_PROBE_SLOWDOWN)
    }

    /// Advances the time, and records that a timer is overdue by `delay`. Ignores a short delay.
    pub fn advance(&mut self, now: MonoTime, delay: Duration) {
        self.now = now;

        while let Some(oldest) = self.samples.front()
            && now.since(oldest.at) >= MAX_SAMPLE_AGE
        {
            self.samples.pop_front();
            self.slowdown = self.second_highest_slowdown();
        }

        let slowdown = self.required_slowdown(delay * WAKEUPS_PER_ROUND_TRIP);
        if slowdown > 1 {
            self.push(None, slowdown);
        }
    }

    /// Records that a probe starts. This lets old samples expire even if no member answers.
    pub fn record_probe(&mut self) {
        self.push(None, 1);
    }

    /// Records that `member` answered a probe after `rtt`, even if the probe has timed out. Returns
    /// the slowdown that this answer requires.
    pub fn record_answer(&mut self, member: NodeId, rtt: Duration) -> u32 {
        let slowdown = self.required_slowdown(rtt * RTT_MARGIN);
        self.push(Some(member), slowdown);
        slowdown
    }

    /// Returns the factor by which the normal probe timeout must grow to reach `timeout`.
    fn required_slowdown(&self, timeout: Duration) -> u32 {
        let factor = timeout.as_micros() / self.probe_rtt.as_micros().max(1);
        factor.clamp(1, MAX_SLOWDOWN.into()) as u32
    }

    fn push(&mut self, member: Option<NodeId>, slowdown: u32) {
        if self.samples.len() == WINDOW {
            self.samples.pop_front();
        }
        self.samples.push_back(Sample {
            at: self.now,
            member,
            slowdown,
        });

        self.slowdown = self.second_highest_slowdown();
    }

    /// Returns the highest slowdown after the source of the highest sample is excluded. A member is
    /// one source, however often it has answered. Each late timer is a source of its own.
    fn second_highest_slowdown(&self) -> u32 {
        let samples = self.samples.iter().enumerate();
        let Some((highest_index, highest)) = samples.clone().max_by_key(|(_, s)| s.slowdown) else {
            return 1;
        };

        samples
            .filter(|(index, _)| *index != highest_index)
            .filter(|(_, sample)| highest.member.is_none() || sample.member != highest.member)
            .map(|(_, sample)| sample.slowdown)
            .max()
            .unwrap_or(1)
    }
}

impl Membership {
    /// Returns the configured timing, extended by the current slowdown.
    pub(super) fn timing(&self) -> Config {
        let slowdown = self.load.slowdown();
        Config {
            probe_period: self.config.probe_period * slowdown,
            probe_rtt: self.config.probe_rtt * slowdown,
            suspect_to_down: self.config.suspect_to_down * slowdown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::{MS, id};

    #[test]
    fn one_slow_member_extends_only_its_own_timeouts() {
        let mut load = LoadMonitor::new(200 * MS);
        for _ in 0..3 {
            assert_eq!(load.record_answer(id(1), 800 * MS), 8);
        }
        assert_eq!((load.slowdown_of(id(1)), load.slowdown_of(id(2))), (8, 1));
        load.record_answer(id(2), 400 * MS);
        assert_eq!(load.slowdown(), 4);
    }

    #[test]
    fn repeated_late_timers_slow_detection_until_they_stop() {
        let mut load = LoadMonitor::new(200 * MS);
        load.advance(MonoTime(0), 5_000 * MS);
        assert_eq!(load.slowdown(), 1, "a single pause is not load");
        load.advance(MonoTime(0), 5_000 * MS);
        assert_eq!(load.slowdown(), MAX_SLOWDOWN);
        (0..WINDOW).for_each(|_| load.record_probe());
        assert_eq!(load.slowdown(), 1);
    }

    #[test]
    fn samples_expire_without_probes() {
        let mut load = LoadMonitor::new(200 * MS);
        load.advance(MonoTime(0), 5_000 * MS);
        load.advance(MonoTime(0) + MAX_SAMPLE_AGE, 5_000 * MS);
        assert_eq!(load.slowdown(), 1);
    }
}

//! Simulated clocks of one node.
//!
//! Both clocks drift at a fixed rate. The wall clock also has an offset and can jump. The monotonic
//! clock restarts when the machine reboots. Both stand still while a hypervisor pauses the machine.

use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::time::{MonoTime, Now, WallTime};
use std::time::Duration;

/// One millisecond in microseconds.
pub const MS: u64 = 1_000;
/// One second in microseconds.
pub const SECOND: u64 = 1_000_000;

/// The true wall time at the start of a run: 2026-01-01.
const EPOCH_MS: u64 = 1_767_225_600_000;

/// Returns what a perfect wall clock shows at the given true time.
pub fn true_wall_time(true_us: u64) -> WallTime {
    WallTime(EPOCH_MS + true_us / MS)
}

/// Converts between true time (microseconds since the start of the run) and one node's clocks.
#[derive(Debug, Clone)]
pub struct Clock {
    /// The drift in parts per million.
    ppm: i64,
    /// True time at which the machine booted.
    booted_at: u64,
    wall_offset_ms: i64,
    /// The largest offset that the wall clock has ever had.
    max_offset_ms: i64,
    /// The smallest offset that the wall clock has ever had.
    min_offset_ms: i64,
    /// True time at which the monotonic clock stopped. Only an injected bug sets this: `Instant`
    /// stops during suspend, but `CLOCK_BOOTTIME` does not.
    stopped_since: Option<u64>,
    /// True time at which the latest pause of the machine ends, if there was one since it booted.
    resumes_at: Option<u64>,
}

impl Clock {
    /// Creates a clock with a drift in parts per million and a wall-clock offset.
    pub fn new(ppm: i64, wall_offset_ms: i64) -> Self {
        Self {
            ppm,
            booted_at: 0,
            wall_offset_ms,
            max_offset_ms: wall_offset_ms,
            min_offset_ms: wall_offset_ms,
            stopped_since: None,
            resumes_at: None,
        }
    }

    /// Restarts the monotonic clock from zero.
    pub fn reboot(&mut self, now: u64) {
        self.booted_at = now;
        self.stopped_since = None;
        self.resumes_at = None;
    }

    /// Stops both clocks from `now` until the true time `until`. They never make up for that time.
    pub fn stop(&mut self, now: u64, until: u64) {
        let from = self.resumes_at.map_or(now, |at| at.max(now));
        if until <= from {
            return;
        }

        self.booted_at += until - from;
        self.wall_offset_ms -= ((until - from) / MS) as i64;
        self.resumes_at = Some(until);
    }

    /// Returns whether the clocks stand still at the true time `now`.
    pub fn is_stopped(&self, now: u64) -> bool {
        self.resumes_at.is_some_and(|at| at > now)
    }

    /// Returns whether a timer of this `duration` that expires at `expiry` was started before the
    /// end of a pause. Such a timer runs for longer than other nodes assume.
    pub fn spans_pause(&self, expiry: MonoTime, duration: Duration) -> bool {
        self.resumes_at
            .is_some_and(|at| expiry <= self.now(at).mono + duration)
    }

    /// Starts a machine suspend. The clocks keep running unless the matching bug is injected.
    pub fn suspend(&mut self, now: u64) {
        if is_injected(Bug::ClockStopsInSuspend) {
            self.stopped_since.get_or_insert(now);
        }
    }

    /// Ends a machine suspend.
    pub fn resume(&mut self, now: u64) {
        if let Some(since) = self.stopped_since.take() {
            self.booted_at += now.saturating_sub(since);
        }
    }

    /// Moves the wall clock forward or backward.
    pub fn jump(&mut self, ms: i64) {
        self.wall_offset_ms = self.wall_offset_ms.saturating_add(ms);
        self.max_offset_ms = self.max_offset_ms.max(self.wall_offset_ms);
        self.min_offset_ms = self.min_offset_ms.min(self.wall_offset_ms);
    }

    /// Forgets past forward jumps, because a new machine has replaced this one.
    pub fn reset_max_offset(&mut self) {
        self.max_offset_ms = self.wall_offset_ms;
    }

    /// Returns what the node's clocks show at the given true time.
    pub fn now(&self, true_us: u64) -> Now {
        // During a pause, the clocks show the time with which they will continue.
        let true_us = true_us.max(self.resumes_at.unwrap_or(0));
        let counted_until = self
            .stopped_since
            .map_or(true_us, |since| since.min(true_us));
        let uptime_us = counted_until.saturating_sub(self.booted_at);
        let mono = uptime_us.saturating_add_signed(self.drift(uptime_us));

        let drift_ms = self.drift(true_us) / 1_000;
        let error_ms = drift_ms.saturating_add(self.wall_offset_ms);
        let wall = (EPOCH_MS + true_us / 1_000).saturating_add_signed(error_ms);

        Now {
            mono: MonoTime(mono),
            wall: WallTime(wall),
        }
    }

    /// Returns the drift accumulated over `us` microseconds. Uses 64-bit arithmetic when possible,
    /// because this runs several times per event and 128-bit division is slow.
    fn drift(&self, us: u64) -> i64 {
        match (us as i64).checked_mul(self.ppm) {
            Some(millionths) if us <= i64::MAX as u64 => millionths / 1_000_000,
            _ => (i128::from(us) * i128::from(self.ppm) / 1_000_000) as i64,
        }
    }

    /// Returns an upper bound on every wall time that this clock has shown.
    pub fn latest_wall(&self, true_us: u64) -> WallTime {
        let now_ms = self.now(true_us).wall.0;
        let set_back_ms = self.max_offset_ms.saturating_sub(self.wall_offset_ms);
        WallTime(now_ms.saturating_add(set_back_ms.unsigned_abs()))
    }

    /// Returns an upper bound on the difference between two wall times that this clock has shown.
    pub fn wall_span(&self, true_us: u64) -> Duration {
        let earliest = WallTime(EPOCH_MS.saturating_add_signed(self.min_offset_ms));
        self.latest_wall(true_us).since(earliest)
    }

    /// Returns the first true time at which the monotonic clock shows at least `at`.
    pub fn true_time_of(&self, at: MonoTime) -> u64 {
        let rate = 1_000_000u64.saturating_add_signed(self.ppm).max(1);
        let uptime_us = match at.0.checked_mul(1_000_000) {
            Some(millionths) => millionths.div_ceil(rate),
            None => (u128::from(at.0) * 1_000_000).div_ceil(u128::from(rate)) as u64,
        };

        self.booted_at.saturating_add(uptime_us).saturating_add(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopped_clocks_continue_where_they_stopped() {
        let mut clock = Clock::new(0, 0);
        let before = clock.now(10 * SECOND);
        clock.stop(10 * SECOND, 15 * SECOND);
        clock.stop(12 * SECOND, 20 * SECOND);

        assert_eq!(clock.now(13 * SECOND), before);
        assert_eq!(clock.now(20 * SECOND), before);
        assert_eq!(clock.now(21 * SECOND).mono, MonoTime(11 * SECOND));

        let lease = Duration::from_secs(3);
        assert!(clock.spans_pause(MonoTime(13 * SECOND), lease));
        assert!(!clock.spans_pause(MonoTime(13 * SECOND + 1), lease));
    }

    #[test]
    fn deadline_in_true_time_is_never_early() {
        for ppm in [-30_000, -1, 0, 7, 30_000] {
            let mut clock = Clock::new(ppm, 0);
            clock.reboot(12_345);
            for at in [0u64, 1, 999, 1_000_000, 86_400_000_000] {
                let true_time = clock.true_time_of(MonoTime(at));
                assert!(clock.now(true_time).mono >= MonoTime(at), "{ppm} {at}");
                assert!(
                    clock.now(true_time.saturating_sub(3).max(12_345)).mono <= MonoTime(at + 3),
                    "{ppm} {at}"
                );
            }
        }
    }
}

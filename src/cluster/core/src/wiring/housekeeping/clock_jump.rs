//! Detector of wall-clock jumps.
//!
//! A tombstone is dropped once it is old enough. A clock that is briefly days ahead would make all
//! tombstones look old. They would be dropped while messages that can resurrect the deleted records
//! are still in flight.

use peer_model::time::{MonoTime, Now};
use std::time::Duration;

/// The largest step that counts as a normal clock correction instead of a jump.
const MAX_STEP: Duration = Duration::from_secs(5);

/// Compares the wall clock with the monotonic clock.
#[derive(Debug)]
pub struct ClockJumpDetector {
    /// The clocks at the previous call.
    last: Now,
    stable_since: MonoTime,
}

impl ClockJumpDetector {
    /// Starts measuring at `now`.
    pub fn new(now: Now) -> Self {
        Self {
            last: now,
            stable_since: now.mono,
        }
    }

    /// Returns how long the wall clock has run without a jump in either direction, at most since
    /// the agent started.
    pub fn stable_for(&mut self, now: Now) -> Duration {
        if now.clock_step_since(self.last) > MAX_STEP {
            self.stable_since = now.mono;
        }

        self.last = now;
        now.mono.since(self.stable_since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::time::WallTime;

    #[test]
    fn clock_jump_resets_stable_duration() {
        let at = |secs: u64, ahead_ms: u64| Now {
            mono: MonoTime(secs * 1_000_000),
            wall: WallTime(secs * 1_000 + ahead_ms),
        };
        let mut detector = ClockJumpDetector::new(at(0, 0));
        assert_eq!(
            detector.stable_for(at(10, 400)),
            Duration::from_secs(10),
            "a small drift is not a jump"
        );
        let day = 86_400_000;
        assert_eq!(detector.stable_for(at(20, day)), Duration::ZERO);
        assert_eq!(
            detector.stable_for(at(30, day + 9)),
            Duration::from_secs(10)
        );
        assert_eq!(
            detector.stable_for(at(40, 0)),
            Duration::ZERO,
            "a jump back to the correct time also counts"
        );
        assert_eq!(detector.stable_for(at(900, 0)), Duration::from_secs(860));
    }
}

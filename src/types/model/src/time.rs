//! Time as plain values.
//!
//! The core never reads a clock. Its driver, which is the agent or the simulator, passes the
//! current time with every event.
//!
//! Timeouts and deadlines use [`MonoTime`]. [`WallTime`] is for display and for the timestamps of
//! replicated records. The store rejects a record whose timestamp is too far ahead of the local
//! clock. Wall time never decides when something expires on another node, except for certificates
//! and the waits between their orders.

use serde::{Deserialize, Serialize};
use std::ops::{Add, Sub};
use std::time::Duration;

/// Microseconds on this node's monotonic clock. The agent uses `CLOCK_BOOTTIME`, which keeps
/// running during suspend. A value has no meaning on another node or after a reboot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct MonoTime(pub u64);

/// Milliseconds since the Unix epoch on a node's wall clock, which can be wrong and can jump.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct WallTime(pub u64);

/// The current time on both clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// Monotonic time.
    pub mono: MonoTime,
    /// Wall-clock time.
    pub wall: WallTime,
}

impl MonoTime {
    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    pub fn since(self, earlier: MonoTime) -> Duration {
        Duration::from_micros(self.0.saturating_sub(earlier.0))
    }
}

/// Returns the earlier of two deadlines. `None` means no deadline.
pub fn earlier_deadline(first: Option<MonoTime>, second: Option<MonoTime>) -> Option<MonoTime> {
    match (first, second) {
        (Some(first), Some(second)) => Some(first.min(second)),
        _ => first.or(second),
    }
}

impl Add<Duration> for MonoTime {
    type Output = MonoTime;

    fn add(self, duration: Duration) -> MonoTime {
        MonoTime(self.0.saturating_add(saturating_micros(duration)))
    }
}

impl Sub<Duration> for MonoTime {
    type Output = MonoTime;

    fn sub(self, duration: Duration) -> MonoTime {
        MonoTime(self.0.saturating_sub(saturating_micros(duration)))
    }
}

impl Add<Duration> for WallTime {
    type Output = WallTime;

    fn add(self, duration: Duration) -> WallTime {
        WallTime(self.0.saturating_add(saturating_millis(duration)))
    }
}

impl Sub<Duration> for WallTime {
    type Output = WallTime;

    fn sub(self, duration: Duration) -> WallTime {
        WallTime(self.0.saturating_sub(saturating_millis(duration)))
    }
}

fn saturating_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn saturating_micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

impl WallTime {
    /// Formats the time as RFC 3339 with nanoseconds, as Docker does.
    pub fn rfc3339(self) -> String {
        self.format(9)
    }

    /// Formats the time as RFC 3339 in whole seconds, for messages.
    pub fn rfc3339_seconds(self) -> String {
        self.format(0)
    }

    /// Formats the time as RFC 3339 with this many fractional digits.
    fn format(self, digits: usize) -> String {
        let ms = i64::try_from(self.0).unwrap_or(i64::MAX);

        match jiff::Timestamp::from_millisecond(ms) {
            Ok(timestamp) => format!("{timestamp:.digits$}"),
            // The time is out of range. This is Go's zero time.
            Err(_) => "0001-01-01T00:00:00Z".to_owned(),
        }
    }

    /// Returns the time elapsed since `earlier`, or zero if the clock went backward.
    pub fn since(self, earlier: WallTime) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

impl Now {
    /// Returns how far the wall clock has jumped since `earlier`, in either direction.
    pub fn clock_step_since(&self, earlier: Now) -> Duration {
        // Without a jump, going back by the elapsed monotonic time gives the earlier reading.
        let expected = self.wall_at(earlier.mono);
        Duration::from_millis(expected.0.abs_diff(earlier.wall.0))
    }

    /// Converts the monotonic time `at` to wall time, using the current offset between the two
    /// clocks.
    ///
    /// The result is what the wall clock reads at `at`, provided that it does not jump in between.
    /// Callers use it to report a deadline, to limit record timestamps and to detect clock jumps.
    pub fn wall_at(&self, at: MonoTime) -> WallTime {
        // At most one of these is not zero.
        let ago = self.mono.since(at).as_millis();
        let ahead = at.since(self.mono).as_millis();

        let ms = u128::from(self.wall.0)
            .saturating_sub(ago)
            .saturating_add(ahead);
        WallTime(u64::try_from(ms).unwrap_or(u64::MAX))
    }
}

//! The agent's monotonic clock and wall clock.
//!
//! On Linux, the monotonic clock is `CLOCK_BOOTTIME`, which keeps running during suspend. Rust's
//! `Instant` does not. A leader that was suspended must detect that its lease has expired.

use peer_model::time::{MonoTime, Now, WallTime};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

/// Reads both clocks. Clones are cheap and share the highest monotonic reading, so time never goes
/// backwards between them.
#[derive(Debug, Clone, Default)]
pub struct Clock {
    max_reading_us: Arc<AtomicU64>,
}

impl Clock {
    /// Creates a clock.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the current monotonic time and wall-clock time.
    pub fn now(&self) -> Now {
        let mono_us = self.clamp_monotonic(monotonic_us());
        Now {
            mono: MonoTime(mono_us),
            wall: wall(),
        }
    }

    /// Returns the highest reading so far. The kernel already guarantees monotonic time, but a
    /// faulty hypervisor can break that, and the core must never see time go backwards.
    fn clamp_monotonic(&self, reading_us: u64) -> u64 {
        self.max_reading_us
            .fetch_max(reading_us, Ordering::Relaxed)
            .max(reading_us)
    }
}

fn monotonic_us() -> u64 {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    const CLOCK: rustix::time::ClockId = rustix::time::ClockId::Boottime;
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    const CLOCK: rustix::time::ClockId = rustix::time::ClockId::Monotonic;

    let reading = rustix::time::clock_gettime(CLOCK);
    let seconds = u64::try_from(reading.tv_sec).unwrap_or(0);
    let nanos = u64::try_from(reading.tv_nsec).unwrap_or(0);

    seconds
        .saturating_mul(1_000_000)
        .saturating_add(nanos / 1_000)
}

/// Returns an interval for periodic maintenance. All such intervals are aligned to one start time,
/// so an idle machine wakes up once for all of them. The first tick comes within one `period`.
pub fn aligned_interval(period: Duration) -> Interval {
    static ORIGIN: OnceLock<Instant> = OnceLock::new();
    let origin = *ORIGIN.get_or_init(Instant::now);

    let next_period = origin.elapsed().as_millis() / period.as_millis().max(1) + 1;
    let first_tick = origin + period * u32::try_from(next_period).unwrap_or(u32::MAX);

    let mut ticks = interval_at(first_tick, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);

    ticks
}

/// Returns the wall-clock time. A time before 1970 is reported as the Unix epoch.
pub fn wall() -> WallTime {
    let since_epoch = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    WallTime(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_are_readable_and_monotonic_time_never_decreases() {
        let clock = Clock::new();
        let mut last = clock.now();
        assert!(last.mono > MonoTime(0));
        assert!(last.wall > WallTime(1_600_000_000_000));
        for _ in 0..1_000 {
            let next = clock.clone().now();
            assert!(next.mono >= last.mono);
            last = next;
        }
    }

    #[test]
    fn lower_reading_is_clamped_to_previous_maximum() {
        let clock = Clock::new();
        assert_eq!(clock.clamp_monotonic(10), 10);
        assert_eq!(clock.clamp_monotonic(7), 10);
        assert_eq!(clock.clone().clamp_monotonic(11), 11);
        assert_eq!(clock.clamp_monotonic(10), 11);
    }
}

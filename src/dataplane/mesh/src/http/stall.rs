//! Detection of transfers that make too little progress.
//!
//! A transfer is *stalled* while it has bytes to move and moves none, and *slow* while it moves
//! less than [`MIN_PROGRESS_BYTES`]. A stalled transfer always times out. A slow one times out only
//! when its port needs the memory.

use super::budget::Pressure;
use std::time::Duration;
use tokio::time::Instant;

/// A transfer that is stalled for this long is reset.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const MIN_PROGRESS_BYTES: usize = 16 * 1024;

/// The progress of one transfer. The times are those of the checks that first saw it waiting.
#[derive(Default)]
pub struct Progress {
    bytes: usize,
    stalled_since: Option<Instant>,
    slow_since: Option<Instant>,
}

impl Progress {
    /// Records that the transfer has moved `bytes`.
    pub fn advance(&mut self, bytes: usize) {
        if bytes == 0 {
            return;
        }

        self.clear_stall();
        self.bytes += bytes;
        if self.bytes >= MIN_PROGRESS_BYTES {
            *self = Self::default();
        }
    }

    /// Restarts the stall timeout. The transfer may still be slow.
    pub fn clear_stall(&mut self) {
        self.stalled_since = None;
    }

    /// Returns true if the checks have found the transfer slow for `duration`.
    pub fn is_slow_for(&self, duration: Duration) -> bool {
        self.slow_since.is_some_and(|at| at.elapsed() >= duration)
    }

    /// Records that the transfer is waiting at `now`.
    pub fn observe(&mut self, now: Instant) -> Delay {
        Delay {
            stalled: now - *self.stalled_since.get_or_insert(now),
            slow: now - *self.slow_since.get_or_insert(now),
        }
    }
}

/// For how long a transfer has been stalled and slow.
#[derive(Clone, Copy)]
pub struct Delay {
    stalled: Duration,
    slow: Duration,
}

impl Delay {
    /// Returns true if the transfer has been slow since an earlier check.
    pub fn is_slow(self) -> bool {
        !self.slow.is_zero()
    }

    /// Returns a delay that can time out only under pressure.
    pub fn without_stall(self) -> Self {
        Self {
            stalled: Duration::ZERO,
            slow: self.slow,
        }
    }

    /// Returns true if the transfer must be reset.
    pub fn has_timed_out(self, pressure: Pressure) -> bool {
        self.stalled >= STALL_TIMEOUT || pressure.is_too_slow(self.slow)
    }
}

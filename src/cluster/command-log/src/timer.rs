//! Timers for resends and expiry. No invariant depends on them.

use peer_model::backoff::Backoff;
use peer_model::time::MonoTime;
use std::hash::{Hash, Hasher};
use std::time::Duration;

/// Delay before the first resend. It exceeds a usual round trip with a disk write.
const RESEND_BACKOFF: Backoff = Backoff {
    first: Duration::from_millis(200),
    max: Duration::from_millis(800),
};

/// A deadline, and the number of times that it was postponed for a resend.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Timer {
    pub at: MonoTime,
    pub resends: u32,
}

impl Timer {
    /// Returns a timer that is due at `at`.
    pub fn at(at: MonoTime) -> Self {
        Self { at, resends: 0 }
    }

    /// Returns the timer for the first resend of a message that is sent now.
    pub fn resend(now: MonoTime) -> Self {
        Self::at(now + RESEND_BACKOFF.first)
    }

    pub fn is_due(self, now: MonoTime) -> bool {
        self.at <= now
    }

    /// Counts a resend, and schedules the next one with exponential backoff.
    pub fn back_off(&mut self, now: MonoTime) {
        self.resends = self.resends.saturating_add(1);
        self.at = now + RESEND_BACKOFF.delay(self.resends);
    }
}

/// Hashes nothing, which keeps all times out of [`crate::Log::fingerprint`].
impl Hash for Timer {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

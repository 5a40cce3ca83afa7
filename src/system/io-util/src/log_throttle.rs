//! Rate limiter for log messages.

use std::time::Duration;
use tokio::time::Instant;

/// Rate limiter for log messages about unauthenticated clients, so that they cannot flood the log.
#[derive(Debug, Default)]
pub struct LogThrottle {
    window_start: Option<Instant>,
    count: u32,
}

impl LogThrottle {
    const MAX_PER_WINDOW: u32 = 20;
    const WINDOW: Duration = Duration::from_secs(10);

    /// Counts one message and returns true if it may be logged. Allows 20 messages per 10 seconds.
    pub fn allow(&mut self, now: Instant) -> bool {
        let is_window_over = self
            .window_start
            .is_none_or(|window_start| now >= window_start + Self::WINDOW);
        if is_window_over {
            *self = Self {
                window_start: Some(now),
                count: 0,
            };
        }

        self.count += 1;
        self.count <= Self::MAX_PER_WINDOW
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_throttle_limits_messages_per_window() {
        let mut throttle = LogThrottle::default();
        let start = Instant::now();
        let count_allowed =
            |throttle: &mut LogThrottle, now| (0..100).filter(|_| throttle.allow(now)).count();
        assert_eq!(count_allowed(&mut throttle, start), 20);
        assert_eq!(
            count_allowed(&mut throttle, start + Duration::from_secs(9)),
            0
        );
        assert_eq!(
            count_allowed(&mut throttle, start + Duration::from_secs(10)),
            20
        );
    }
}

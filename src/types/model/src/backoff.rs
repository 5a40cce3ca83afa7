//! Exponential backoff, for state machines and for I/O loops alike.

use std::time::Duration;

/// A delay that doubles with each retry, up to a limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Backoff {
    /// The delay before the first retry.
    pub first: Duration,
    /// The longest delay.
    pub max: Duration,
}

impl Backoff {
    /// Returns the delay before the next retry, after `retries` earlier ones.
    pub fn delay(self, retries: u32) -> Duration {
        let factor = 2u32.saturating_pow(retries);
        self.first.saturating_mul(factor).min(self.max)
    }

    /// Returns the delays of successive retries, for a loop that does not count them.
    pub fn delays(self) -> Delays {
        Delays {
            backoff: self,
            retries: 0,
        }
    }
}

/// The position of a retry loop in its [`Backoff`].
#[derive(Debug, Clone)]
pub struct Delays {
    backoff: Backoff,
    retries: u32,
}

impl Delays {
    /// Returns the delay before the next retry, and counts that retry.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.backoff.delay(self.retries);
        self.retries = self.retries.saturating_add(1);
        delay
    }

    /// Starts again with the first delay.
    pub fn reset(&mut self) {
        self.retries = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_its_limit_until_reset() {
        let backoff = Backoff {
            first: Duration::from_secs(3),
            max: Duration::from_secs(20),
        };
        let mut delays = backoff.delays();

        let seconds = [(); 5].map(|()| delays.next_delay().as_secs());
        assert_eq!(seconds, [3, 6, 12, 20, 20]);
        assert_eq!(backoff.delay(u32::MAX), backoff.max);

        delays.reset();
        assert_eq!(delays.next_delay(), backoff.first);
    }
}

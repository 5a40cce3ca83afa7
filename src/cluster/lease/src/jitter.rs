//! The source of random and optional delays.
//!
//! An *optional* delay is a fixed one that safety does not need. The
//! [model checker](crate::fingerprint) explores all orders of events and therefore needs no delays.

use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use std::time::Duration;

/// Produces the delays that only reduce traffic or collisions between candidates. No invariant may
/// depend on them, and the model checker disables them.
#[derive(Debug)]
pub(super) struct Jitter {
    /// `None` if the delays are disabled.
    rng: Option<ChaCha8Rng>,
}

impl Jitter {
    pub fn new(seed: u64) -> Self {
        Self {
            rng: Some(ChaCha8Rng::seed_from_u64(seed)),
        }
    }

    pub fn disabled() -> Self {
        Self { rng: None }
    }

    pub fn is_enabled(&self) -> bool {
        self.rng.is_some()
    }

    /// Returns `delay`, or zero if the delays are disabled.
    pub fn optional_delay(&self, delay: Duration) -> Duration {
        if self.is_enabled() {
            delay
        } else {
            Duration::ZERO
        }
    }

    /// Returns a random delay of at most `max`, or zero if the delays are disabled.
    pub fn random_delay(&mut self, max: Duration) -> Duration {
        let Some(rng) = &mut self.rng else {
            return Duration::ZERO;
        };

        let max_micros = u64::try_from(max.as_micros()).unwrap_or(u64::MAX);
        Duration::from_micros(rng.random_range(0..=max_micros))
    }

    /// Returns a random number, or zero if the delays are disabled.
    pub fn random_nonce(&mut self) -> u64 {
        self.rng.as_mut().map_or(0, |rng| rng.random())
    }
}

impl Clone for Jitter {
    fn clone(&self) -> Self {
        let state = self.rng.as_ref().map(ChaCha8Rng::serialize_state);
        Self {
            rng: state.as_ref().map(ChaCha8Rng::deserialize_state),
        }
    }
}

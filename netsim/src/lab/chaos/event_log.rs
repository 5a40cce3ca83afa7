//! Event log of a chaos run.

use crate::invariants::Breach;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// Prints timestamped events and collects invariant violations.
pub struct Story {
    began: Instant,
    breaches: Mutex<Vec<String>>,
}

impl Story {
    /// Creates a log whose timestamps are relative to now.
    pub fn begin() -> Self {
        Self { began: Instant::now(), breaches: Mutex::new(Vec::new()) }
    }

    /// Prints an event. `source` is a short label, such as `n3` or `operator`.
    pub fn say(&self, who: &str, text: &str) {
        let mut lines = text.lines();
        println!("{:>7.1} s  {who:<9} {}", self.began.elapsed().as_secs_f64(), lines.next().unwrap_or_default());
        for line in lines {
            println!("{:21} {line}", "");
        }
    }

    /// Prints and records a violation.
    pub fn broken(&self, breach: &Breach) {
        self.say("VIOLATION", &format!("{}: {}", breach.law, breach.text));
        locked(&self.breaches).push(format!("{}: {}", breach.law, breach.text));
    }

    /// Returns the violations recorded so far.
    pub fn breaches(&self) -> Vec<String> {
        locked(&self.breaches).clone()
    }
}

/// Locks a mutex and ignores poisoning.
pub fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the time in Unix milliseconds, the unit that the agents' traces use.
pub fn wall_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

//! Event log of a chaos run.

use netsim::invariants::Violation;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

/// Prints timestamped events and collects invariant violations.
pub struct EventLog {
    started_at: Instant,
    violations: Mutex<Vec<String>>,
}

impl EventLog {
    /// Creates a log whose timestamps are relative to now.
    pub fn start() -> Self {
        Self {
            started_at: Instant::now(),
            violations: Mutex::new(Vec::new()),
        }
    }

    /// Prints an event. `source` is a short label, such as `n3` or `operator`.
    pub fn log(&self, source: &str, text: &str) {
        let mut lines = text.lines();
        println!(
            "{:>7.1} s  {source:<9} {}",
            self.started_at.elapsed().as_secs_f64(),
            lines.next().unwrap_or_default()
        );

        // Indent further lines, so that they align with the text of the first.
        for line in lines {
            println!("{:21} {line}", "");
        }
    }

    /// Prints an event of one node.
    pub fn log_node(&self, node: usize, text: &str) {
        self.log(&format!("n{node}"), text);
    }

    /// Prints and records a violation.
    pub fn record_violation(&self, violation: &Violation) {
        let text = format!("{}: {}", violation.invariant, violation.message);
        self.log("VIOLATION", &text);
        locked(&self.violations).push(text);
    }

    /// Returns the violations recorded so far.
    pub fn violations(&self) -> Vec<String> {
        locked(&self.violations).clone()
    }
}

/// Locks a mutex and ignores poisoning.
pub fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the time in Unix milliseconds, the unit that the agents' traces use.
pub fn wall_ms() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as u64)
}

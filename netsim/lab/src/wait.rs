//! Waiting for a condition with a deadline, and stopping the threads that run meanwhile.

use anyhow::{Result, ensure};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const MIN_INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_millis(400);

/// Sets the stop flag of background threads when it is dropped.
///
/// `thread::scope` joins its threads even after a panic. It would hang if the panic skipped the
/// statement that sets the flag.
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Polls until `condition` holds. After `timeout`, returns an error that includes `description`.
pub fn wait_until(
    description: &str,
    timeout: Duration,
    condition: impl FnMut() -> bool,
) -> Result<()> {
    wait(description, timeout, |_| MIN_INTERVAL, condition)
}

/// Like [`wait_until`], but polls less often the longer it has waited. Most conditions start a
/// process, whose CPU time is taken from the labs.
pub fn wait_patiently(
    description: &str,
    timeout: Duration,
    condition: impl FnMut() -> bool,
) -> Result<()> {
    let interval = |waited: Duration| (waited / 8).clamp(MIN_INTERVAL, MAX_INTERVAL);
    wait(description, timeout, interval, condition)
}

fn wait(
    description: &str,
    timeout: Duration,
    interval: impl Fn(Duration) -> Duration,
    mut condition: impl FnMut() -> bool,
) -> Result<()> {
    let waited = poll(timeout, interval, || Ok(condition()))?;
    ensure!(
        waited.is_some(),
        "timed out after {} s waiting until {description}",
        timeout.as_secs()
    );
    Ok(())
}

/// Polls until `condition` holds or fails. Returns the time waited, or `None` after `timeout`.
/// `interval` maps the time waited so far to the pause before the next attempt.
pub fn poll(
    timeout: Duration,
    interval: impl Fn(Duration) -> Duration,
    mut condition: impl FnMut() -> Result<bool>,
) -> Result<Option<Duration>> {
    let started_at = Instant::now();
    while !condition()? {
        let waited = started_at.elapsed();
        if waited >= timeout {
            return Ok(None);
        }
        std::thread::sleep(interval(waited));
    }

    Ok(Some(started_at.elapsed()))
}

//! Polling for a condition with a deadline.

use std::fmt::Display;
use std::time::{Duration, Instant};

/// How long a test waits for anything. It is far longer than a passing test needs on a busy
/// machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The result of checking a condition once: a `bool`, or a `Result` whose error describes the
/// current state.
pub trait CheckResult {
    /// What the wait returns when the condition holds.
    type Value;

    /// Returns the value, or the text to show if the wait times out.
    fn into_result(self) -> Result<Self::Value, String>;
}

impl CheckResult for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        if self { Ok(()) } else { Err(String::new()) }
    }
}

impl<T, E: Display> CheckResult for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|state| state.to_string())
    }
}

/// Repeats `check` until it succeeds and returns its value. Panics after [`TIMEOUT`].
pub async fn wait_until<R: CheckResult>(
    description: &str,
    mut check: impl AsyncFnMut() -> R,
) -> R::Value {
    let start = Instant::now();
    loop {
        if let Some(value) = evaluate(check().await, start, description) {
            return value;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Like [`wait_until`], but blocks the thread.
pub fn wait_until_blocking<R: CheckResult>(
    description: &str,
    mut check: impl FnMut() -> R,
) -> R::Value {
    let start = Instant::now();
    loop {
        if let Some(value) = evaluate(check(), start, description) {
            return value;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the value of a successful check, or `None` to try again. Panics after [`TIMEOUT`].
fn evaluate<R: CheckResult>(result: R, start: Instant, description: &str) -> Option<R::Value> {
    match result.into_result() {
        Ok(value) => Some(value),
        Err(_) if start.elapsed() < TIMEOUT => None,
        Err(state) => panic!("timed out after {TIMEOUT:?} waiting for: {description}\n{state}"),
    }
}

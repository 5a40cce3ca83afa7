//! A task's engine operation in flight, and the waits before its next one.
//!
//! The result of a try is *inconclusive* if the failure may be temporary, or the outcome is
//! unknown. The next try then waits for a backoff and for a new listing. [`crate::engine_ops`]
//! sends the operations and handles their results.

use peer_model::backoff::Backoff;
use peer_model::engine::{OpError, OpId};
use peer_model::time::MonoTime;
use std::time::Duration;

/// Number of consecutive inconclusive engine operations after which an attempt is rejected.
const MAX_TRIES: u32 = 5;
/// A listing that arrives this soon after an operation may predate it. A container missing from it
/// needs a second listing as confirmation.
const STALE_LISTING_WINDOW: Duration = Duration::from_secs(10);
const RETRY_BACKOFF: Backoff = Backoff {
    first: Duration::from_secs(1),
    max: Duration::from_secs(30),
};

/// The type of an engine operation. `Remove` carries the container's name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum OpKind {
    Pull,
    Create,
    Start,
    Probe,
    Stop,
    Remove(String),
}

/// An engine operation whose result has not arrived yet.
#[derive(Debug)]
pub(super) struct PendingOp {
    /// The id that the result will carry.
    pub op: OpId,
    /// The type of the operation.
    pub kind: OpKind,
    /// The time at which the operation times out.
    pub deadline: MonoTime,
}

/// The state of one task's engine operations.
#[derive(Debug, Default)]
pub(super) struct OpTracker {
    pending: Option<PendingOp>,
    /// If set, no operation is sent until the listing count exceeds this value.
    await_listing_after: Option<u64>,
    /// No operation is retried before this time.
    backoff_until: Option<MonoTime>,
    /// Number of consecutive inconclusive operations. `last_error` describes the latest.
    failed_tries: u32,
    last_error: String,
    last_finished_at: Option<MonoTime>,
}

impl OpTracker {
    // ---- The operation in flight

    pub fn pending(&self) -> Option<&PendingOp> {
        self.pending.as_ref()
    }

    /// Records that an operation was sent. The task must have no other operation in flight.
    pub fn begin(&mut self, op: PendingOp) {
        debug_assert!(
            self.pending.is_none(),
            "a task has at most one operation in flight"
        );
        self.pending = Some(op);
    }

    /// Ends the operation in flight, and returns its type.
    pub fn finish(&mut self, now: MonoTime) -> Option<OpKind> {
        let pending = self.pending.take()?;
        self.last_finished_at = Some(now);
        Some(pending.kind)
    }

    /// Stops waiting for a pull or probe in flight. It is harmless if these finish later.
    pub fn abandon_pull_or_probe(&mut self) {
        if let Some(pending) = &self.pending
            && matches!(pending.kind, OpKind::Pull | OpKind::Probe)
        {
            self.pending = None;
        }
    }

    /// Forgets the operation in flight, and ends all waits.
    pub fn reset(&mut self) {
        self.pending = None;
        self.await_listing_after = None;
        self.cancel_retries();
    }

    // ---- The wait for a listing

    /// Blocks operations until there is a listing after the one numbered `listing_count`.
    pub fn await_listing_after(&mut self, listing_count: u64) {
        self.await_listing_after = Some(listing_count);
    }

    pub fn awaits_listing(&self) -> bool {
        self.await_listing_after.is_some()
    }

    /// Ends the wait for a listing, if the one numbered `listing_count` is new enough.
    pub fn handle_listing(&mut self, listing_count: u64) {
        if self
            .await_listing_after
            .is_some_and(|count| listing_count > count)
        {
            self.await_listing_after = None;
        }
    }

    /// Returns whether a listing that arrives at `now` may predate the latest operation.
    pub fn may_listing_be_stale(&self, now: MonoTime) -> bool {
        self.last_finished_at
            .is_some_and(|at| now.since(at) <= STALE_LISTING_WINDOW)
    }

    // ---- Retries

    /// Counts an inconclusive result, and starts the backoff.
    pub fn record_failed_try(&mut self, error: &OpError, now: MonoTime) {
        self.failed_tries = self.failed_tries.saturating_add(1);
        self.last_error = error.to_string();
        self.backoff_until = retry_delay(self.failed_tries, error).map(|delay| now + delay);
    }

    /// Returns the end of the backoff, until [`Self::expire_backoff`] has ended it.
    pub fn backoff_until(&self) -> Option<MonoTime> {
        self.backoff_until
    }

    /// Ends the backoff if its time has passed.
    pub fn expire_backoff(&mut self, now: MonoTime) {
        if self.backoff_until.is_some_and(|until| until <= now) {
            self.backoff_until = None;
        }
    }

    /// Returns the reason to reject the attempt, once [`MAX_TRIES`] consecutive tries have failed.
    pub fn reason_to_give_up(&self) -> Option<String> {
        if self.failed_tries < MAX_TRIES {
            return None;
        }

        Some(format!(
            "gave up after {MAX_TRIES} tries: {}",
            self.last_error
        ))
    }

    /// Restarts the count of failed tries. A backoff continues.
    pub fn reset_tries(&mut self) {
        self.failed_tries = 0;
    }

    /// Restarts the count of failed tries, and ends the backoff.
    pub fn cancel_retries(&mut self) {
        self.reset_tries();
        self.backoff_until = None;
    }
}

/// Returns the delay before an operation is repeated after `failed_tries` inconclusive results.
fn retry_delay(failed_tries: u32, error: &OpError) -> Option<Duration> {
    // `Busy` means that another container holds something that the operation needs. The delays are
    // 1, 3, 9 and 27 s. Their sum is enough for another task to drain and stop.
    if matches!(error, OpError::Busy(_)) {
        let exponent = (failed_tries - 1).min(3);
        return Some(Duration::from_secs(3_u64.pow(exponent)));
    }

    // The first retry waits only for the next listing.
    if failed_tries == 1 {
        return None;
    }

    Some(RETRY_BACKOFF.delay(failed_tries - 2))
}

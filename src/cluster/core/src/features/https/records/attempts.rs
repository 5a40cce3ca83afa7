//! When the next attempt at the certificate authority (CA) may start, and which order it continues.
//!
//! An [attempt](crate::features::https) is *interrupted* if its leader was lost before it had a
//! result.

use super::TlsRecords;
use crate::features::https::schedule::AT_ONCE;
use peer_model::https::host::HostName;
use peer_model::https::{Attempts, CertificateOrder, PendingOrder};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::MAX_CLOCK_DRIFT;
use peer_model::record::Term;
use peer_model::time::WallTime;
use std::time::Duration;

/// How often an interrupted order is resumed without a backoff. The order may be what crashes the
/// leaders.
const MAX_RESUMPTIONS: u32 = 3;
/// An order at the CA is abandoned once an attempt has continued it at this age or later.
const MAX_ORDER_AGE: Duration = Duration::from_secs(60 * 60);

impl<'a> TlsRecords<'a> {
    /// Returns the attempts for a host at the current CA.
    pub fn order_attempts(&self, host: &HostName) -> Option<&'a Attempts> {
        let attempts = self.store.certificate_order(host)?.attempts.as_ref()?;
        self.is_current_ca(&attempts.ticket.directory)
            .then_some(attempts)
    }

    /// Returns the attempts for the account at the current CA.
    pub fn account_attempts(&self) -> Option<&'a Attempts> {
        let attempts = self.store.acme_state()?.account_attempts.as_ref()?;
        self.is_current_ca(&attempts.ticket.directory)
            .then_some(attempts)
    }

    /// Returns the attempts for the account that count towards its backoff. Earlier failures, such
    /// as a refused email address, must not delay the replacement of a key that is exposed later.
    pub fn counted_account_attempts(&self) -> Option<&'a Attempts> {
        self.account_attempts()
            .filter(|attempts| attempts.ticket.key_generation == self.generations.account)
    }

    /// Returns true if the leader of `term` is waiting for the result of the latest attempt.
    pub fn is_running(attempts: &Attempts, term: Term) -> bool {
        attempts.is_open && attempts.ticket.term == term
    }

    /// Returns when the backoff and the CA allow the attempt that follows `attempts`.
    pub fn allowed_at(&self, attempts: Option<&Attempts>) -> WallTime {
        let Some(attempts) = attempts else {
            return AT_ONCE;
        };

        if self.is_from_wrong_clock(attempts) {
            return AT_ONCE;
        }

        // A change of the settings ends the cluster's own backoff, but not the wait that the CA has
        // requested (`retry_after`).
        if self.has_same_settings(attempts) {
            attempts.backoff_until.max(attempts.retry_after)
        } else {
            attempts.retry_after
        }
    }

    /// Like [`Self::allowed_at`], for a host that has no running attempt.
    pub fn order_allowed_at(&self, host: &HostName) -> WallTime {
        let attempts = self.order_attempts(host);
        let is_interrupted = attempts.is_some_and(|attempts| attempts.is_open);
        let order = self.store.certificate_order(host);
        let limited_until = self.shared_limit_until(host);
        if is_injected(Bug::IgnoresOrderBackoff) {
            return limited_until;
        }

        // An interrupted order is resumed without a backoff.
        if is_interrupted
            && let Some(pending) = order.and_then(|order| self.pending(order))
            && pending.resumptions < MAX_RESUMPTIONS
        {
            return limited_until;
        }
        self.allowed_at(attempts).max(limited_until)
    }

    /// Like [`Self::allowed_at`], for the account.
    pub fn account_allowed_at(&self) -> WallTime {
        let attempts = self.account_attempts();
        let allowed_at = self.allowed_at(attempts);
        if self.counted_account_attempts().is_some() {
            return allowed_at;
        }

        // The backoff does not count, so only a wait that the CA has requested remains.
        attempts.map_or(AT_ONCE, |attempts| attempts.retry_after.min(allowed_at))
    }

    /// Returns the order that the next attempt can continue.
    pub fn pending(&self, order: &'a CertificateOrder) -> Option<&'a PendingOrder> {
        if is_injected(Bug::ForgetsPendingOrder) {
            return None;
        }

        let pending = order.pending.as_ref()?;
        if pending.account_url != self.account?.url {
            return None;
        }

        // The age counts up to the latest attempt, and not up to now. A slow CA may have issued the
        // certificate during a backoff that is longer than the limit.
        let checked = order.attempts.as_ref()?.started;
        if distance(pending.created, checked) >= MAX_ORDER_AGE {
            return None;
        }

        // An order whose key is exposed is not continued.
        (pending.key_generation >= self.generations.site).then_some(pending)
    }

    /// Returns the number of attempts that count towards the backoff. A change of the settings may
    /// have removed the cause of the earlier ones.
    pub fn attempt_count(&self, attempts: Option<&Attempts>) -> u32 {
        match attempts {
            Some(attempts) if self.has_same_settings(attempts) => attempts.count,
            _ => 0,
        }
    }

    fn has_same_settings(&self, attempts: &Attempts) -> bool {
        self.acme
            .is_some_and(|settings| settings.version == attempts.ticket.settings_version)
    }

    /// Returns true if the times are from a clock that was far ahead. They could block a host for
    /// years.
    pub(super) fn is_from_wrong_clock(&self, attempts: &Attempts) -> bool {
        attempts.started.since(self.now) > MAX_CLOCK_DRIFT
    }

    /// Returns how long ago `time` was. A time in the future counts by its distance too, so that a
    /// clock that was set back delays nothing for long.
    pub fn distance_to(&self, time: WallTime) -> Duration {
        distance(self.now, time)
    }
}

/// Returns the time between two instants, in either order.
fn distance(a: WallTime, b: WallTime) -> Duration {
    a.since(b).max(b.since(a))
}

//! The backoff of failed attempts, and the time at which a certificate is renewed.
//!
//! All times are on the wall clock, because they must survive restarts and changes of the leader.

use peer_model::backoff::Backoff;
use peer_model::https::{Attempts, Certificate, CertificateChain, Failure, LimitScope};
use peer_model::limits::MAX_CLOCK_DRIFT;
use peer_model::problem::printable;
use peer_model::time::WallTime;
use std::time::Duration;

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(60 * 60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// A time that has always passed.
pub const AT_ONCE: WallTime = WallTime(0);
/// The shortest interval between two requests for a renewal window.
pub const MIN_POLL_INTERVAL: Duration = MINUTE;
/// The longest such interval.
pub const MAX_POLL_INTERVAL: Duration = DAY;
/// The longest `Retry-After` that is obeyed. The limits of Let's Encrypt last up to a week.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(8 * 24 * 60 * 60);
/// The longest wait for a limit that another host has reached. Its scope is derived from the CA's
/// text, and a mistake must not stop all renewals for days.
const MAX_SHARED_WAIT: Duration = Duration::from_secs(6 * 60 * 60);
/// A new certificate that is due for renewal within this time counts as a failure.
const MIN_TIME_TO_RENEWAL: Duration = Duration::from_secs(5);
/// Let's Encrypt issues five certificates for a name at once, and then one in this time.
const CERTIFICATE_REFILL: Duration = Duration::from_secs(34 * 60 * 60);

/// Returns the wait after `count` attempts. It allows four attempts in the first hour, and Let's
/// Encrypt allows five failed validations.
pub fn backoff(count: u32) -> Duration {
    match count {
        0 | 1 => MINUTE,
        2 => MINUTE * 5,
        3 => MINUTE * 15,
        _ => hours_doubled(count - 4),
    }
}

/// Returns an hour that is doubled this often, but at most a day.
fn hours_doubled(doublings: u32) -> Duration {
    Backoff {
        first: HOUR,
        max: DAY,
    }
    .delay(doublings)
}

/// Returns a duration from zero to `max`, which `random` selects.
pub fn random_duration(max: Duration, random: u128) -> Duration {
    let millis = random % (max.as_millis() + 1);
    Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX))
}

/// Returns the state after the latest attempt has failed. `random` adds up to a tenth to the
/// backoff, so that hosts which fail together do not retry together.
pub fn after_failure(
    attempts: &Attempts,
    failure: &Failure,
    random: u128,
    now: WallTime,
) -> Attempts {
    // If the clock has jumped far ahead, the running attempt times out. Cap `now`, or the waits
    // computed from it would outlast the clock's correction, possibly by years.
    let now = now.min(attempts.started + MAX_CLOCK_DRIFT);

    let wait = backoff(attempts.count);
    let retry_after = match failure.retry_after {
        Some(requested) => now + requested.min(MAX_RETRY_AFTER),
        // Other hosts ignore this host's backoff, so a limit that they share needs its own wait.
        None if failure.scope != LimitScope::Host => now + MINUTE,
        None => AT_ONCE,
    };

    Attempts {
        is_open: false,
        backoff_until: now + wait + random_duration(wait / 10, random),
        retry_after,
        scope: failure.scope.clone(),
        error: Some(printable(&failure.reason)),
        ..attempts.clone()
    }
}

/// Returns until when other hosts wait for the limit that the latest attempt has reached.
pub fn shared_wait_end(attempts: &Attempts) -> WallTime {
    attempts.retry_after.min(attempts.started + MAX_SHARED_WAIT)
}

/// Returns the time at which a third of the lifetime is left.
fn regular_renewal(chain: &CertificateChain) -> WallTime {
    chain.not_after - chain.lifetime() / 3
}

/// Returns true if a new certificate would have to be replaced at once. Either the CA or this
/// node's clock is wrong then, and another order would have the same result.
pub fn is_due_on_arrival(chain: &CertificateChain, now: WallTime) -> bool {
    regular_renewal(chain) <= now + MIN_TIME_TO_RENEWAL
}

/// Returns true if a certificate that is replaced now has served for only a short time.
pub fn is_early_renewal(certificate: &Certificate, now: WallTime) -> bool {
    now < certificate.stored + certificate.chain.lifetime() / 3
}

/// Returns when an issued certificate is renewed. `is_exposed` is true if a node that is no longer
/// trusted may have its key.
pub fn renewal_time(certificate: &Certificate, is_exposed: bool) -> WallTime {
    let chain = &certificate.chain;
    let regular = regular_renewal(chain);
    let Some(issuance) = &certificate.issuance else {
        return regular;
    };

    let wanted = if is_exposed {
        AT_ONCE
    } else if let Some(suggested) = issuance.renew_at {
        // Even a late suggestion of the CA must leave time for retries.
        suggested.min(chain.not_after - chain.lifetime() / 6)
    } else {
        regular
    };

    // A CA may suggest to renew every certificate at once, and an operator may remove many nodes in
    // turn. Repeated early renewals therefore wait longer each time, so that the CA's rate limit
    // always has room for one `peer tls renew`.
    let wait = match issuance.early_renewals {
        0 => return wanted,
        1 => HOUR,
        2 => HOUR * 2,
        _ => CERTIFICATE_REFILL,
    };
    wanted.max(regular.min(certificate.stored + wait))
}

/// Returns when an added certificate no longer prevents an order. That is shortly before it
/// expires, so that its successor is ready in time.
pub fn handover_time(chain: &CertificateChain) -> WallTime {
    chain.not_after - (chain.lifetime() / 10).min(DAY)
}

/// Returns true if a certificate expires so soon that operators get a warning. A renewal starts
/// earlier, so this means that it has not worked.
pub fn expires_soon(chain: &CertificateChain, now: WallTime) -> bool {
    chain.not_after - (chain.lifetime() / 8).min(DAY * 30) <= now
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::https::{CertificateId, FailureKind, Issuance, JobTicket};
    use peer_model::record::Term;
    use peer_model::trust::sealed::Sealed;

    const STORED: WallTime = WallTime(1_000_000);

    fn issued(lifetime: Duration, renew_at: Option<WallTime>, early_renewals: u32) -> Certificate {
        let host = peer_model::https::host::HostName::parse("example.com").unwrap();
        Certificate {
            id: CertificateId::Issued(host.clone()),
            chain: CertificateChain {
                pem: String::new(),
                hosts: [host].into(),
                serial: String::new(),
                not_before: STORED,
                not_after: STORED + lifetime,
            },
            key: Sealed(Vec::new()),
            key_generation: 0,
            stored: STORED,
            issuance: Some(Issuance {
                directory: String::new(),
                window: None,
                renew_at,
                next_poll: STORED,
                early_renewals,
            }),
        }
    }

    /// Returns the time from the storing of a certificate to its renewal.
    fn wait(certificate: &Certificate, is_exposed: bool) -> Duration {
        renewal_time(certificate, is_exposed).since(STORED)
    }

    #[test]
    fn backoff_grows_to_a_day() {
        let minutes = [1, 2, 3, 4, 5, 8, 9, u32::MAX].map(|count| backoff(count).as_secs() / 60);
        assert_eq!(minutes, [1, 5, 15, 60, 120, 960, 1_440, 1_440]);
    }

    #[test]
    fn clock_that_jumps_ahead_during_attempt_delays_the_next_by_a_day_at_most() {
        let attempts = Attempts {
            ticket: JobTicket {
                term: Term::ZERO,
                index: 1,
                directory: String::new(),
                settings_version: 0,
                key_generation: 0,
            },
            started: STORED,
            is_open: true,
            count: 1,
            backoff_until: STORED + MINUTE,
            retry_after: AT_ONCE,
            scope: LimitScope::Host,
            error: None,
        };
        let failure = Failure {
            kind: FailureKind::Temporary,
            reason: String::new(),
            retry_after: Some(HOUR),
            scope: LimitScope::Host,
        };

        let failed = after_failure(&attempts, &failure, 0, STORED + DAY * 1_000);

        assert_eq!(failed.backoff_until, STORED + DAY + MINUTE);
        assert_eq!(failed.retry_after, STORED + DAY + HOUR);
    }

    #[test]
    fn renewal_without_window_leaves_a_third_of_any_lifetime() {
        assert_eq!(wait(&issued(DAY * 90, None, 0), false), DAY * 60);
        assert_eq!(wait(&issued(MINUTE, None, 7), false).as_secs(), 40);
    }

    #[test]
    fn window_after_the_expiry_is_moved_before_it() {
        let certificate = issued(DAY * 90, Some(STORED + DAY * 100), 0);
        assert_eq!(wait(&certificate, false), DAY * 75);
    }

    #[test]
    fn repeated_early_renewals_slow_down_to_the_limit_of_the_ca() {
        for (early_renewals, hours) in [(0, 0), (1, 1), (2, 2), (3, 34), (9, 34)] {
            let expected = HOUR * hours;
            let suggested = issued(DAY * 90, Some(AT_ONCE), early_renewals);
            assert_eq!(wait(&suggested, false), expected);

            let exposed = issued(DAY * 90, None, early_renewals);
            assert_eq!(wait(&exposed, true), expected);
        }
    }
}

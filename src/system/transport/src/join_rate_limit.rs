//! Rate limiter for join attempts with a wrong secret.
//!
//! A source with too many failures is blocked for a while, even if it then sends the correct
//! secret. Further guesses therefore reveal nothing.

use peer_io_util::conn_limit::source_network;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::Instant;

const MAX_FAILURES: u32 = 5;
/// Failure limit for a whole IPv6 /64. It is higher, because the network may also contain
/// legitimate nodes.
const MAX_FAILURES_PER_NETWORK: u32 = 20 * MAX_FAILURES;
const FAILURE_WINDOW: Duration = Duration::from_secs(10);
const BLOCK_DURATION: Duration = Duration::from_secs(60);
const MAX_SOURCES: usize = 1_024;

/// Counts failed join attempts per source, for at most [`MAX_SOURCES`] sources.
#[derive(Debug, Default)]
pub struct JoinRateLimiter {
    sources: BTreeMap<SourceKey, FailureCounter>,
}

/// What a failure is counted against.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SourceKey {
    Address(IpAddr),
    /// An IPv6 /64.
    Network(IpAddr),
}

impl SourceKey {
    fn max_failures(self) -> u32 {
        match self {
            Self::Address(_) => MAX_FAILURES,
            Self::Network(_) => MAX_FAILURES_PER_NETWORK,
        }
    }
}

/// Returns the keys under which `address` is counted.
fn source_keys(address: IpAddr) -> Vec<SourceKey> {
    let ip = address.to_canonical();
    let mut keys = vec![SourceKey::Address(ip)];
    if ip.is_ipv6() {
        keys.push(SourceKey::Network(source_network(ip)));
    }
    keys
}

#[derive(Debug, Clone, Copy)]
struct FailureCounter {
    failures: u32,
    /// The start of the block, or else of the window in which failures are counted.
    since: Instant,
    blocked: bool,
}

impl FailureCounter {
    fn expires_at(&self) -> Instant {
        if self.blocked {
            self.since + BLOCK_DURATION
        } else {
            self.since + FAILURE_WINDOW
        }
    }
}

impl JoinRateLimiter {
    /// Returns the remaining block time of `source`, or `None` if it is not blocked.
    pub fn blocked_for(&self, source: IpAddr, now: Instant) -> Option<Duration> {
        source_keys(source)
            .iter()
            .filter_map(|key| self.sources.get(key))
            .filter(|counter| counter.blocked && now < counter.expires_at())
            .map(|counter| counter.expires_at() - now)
            .max()
    }

    /// Records a wrong secret from `source`. Returns true if this failure starts a block.
    pub fn record_failure(&mut self, source: IpAddr, now: Instant) -> bool {
        let mut newly_blocked = false;
        for key in source_keys(source) {
            self.evict_if_full(now);

            let fresh = FailureCounter {
                failures: 0,
                since: now,
                blocked: false,
            };
            let counter = self.sources.entry(key).or_insert(fresh);
            if now >= counter.expires_at() {
                *counter = fresh;
            }

            counter.failures += 1;
            if counter.failures >= key.max_failures() && !counter.blocked {
                counter.blocked = true;
                counter.since = now;
                newly_blocked = true;
            }
        }
        newly_blocked
    }

    /// Frees space for one source. Drops the expired counters first, and then the oldest.
    fn evict_if_full(&mut self, now: Instant) {
        if self.sources.len() < MAX_SOURCES {
            return;
        }

        self.sources.retain(|_, counter| now < counter.expires_at());
        while self.sources.len() >= MAX_SOURCES {
            let oldest = self
                .sources
                .iter()
                .min_by_key(|(_, counter)| counter.since)
                .map(|(source, _)| *source);
            let Some(oldest) = oldest else { return };
            self.sources.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str = "10.0.0.1";

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn five_failures_in_ten_seconds_block_source_for_one_minute() {
        let mut limiter = JoinRateLimiter::default();
        let start = Instant::now();
        for n in 0..4 {
            assert!(!limiter.record_failure(ip(SOURCE), start + Duration::from_secs(n)));
            assert_eq!(limiter.blocked_for(ip(SOURCE), start), None);
        }
        let fifth = start + Duration::from_secs(9);
        assert!(limiter.record_failure(ip(SOURCE), fifth));
        assert_eq!(limiter.blocked_for(ip(SOURCE), fifth), Some(BLOCK_DURATION));
        assert_eq!(limiter.blocked_for(ip("10.0.0.2"), fifth), None);
        assert_eq!(
            limiter.blocked_for(ip(SOURCE), fifth + BLOCK_DURATION),
            None
        );
    }

    #[test]
    fn infrequent_failures_do_not_block() {
        let mut limiter = JoinRateLimiter::default();
        let start = Instant::now();
        for n in 0..20 {
            assert!(!limiter.record_failure(ip(SOURCE), start + Duration::from_secs(3 * n)));
        }
    }

    #[test]
    fn ipv6_network_is_blocked_after_many_failures_and_table_is_bounded() {
        let mut limiter = JoinRateLimiter::default();
        let start = Instant::now();
        assert_eq!(
            (0..5)
                .filter(|_| limiter.record_failure(ip("2001:db8::1"), start))
                .count(),
            1
        );
        assert!(limiter.blocked_for(ip("2001:db8::1"), start).is_some());
        assert_eq!(
            limiter.blocked_for(ip("2001:db8::ffff"), start),
            None,
            "other addresses in the /64 are not blocked yet"
        );
        let blocked = (5..100)
            .filter(|n| limiter.record_failure(ip(&format!("2001:db8::{n}")), start))
            .count();
        assert_eq!(blocked, 1);
        assert!(limiter.blocked_for(ip("2001:db8::ffff"), start).is_some());
        for n in 0..3_000u32 {
            limiter.record_failure(
                IpAddr::from(n.to_be_bytes()),
                start + Duration::from_millis(u64::from(n)),
            );
        }
        assert!(limiter.sources.len() <= MAX_SOURCES);
    }
}

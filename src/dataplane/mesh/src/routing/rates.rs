//! Rate limiter for the clients of routes, with the generic cell rate algorithm.
//!
//! Invariant: its memory is bounded. It forgets the clients that were silent for the longest time.

use lru::LruCache;
use parking_lot::Mutex;
use peer_model::spec::RateLimit;
use std::net::{IpAddr, Ipv6Addr};
use std::num::NonZeroUsize;
use std::time::Duration;
use tokio::time::Instant;

/// The clients of all routes together. Each takes about 100 bytes.
const MAX_CLIENTS: NonZeroUsize = NonZeroUsize::new(100_000).unwrap();

/// For each route and client, the time from which the client has its whole allowance again.
pub struct RateLimiter(Mutex<LruCache<(u64, IpAddr), Instant>>);

impl RateLimiter {
    pub fn new() -> Self {
        Self(Mutex::new(LruCache::sparse(MAX_CLIENTS)))
    }

    /// Counts a request to the route with the key `route`, or returns the time until one is
    /// allowed.
    pub fn take(&self, route: u64, client: IpAddr, limit: RateLimit) -> Result<(), Duration> {
        let now = Instant::now();
        let mut clients = self.0.lock();
        let refilled_at = clients.get_or_insert_mut((route, source_of(client)), || now);

        let next = now.max(*refilled_at) + limit.period / limit.count;
        if next > now + limit.period {
            return Err(next - (now + limit.period));
        }

        *refilled_at = next;
        Ok(())
    }
}

/// Returns the address under which a client counts. A subscriber of IPv6 has a whole /64.
pub fn source_of(client: IpAddr) -> IpAddr {
    match client {
        IpAddr::V4(_) => client,
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    const LIMIT: RateLimit = RateLimit {
        count: 5,
        period: Duration::from_mins(1),
    };

    #[tokio::test(start_paused = true)]
    async fn client_has_a_burst_and_then_the_rate() {
        let rates = RateLimiter::new();
        let take = |route, ip: &str| rates.take(route, ip.parse().unwrap(), LIMIT);

        for host in 1..=5 {
            assert_eq!(take(1, &format!("2001:db8::{host}")), Ok(()));
        }
        assert_eq!(take(1, "2001:db8::6"), Err(Duration::from_secs(12)));
        assert_eq!(take(2, "2001:db8::6"), Ok(()));
        assert_eq!(take(1, "2001:db8:0:1::6"), Ok(()));

        tokio::time::advance(Duration::from_secs(12)).await;
        assert_eq!(take(1, "2001:db8::1"), Ok(()));
        assert_eq!(take(1, "2001:db8::1"), Err(Duration::from_secs(12)));
    }

    #[tokio::test(start_paused = true)]
    async fn many_addresses_take_bounded_memory_and_free_no_active_client() {
        let rates = RateLimiter::new();
        let active = IpAddr::from([192, 0, 2, 1]);
        while rates.take(1, active, LIMIT).is_ok() {}

        for number in 0..2 * MAX_CLIENTS.get() as u32 {
            rates
                .take(1, Ipv4Addr::from_bits(number).into(), LIMIT)
                .unwrap();
            if number % 1_000 == 0 {
                assert!(rates.take(1, active, LIMIT).is_err());
            }
        }
        assert_eq!(rates.0.lock().len(), MAX_CLIENTS.get());
    }
}

//! Rate limiter for join attempts with a wrong secret.
//!
//! A source with too many failures is blocked for a while, even if it then sends the correct
//! secret. Further guesses therefore reveal nothing.

use peer_runtime::conn_limit::network;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::Instant;

const MAX_WRONG: u32 = 5;
/// Failure limit for a whole IPv6 /64. It is higher, because the network may also contain
/// legitimate nodes.
const MAX_WRONG_OF_NETWORK: u32 = 20 * MAX_WRONG;
const WITHIN: Duration = Duration::from_secs(10);
const BLOCKED_FOR: Duration = Duration::from_secs(60);
const MAX_SOURCES: usize = 1_024;

/// Counts failed join attempts per source, for at most [`MAX_SOURCES`] sources.
#[derive(Debug, Default)]
pub struct Guesses {
    sources: BTreeMap<Source, Tally>,
}

/// A single address (`false`) or the /64 network that contains it (`true`).
type Source = (bool, IpAddr);

/// Returns the keys under which `address` is counted, each with its failure limit.
fn sources(of: IpAddr) -> impl Iterator<Item = (Source, u32)> {
    let ip = of.to_canonical();
    let around = ip.is_ipv6().then(|| ((true, network(ip)), MAX_WRONG_OF_NETWORK));
    std::iter::once(((false, ip), MAX_WRONG)).chain(around)
}

#[derive(Debug, Clone, Copy)]
struct Tally {
    wrong: u32,
    since: Instant,
    blocked: bool,
}

impl Tally {
    fn ends(&self) -> Instant {
        self.since + if self.blocked { BLOCKED_FOR } else { WITHIN }
    }
}

impl Guesses {
    /// Returns the remaining block time of `source`, or `None` if it is not blocked.
    pub fn blocked(&self, source: IpAddr, now: Instant) -> Option<Duration> {
        let tallies = sources(source).filter_map(|(source, _)| self.sources.get(&source));
        tallies.filter(|tally| tally.blocked && now < tally.ends()).map(|tally| tally.ends() - now).max()
    }

    /// Records a wrong secret from `source`. Returns true if this failure starts a block.
    pub fn wrong(&mut self, source: IpAddr, now: Instant) -> bool {
        let mut one_too_many = false;
        for (source, most) in sources(source) {
            self.make_room(now);
            let fresh = Tally { wrong: 0, since: now, blocked: false };
            let tally = self.sources.entry(source).or_insert(fresh);
            if now >= tally.ends() {
                *tally = fresh;
            }
            tally.wrong += 1;
            if tally.wrong >= most && !tally.blocked {
                *tally = Tally { blocked: true, since: now, ..*tally };
                one_too_many = true;
            }
        }
        one_too_many
    }

    fn make_room(&mut self, now: Instant) {
        if self.sources.len() < MAX_SOURCES {
            return;
        }
        self.sources.retain(|_, tally| now < tally.ends());
        while self.sources.len() >= MAX_SOURCES {
            let oldest = self.sources.iter().min_by_key(|(_, tally)| tally.since).map(|(source, _)| *source);
            let Some(oldest) = oldest else { return };
            self.sources.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALICE: &str = "10.0.0.1";

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn five_wrong_guesses_in_ten_seconds_shut_the_door_for_a_minute() {
        let mut guesses = Guesses::default();
        let start = Instant::now();
        for n in 0..4 {
            assert!(!guesses.wrong(ip(ALICE), start + Duration::from_secs(n)));
            assert_eq!(guesses.blocked(ip(ALICE), start), None);
        }
        let fifth = start + Duration::from_secs(9);
        assert!(guesses.wrong(ip(ALICE), fifth));
        assert_eq!(guesses.blocked(ip(ALICE), fifth), Some(BLOCKED_FOR));
        assert_eq!(guesses.blocked(ip("10.0.0.2"), fifth), None);
        assert_eq!(guesses.blocked(ip(ALICE), fifth + BLOCKED_FOR), None);
    }

    #[test]
    fn slow_mistakes_are_forgiven() {
        let mut guesses = Guesses::default();
        let start = Instant::now();
        for n in 0..20 {
            assert!(!guesses.wrong(ip(ALICE), start + Duration::from_secs(3 * n)));
        }
    }

    #[test]
    fn many_of_an_ipv6_network_shut_it_out_and_the_table_is_bounded() {
        let mut guesses = Guesses::default();
        let start = Instant::now();
        assert_eq!((0..5).filter(|_| guesses.wrong(ip("2001:db8::1"), start)).count(), 1);
        assert!(guesses.blocked(ip("2001:db8::1"), start).is_some());
        assert_eq!(
            guesses.blocked(ip("2001:db8::ffff"), start),
            None,
            "other addresses in the /64 are not blocked yet"
        );
        let blocked = (5..100).filter(|n| guesses.wrong(ip(&format!("2001:db8::{n}")), start)).count();
        assert_eq!(blocked, 1);
        assert!(guesses.blocked(ip("2001:db8::ffff"), start).is_some());
        for n in 0..3_000u32 {
            guesses.wrong(IpAddr::from(n.to_be_bytes()), start + Duration::from_millis(u64::from(n)));
        }
        assert!(guesses.sources.len() <= MAX_SOURCES);
    }
}

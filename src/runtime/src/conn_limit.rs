//! Limiter for concurrent unauthenticated connections, and a throttle for log messages about them.
//!
//! When the limit is reached and one source holds many slots, a new connection evicts that source's
//! oldest connection. A legitimate client authenticates within milliseconds. A flood of silent
//! connections therefore evicts only its own.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// A source with at least this many slots can have connections evicted. When a whole cluster starts
/// at once, each address needs only one or two.
const CROWD: usize = 8;

/// Limits the number of concurrent unauthenticated connections.
#[derive(Debug)]
pub struct Places {
    most: usize,
    taken: Mutex<Taken>,
}

#[derive(Debug, Default)]
struct Taken {
    count: usize,
    next: u64,
    /// The eviction token of each slot, by source network and in order of arrival.
    by_source: BTreeMap<IpAddr, BTreeMap<u64, CancellationToken>>,
}

/// One connection's slot in a [`ConnectionLimiter`]. Released on drop.
#[derive(Debug)]
pub struct Place {
    places: Arc<Places>,
    source: IpAddr,
    number: u64,
    lost: CancellationToken,
}

impl Places {
    /// Creates a limiter with `capacity` slots, but at least one.
    pub fn new(most: usize) -> Arc<Self> {
        Arc::new(Self { most: most.max(1), taken: Mutex::default() })
    }

    /// Acquires a slot, and evicts another connection if necessary. Returns `None` if all slots are
    /// in use and no source has reached [`EVICTION_THRESHOLD`].
    pub fn take(self: &Arc<Self>, source: IpAddr) -> Option<Place> {
        let source = network(source);
        let mut taken = self.taken();
        if taken.count >= self.most && !taken.turn_one_out() {
            return None;
        }
        let (number, lost) = (taken.next, CancellationToken::new());
        taken.next += 1;
        taken.count += 1;
        taken.by_source.entry(source).or_default().insert(number, lost.clone());
        Some(Place { places: self.clone(), source, number, lost })
    }

    /// Returns the number of unused slots.
    pub fn free(&self) -> usize {
        self.most.saturating_sub(self.taken().count)
    }

    fn taken(&self) -> MutexGuard<'_, Taken> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Taken {
    /// Evicts the oldest connection of the source with the most slots. Returns false if that source
    /// is below [`EVICTION_THRESHOLD`].
    fn turn_one_out(&mut self) -> bool {
        let greediest = self.by_source.iter().max_by_key(|(_, callers)| callers.len());
        let oldest = greediest.filter(|(_, callers)| callers.len() >= CROWD).and_then(|(source, callers)| {
            let (number, _) = callers.first_key_value()?;
            Some((*source, *number))
        });
        if let Some((source, number)) = oldest {
            self.remove(source, number);
        }
        oldest.is_some()
    }

    fn remove(&mut self, source: IpAddr, number: u64) {
        let Some(callers) = self.by_source.get_mut(&source) else { return };
        if let Some(lost) = callers.remove(&number) {
            lost.cancel();
            self.count -= 1;
        }
        if callers.is_empty() {
            self.by_source.remove(&source);
        }
    }
}

impl Place {
    /// Completes when this slot is evicted. The caller must then close its connection.
    pub async fn lost(&self) {
        self.lost.cancelled().await;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.places.taken().remove(self.source, self.number);
    }
}

/// Returns the key under which `source` is limited: an IPv4 address, or the /64 prefix of an IPv6
/// address. One customer usually controls a whole /64.
pub fn network(source: IpAddr) -> IpAddr {
    match source.to_canonical() {
        IpAddr::V4(v4) => IpAddr::V4(v4),
        IpAddr::V6(v6) => IpAddr::V6(Ipv6Addr::from_bits(v6.to_bits() & !u128::from(u64::MAX))),
    }
}

/// Rate limiter for log messages about unauthenticated clients, so that they cannot flood the log.
#[derive(Debug, Default)]
pub struct Complaints {
    begun: Option<Instant>,
    made: u32,
}

impl Complaints {
    const AT_MOST: u32 = 20;
    const WITHIN: Duration = Duration::from_secs(10);

    /// Counts one message and returns true if it may be logged. Allows 20 messages per 10 seconds.
    pub fn may_complain(&mut self, now: Instant) -> bool {
        if self.begun.is_none_or(|begun| now >= begun + Self::WITHIN) {
            *self = Self { begun: Some(now), made: 0 };
        }
        self.made += 1;
        self.made <= Self::AT_MOST
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn a_crowd_turns_out_its_own_and_the_oldest_first() {
        let places = Places::new(CROWD + 1);
        let honest = places.take(ip("10.0.0.1")).unwrap();
        let crowd: Vec<Place> = (0..CROWD + 2).map(|_| places.take(ip("10.0.0.66")).unwrap()).collect();
        let lost = crowd.iter().filter(|place| place.lost.is_cancelled()).count();
        assert!(lost == 2 && crowd[0].lost.is_cancelled() && crowd[1].lost.is_cancelled());
        assert_eq!(places.free(), 0);
        let second = places.take(ip("10.0.0.2")).unwrap();
        assert!(crowd[2].lost.is_cancelled() && !honest.lost.is_cancelled() && !second.lost.is_cancelled());
    }

    #[test]
    fn where_nobody_is_a_crowd_who_came_first_stays() {
        let places = Places::new(CROWD);
        let all: Vec<Place> = (0..CROWD).map(|n| places.take(ip(&format!("10.0.0.{n}"))).unwrap()).collect();
        assert!(places.take(ip("10.0.1.1")).is_none());
        assert!(all.iter().all(|place| !place.lost.is_cancelled()));
    }

    #[test]
    fn a_place_comes_back_once_whoever_it_was_taken_from() {
        let places = Places::new(CROWD);
        let network: Vec<Place> = (0..CROWD).map(|n| places.take(ip(&format!("2001:db8::{n}"))).unwrap()).collect();
        let other = places.take(ip("10.0.0.1")).unwrap();
        assert!(network[0].lost.is_cancelled(), "all addresses are in one /64");
        drop(network);
        assert_eq!(places.free(), CROWD - 1);
        drop(other);
        assert_eq!(places.free(), CROWD);
        assert!(places.taken().by_source.is_empty());
    }

    #[test]
    fn complaints_are_rationed() {
        let mut complaints = Complaints::default();
        let start = Instant::now();
        let made = |complaints: &mut Complaints, at| (0..100).filter(|_| complaints.may_complain(at)).count();
        assert_eq!(made(&mut complaints, start), 20);
        assert_eq!(made(&mut complaints, start + Duration::from_secs(9)), 0);
        assert_eq!(made(&mut complaints, start + Duration::from_secs(10)), 20);
    }
}

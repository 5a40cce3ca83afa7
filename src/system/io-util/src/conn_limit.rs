//! Limiter for concurrent unauthenticated connections.
//!
//! When the limit is reached and one source holds many slots, a new connection evicts that source's
//! oldest connection. A legitimate client authenticates within milliseconds. A flood of silent
//! connections therefore evicts only its own.

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// A source with at least this many slots can have connections evicted. When a whole cluster starts
/// at once, each address needs only one or two.
const EVICTION_THRESHOLD: usize = 8;

/// Limits the number of concurrent unauthenticated connections.
#[derive(Debug)]
pub struct ConnectionLimiter {
    capacity: usize,
    slots: Mutex<SlotTable>,
}

#[derive(Debug, Default)]
struct SlotTable {
    count: usize,
    next_id: u64,
    /// The eviction token of each slot, by source network and in order of arrival.
    by_source: BTreeMap<IpAddr, BTreeMap<u64, CancellationToken>>,
}

/// One connection's slot in a [`ConnectionLimiter`]. Released on drop.
#[derive(Debug)]
pub struct ConnectionSlot {
    limiter: Arc<ConnectionLimiter>,
    source: IpAddr,
    id: u64,
    evicted: CancellationToken,
}

impl ConnectionLimiter {
    /// Creates a limiter with `capacity` slots, but at least one.
    pub fn new(capacity: usize) -> Arc<Self> {
        Arc::new(Self {
            capacity: capacity.max(1),
            slots: Mutex::default(),
        })
    }

    /// Acquires a slot, and evicts another connection if necessary. Returns `None` if all slots are
    /// in use and no source holds enough of them to count as a flood.
    pub fn try_acquire(self: &Arc<Self>, source: IpAddr) -> Option<ConnectionSlot> {
        let source = source_network(source);
        let mut slots = self.slots();

        if slots.count >= self.capacity {
            let has_evicted = slots.evict_one();
            if !has_evicted {
                return None;
            }
        }

        let id = slots.next_id;
        let evicted = CancellationToken::new();
        slots.next_id += 1;
        slots.count += 1;
        slots
            .by_source
            .entry(source)
            .or_default()
            .insert(id, evicted.clone());

        Some(ConnectionSlot {
            limiter: self.clone(),
            source,
            id,
            evicted,
        })
    }

    /// Returns the number of unused slots.
    pub fn available(&self) -> usize {
        self.capacity.saturating_sub(self.slots().count)
    }

    fn slots(&self) -> MutexGuard<'_, SlotTable> {
        self.slots.lock()
    }
}

impl SlotTable {
    /// Evicts the oldest connection of the source with the most slots. Returns false if that source
    /// is below [`EVICTION_THRESHOLD`].
    fn evict_one(&mut self) -> bool {
        let largest_source = self
            .by_source
            .iter()
            .max_by_key(|(_, connections)| connections.len());
        let Some((&source, connections)) = largest_source else {
            return false;
        };
        if connections.len() < EVICTION_THRESHOLD {
            return false;
        }

        let Some((&oldest_id, _)) = connections.first_key_value() else {
            return false;
        };
        self.remove(source, oldest_id);
        true
    }

    /// Frees a slot and cancels its eviction token. Does nothing if it was already evicted.
    fn remove(&mut self, source: IpAddr, id: u64) {
        let Some(connections) = self.by_source.get_mut(&source) else {
            return;
        };

        if let Some(evicted) = connections.remove(&id) {
            evicted.cancel();
            self.count -= 1;
        }

        if connections.is_empty() {
            self.by_source.remove(&source);
        }
    }
}

impl ConnectionSlot {
    /// Completes when this slot is evicted. The caller must then close its connection.
    pub async fn evicted(&self) {
        self.evicted.cancelled().await;
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.limiter.slots().remove(self.source, self.id);
    }
}

/// Returns the key under which `source` is limited: an IPv4 address, or the /64 prefix of an IPv6
/// address. One customer usually controls a whole /64.
pub fn source_network(source: IpAddr) -> IpAddr {
    match source.to_canonical() {
        IpAddr::V4(v4) => IpAddr::V4(v4),
        IpAddr::V6(v6) => IpAddr::V6(Ipv6Addr::from_bits(v6.to_bits() & !u128::from(u64::MAX))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[test]
    fn flooding_source_loses_its_oldest_slots_first() {
        let limiter = ConnectionLimiter::new(EVICTION_THRESHOLD + 1);
        let legitimate = limiter.try_acquire(ip("10.0.0.1")).unwrap();
        let flood: Vec<ConnectionSlot> = (0..EVICTION_THRESHOLD + 2)
            .map(|_| limiter.try_acquire(ip("10.0.0.66")).unwrap())
            .collect();
        let evicted = flood
            .iter()
            .filter(|slot| slot.evicted.is_cancelled())
            .count();
        assert!(evicted == 2 && flood[0].evicted.is_cancelled() && flood[1].evicted.is_cancelled());
        assert_eq!(limiter.available(), 0);
        let second = limiter.try_acquire(ip("10.0.0.2")).unwrap();
        assert!(
            flood[2].evicted.is_cancelled()
                && !legitimate.evicted.is_cancelled()
                && !second.evicted.is_cancelled()
        );
    }

    #[test]
    fn full_limiter_rejects_new_connection_when_no_source_floods() {
        let limiter = ConnectionLimiter::new(EVICTION_THRESHOLD);
        let all: Vec<ConnectionSlot> = (0..EVICTION_THRESHOLD)
            .map(|n| limiter.try_acquire(ip(&format!("10.0.0.{n}"))).unwrap())
            .collect();
        assert!(limiter.try_acquire(ip("10.0.1.1")).is_none());
        assert!(all.iter().all(|slot| !slot.evicted.is_cancelled()));
    }

    #[test]
    fn evicted_slot_is_released_only_once() {
        let limiter = ConnectionLimiter::new(EVICTION_THRESHOLD);
        let same_network: Vec<ConnectionSlot> = (0..EVICTION_THRESHOLD)
            .map(|n| limiter.try_acquire(ip(&format!("2001:db8::{n}"))).unwrap())
            .collect();
        let other = limiter.try_acquire(ip("10.0.0.1")).unwrap();
        assert!(
            same_network[0].evicted.is_cancelled(),
            "all addresses are in one /64"
        );
        drop(same_network);
        assert_eq!(limiter.available(), EVICTION_THRESHOLD - 1);
        drop(other);
        assert_eq!(limiter.available(), EVICTION_THRESHOLD);
        assert!(limiter.slots().by_source.is_empty());
    }
}

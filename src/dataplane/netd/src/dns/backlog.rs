//! Fair queue of the UDP queries that the server has received but not answered.
//!
//! All containers share one socket, whose buffer drops the queries of any client when it is full.
//! Receiving is much faster than answering, so the server moves the queries here first. A flood
//! then fills only its sender's queue, and no query is dropped while the server keeps up.

use std::collections::{BTreeMap, VecDeque};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::ops::Bound::{Excluded, Unbounded};

/// The number of queries that the clients with a queue share equally.
const CAPACITY: usize = 4_096;

/// A received datagram.
pub(super) struct Datagram {
    pub client: SocketAddrV4,
    pub bytes: Vec<u8>,
}

/// One queue for each client address, served in turn.
#[derive(Default)]
pub(super) struct Backlog {
    /// No queue is empty.
    queues: BTreeMap<Ipv4Addr, VecDeque<Datagram>>,
    last_served: Option<Ipv4Addr>,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// Adds a query, or drops it if its client has used its share of the capacity.
    pub(super) fn push(&mut self, client: SocketAddrV4, bytes: &[u8]) {
        let share = CAPACITY / self.queues.len().max(1);
        let queued = self.queues.get(client.ip()).map_or(0, VecDeque::len);
        if queued >= share {
            return;
        }

        let queue = self.queues.entry(*client.ip()).or_default();
        queue.push_back(Datagram {
            client,
            bytes: bytes.to_vec(),
        });
    }

    /// Removes the oldest query of the next client.
    pub(super) fn pop(&mut self) -> Option<Datagram> {
        let start = self.last_served.map_or(Unbounded, Excluded);
        let next = self.queues.range((start, Unbounded)).next();
        let address = *next.or(self.queues.first_key_value())?.0;
        self.last_served = Some(address);

        let queue = self.queues.get_mut(&address)?;
        let query = queue.pop_front();
        if queue.is_empty() {
            self.queues.remove(&address);
        }
        query
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_loses_only_its_own_queries_and_delays_no_other_client() {
        let flooder = SocketAddrV4::new(Ipv4Addr::new(10, 0, 0, 1), 1);
        let other = SocketAddrV4::new(Ipv4Addr::new(10, 0, 0, 2), 1);
        let mut backlog = Backlog::default();
        for _ in 0..2 * CAPACITY {
            backlog.push(flooder, b"flood");
        }
        backlog.push(other, b"first");
        backlog.push(other, b"second");

        let served: Vec<Datagram> = std::iter::from_fn(|| backlog.pop()).collect();
        assert_eq!(served.len(), CAPACITY + 2);
        assert_eq!(served[1].bytes, b"first");
        assert_eq!(served[3].bytes, b"second");
        assert!(backlog.is_empty());
    }
}

//! The list of the edge's connections: the limit for each source, and the eviction when a port is
//! nearly full.
//!
//! The eviction is the clock algorithm of page caches. A cursor visits the connections in the order
//! of their arrival, and skips those that were used since its last visit. A request therefore never
//! touches the shared list.

use crate::http::ConnectionUsage;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio_util::sync::CancellationToken;

/// Maximum number of connections from one IPv4 address or IPv6 /64.
const MAX_SOURCE_CONNECTIONS: usize = 1024;
/// Maximum number of connections that one eviction examines.
const MAX_EXAMINED: usize = 256;

/// All connections of the edge.
#[derive(Default)]
pub struct Admissions(Mutex<State>);

#[derive(Default)]
struct State {
    /// The connections that are not evicted, by an id that grows with each arrival.
    connections: BTreeMap<u64, Connection>,
    next_id: u64,
    /// The id at which the next eviction starts.
    cursor: u64,
    /// The connections from this id on have arrived during the cursor's current round.
    round_end: u64,
    /// The number of connections of each source. No entry is 0.
    sources: BTreeMap<IpAddr, usize>,
}

struct Connection {
    usage: Arc<ConnectionUsage>,
    evicted: CancellationToken,
}

/// Keeps one connection in the list until it is dropped.
pub struct Admission {
    admissions: Arc<Admissions>,
    id: u64,
    source: Option<IpAddr>,
    /// Cancelled when the connection must be dropped.
    pub evicted: CancellationToken,
}

impl Admissions {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a new connection.
    pub fn admit(self: &Arc<Self>, usage: Arc<ConnectionUsage>) -> Admission {
        let evicted = CancellationToken::new();
        let connection = Connection {
            usage,
            evicted: evicted.clone(),
        };

        let mut state = self.lock();
        let id = state.next_id;
        state.next_id += 1;
        state.connections.insert(id, connection);

        Admission {
            admissions: self.clone(),
            id,
            source: None,
            evicted,
        }
    }

    /// Evicts the next unproductive connection, if it finds one.
    pub fn evict_one(&self) {
        let mut state = self.lock();

        for _ in 0..MAX_EXAMINED.min(state.connections.len()) {
            let Some(id) = state.advance_cursor() else {
                return;
            };
            let connection = &state.connections[&id];

            if connection.usage.evict_if_unproductive() {
                connection.evicted.cancel();
                state.connections.remove(&id);
                return;
            }
        }
    }
}

impl State {
    /// Returns the id of the next connection to examine.
    fn advance_cursor(&mut self) -> Option<u64> {
        // A round has a fixed end. Otherwise the cursor would follow the newest connections, and
        // never return to the old ones.
        if self.next_in_round().is_none() {
            self.cursor = 0;
            self.round_end = self.next_id;
        }

        let id = self.next_in_round()?;
        self.cursor = id + 1;
        Some(id)
    }

    fn next_in_round(&self) -> Option<u64> {
        let (id, _) = self.connections.range(self.cursor..self.round_end).next()?;
        Some(*id)
    }
}

impl Admission {
    /// Counts the connection against the limit of `client`. Returns false if that is reached. Only
    /// the first successful call counts.
    pub fn count_source(&mut self, client: IpAddr) -> bool {
        if self.source.is_some() {
            return true;
        }

        let source = source_of(client);
        let mut state = self.admissions.lock();
        let count = state.sources.entry(source).or_default();
        if *count >= MAX_SOURCE_CONNECTIONS {
            return false;
        }

        *count += 1;
        self.source = Some(source);
        true
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        let mut state = self.admissions.lock();
        state.connections.remove(&self.id);

        let Some(source) = self.source else {
            return;
        };
        let count = state.sources.remove(&source).unwrap_or_default();
        if count > 1 {
            state.sources.insert(source, count - 1);
        }
    }
}

/// Returns the address that stands for all addresses of one client. An IPv6 client has a /64.
fn source_of(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & (u128::MAX << 64)).into(),
        ip => ip,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::PortBudget;

    fn usage() -> Arc<ConnectionUsage> {
        ConnectionUsage::new(PortBudget::new(Arc::default()))
    }

    #[test]
    fn source_at_its_limit_is_refused_until_a_connection_ends() {
        let admissions = Arc::new(Admissions::default());
        let connect = |client: &str| {
            let mut admission = admissions.admit(usage());
            let is_counted = admission.count_source(client.parse().unwrap());
            is_counted.then_some(admission)
        };

        let mut held = Vec::new();
        for host in 0..MAX_SOURCE_CONNECTIONS {
            held.push(connect(&format!("2001:db8::{host:x}")).unwrap());
            held.push(connect("192.0.2.1").unwrap());
        }
        assert!(connect("2001:db8::1:0:0:0").is_none());
        assert!(connect("::ffff:192.0.2.1").is_none());
        assert!(connect("2001:db8:0:1::1").is_some());
        assert!(connect("::ffff:192.0.2.2").is_some());

        held.pop();
        assert!(connect("192.0.2.1").is_some());

        held.clear();
        let state = admissions.lock();
        assert!(state.sources.is_empty() && state.connections.is_empty());
    }

    #[test]
    fn eviction_takes_oldest_connection_that_was_not_used_since_the_last_round() {
        let admissions = Arc::new(Admissions::default());
        let used = usage();
        used.record_relayed_bytes();
        let mut all = vec![admissions.admit(used)];
        all.push(admissions.admit(usage()));
        all.push(admissions.admit(usage()));

        let evict = |all: &[Admission]| -> Vec<bool> {
            admissions.evict_one();
            all.iter().map(|one| one.evicted.is_cancelled()).collect()
        };
        assert_eq!(evict(&all), [false, true, false]);

        all.push(admissions.admit(usage()));
        assert_eq!(evict(&all), [false, true, true, false]);
        assert_eq!(evict(&all), [true, true, true, false]);
    }
}

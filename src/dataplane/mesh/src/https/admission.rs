//! The list of the connections to the edge. It limits the connections of each source, and
//! [evicts](crate::http::usage) some when a port is nearly full.
//!
//! An eviction ranks all connections, and resets the first few. A request therefore never touches
//! the shared list, and the cost of a ranking is spread over many new connections.
//!
//! A *source* is a client's IPv4 address or IPv6 /64. A connection is *unproductive* if it has been
//! handshaking, idle or slow for a while.
//!
//! Unproductive connections go first. Any other connection can be evicted too, because an attacker
//! can open whatever a normal client can, such as a WebSocket. See [`Rank`].
//!
//! Each source keeps an equal share of a full port. An attacker with as many addresses as the port
//! has connections can still evict every connection that is newer than its own.

use crate::connection_limits::Shortage;
use crate::http::{ConnectionUsage, UsageSummary};
use parking_lot::{Mutex, MutexGuard};
use peer_io_util::conn_limit::source_network;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::net::IpAddr;
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum number of connections from one IPv4 address or IPv6 /64.
const MAX_SOURCE_CONNECTIONS: usize = 1024;
/// One eviction resets one connection in this many.
const BATCH_DIVISOR: usize = 128;
/// One connection in this many is too new to make room for another.
const NEWEST_DIVISOR: usize = 8;
/// The memory of new requests is divided by this in the ranking, because it is probably free again
/// in a moment. Otherwise a browser that loads a page would rank above an attacker's idle stream.
const NEW_REQUESTS_DIVISOR: usize = 8;

/// Returns how much the eviction of a connection would relieve `shortage`.
fn relief(shortage: Shortage, summary: &UsageSummary) -> usize {
    match shortage {
        Shortage::Connections => 1,
        Shortage::Memory if summary.has_only_new_requests => {
            summary.charged_bytes.div_ceil(NEW_REQUESTS_DIVISOR)
        }
        Shortage::Memory => summary.charged_bytes,
    }
}

/// A connection's place in the order of eviction. The greatest goes first. The derived order puts
/// every `Unproductive` above every `Productive`, and then compares the fields in order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// The sources that hold the most lose their newest connections. A connection that is old, and
    /// the only one of its source, goes last.
    Productive {
        /// What this connection and the older productive ones of its source hold together.
        source_total: usize,
        id: u64,
    },
    /// The oldest goes first.
    Unproductive { id: Reverse<u64> },
}

/// All connections of the edge.
#[derive(Default)]
pub struct Admissions(Mutex<State>);

#[derive(Default)]
struct State {
    /// The connections that are not evicted, by an id that grows with each arrival.
    connections: BTreeMap<u64, Connection>,
    next_id: u64,
    /// The number of evicted connections that have not closed yet.
    closing: usize,
    /// The number of connections of each source. No entry is 0.
    sources: BTreeMap<IpAddr, usize>,
}

struct Connection {
    usage: Arc<ConnectionUsage>,
    /// `None` for a trusted proxy, and until the client's address is known.
    source: Option<IpAddr>,
}

/// Keeps one connection in the list until it is dropped.
pub struct Admission {
    admissions: Arc<Admissions>,
    id: u64,
    source: Option<IpAddr>,
}

impl Admissions {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Adds a new connection.
    pub fn admit(self: &Arc<Self>, usage: Arc<ConnectionUsage>) -> Admission {
        let connection = Connection {
            usage,
            source: None,
        };

        let mut state = self.lock();
        let id = state.next_id;
        state.next_id += 1;
        state.connections.insert(id, connection);

        Admission {
            admissions: self.clone(),
            id,
            source: None,
        }
    }

    /// Evicts a few connections, unless as many are still closing.
    pub fn evict(&self, shortage: Shortage) {
        let mut state = self.lock();
        let batch = state.connections.len().div_ceil(BATCH_DIVISOR);
        if state.closing >= batch {
            return;
        }

        let mut ranking = state.rank(shortage);
        for _ in 0..batch {
            let Some((_, id)) = ranking.pop() else {
                return;
            };

            if let Some(connection) = state.connections.remove(&id) {
                connection.usage.evict();
                state.closing += 1;
            }
        }
    }
}

impl State {
    /// Returns the rank and the id of each connection whose eviction would relieve `shortage`.
    fn rank(&self, shortage: Shortage) -> BinaryHeap<(Rank, u64)> {
        let count = self.connections.len();

        // This many of the newest connections are not ranked.
        let spared = match shortage {
            // Otherwise each new client would evict the previous one.
            Shortage::Connections => count.div_ceil(NEWEST_DIVISOR),
            // An ordinary new client has no charge.
            Shortage::Memory => 0,
        };

        let now = Instant::now();
        let mut totals: BTreeMap<IpAddr, usize> = BTreeMap::new();
        let mut ranks = Vec::with_capacity(count);

        for (&id, connection) in self.connections.iter().take(count - spared) {
            let summary = connection.usage.summary(now);
            let amount = relief(shortage, &summary);
            if amount == 0 {
                continue;
            }
            if summary.is_unproductive {
                ranks.push((Rank::Unproductive { id: Reverse(id) }, id));
                continue;
            }

            // A connection without a source, such as a trusted proxy's, counts on its own.
            let mut source_total = amount;
            if let Some(source) = connection.source {
                let total = totals.entry(source).or_default();
                *total += amount;
                source_total = *total;
            }
            ranks.push((Rank::Productive { source_total, id }, id));
        }

        BinaryHeap::from(ranks)
    }
}

impl Admission {
    /// Counts the connection against the limit of `client`. Returns false if that is reached. Only
    /// the first successful call counts.
    pub fn count_source(&mut self, client: IpAddr) -> bool {
        if self.source.is_some() {
            return true;
        }

        let source = source_network(client);
        let mut state = self.admissions.lock();
        let count = state.sources.entry(source).or_default();
        if *count >= MAX_SOURCE_CONNECTIONS {
            return false;
        }

        *count += 1;
        self.source = Some(source);
        if let Some(connection) = state.connections.get_mut(&self.id) {
            connection.source = Some(source);
        }
        true
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        let mut state = self.admissions.lock();
        let was_evicted = state.connections.remove(&self.id).is_none();
        if was_evicted {
            state.closing -= 1;
        }

        let Some(source) = self.source else {
            return;
        };
        let count = state.sources.remove(&source).unwrap_or_default();
        if count > 1 {
            state.sources.insert(source, count - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::PortBudget;
    use std::net::Ipv4Addr;
    use std::time::Duration;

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

    struct Client {
        usage: Arc<ConnectionUsage>,
        _admission: Admission,
    }

    /// Returns a connection that has sent nothing.
    fn silent(admissions: &Arc<Admissions>, source: u32) -> Client {
        let usage = usage();
        let mut admission = admissions.admit(usage.clone());
        assert!(admission.count_source(Ipv4Addr::from_bits(source).into()));

        Client {
            usage,
            _admission: admission,
        }
    }

    /// Returns a connection that has an open stream without traffic.
    fn quiet_stream(admissions: &Arc<Admissions>, source: u32) -> Client {
        let client = silent(admissions, source);
        client.usage.set_relaying(true);
        client
    }

    /// Runs one eviction, and closes its victims. Returns their positions in `clients`.
    fn evict(admissions: &Admissions, shortage: Shortage, clients: &mut Vec<Client>) -> Vec<usize> {
        admissions.evict(shortage);

        let is_evicted = |index: &usize| clients[*index].usage.is_evicted();
        let evicted: Vec<usize> = (0..clients.len()).filter(is_evicted).collect();
        for index in evicted.iter().rev() {
            clients.remove(*index);
        }
        evicted
    }

    #[tokio::test(start_paused = true)]
    async fn eviction_takes_unproductive_then_busiest_source_then_newest() {
        let admissions = Arc::new(Admissions::default());
        let mut clients = vec![
            quiet_stream(&admissions, 1),
            quiet_stream(&admissions, 2),
            quiet_stream(&admissions, 2),
            quiet_stream(&admissions, 3),
            silent(&admissions, 4),
            silent(&admissions, 5),
        ];
        tokio::time::advance(Duration::from_secs(6)).await;
        let newest = silent(&admissions, 6);

        for position in [4, 4, 2, 2, 1, 0] {
            let evicted = evict(&admissions, Shortage::Connections, &mut clients);
            assert_eq!(evicted, [position]);
        }

        admissions.evict(Shortage::Connections);
        assert!(!newest.usage.is_evicted());
    }

    #[tokio::test(start_paused = true)]
    async fn flood_of_quiet_streams_evicts_neither_old_stream_nor_new_client() {
        let admissions = Arc::new(Admissions::default());
        let old_stream = quiet_stream(&admissions, 0);
        let mut flood = Vec::new();
        for source in 1..=200 {
            flood.push(quiet_stream(&admissions, source));
        }

        for source in 201..=400 {
            let new_client = silent(&admissions, 1_000);
            flood.push(quiet_stream(&admissions, source));
            flood.push(quiet_stream(&admissions, source));

            assert_eq!(
                evict(&admissions, Shortage::Connections, &mut flood).len(),
                2
            );
            assert!(!new_client.usage.is_evicted());
        }
        assert!(!old_stream.usage.is_evicted());
    }

    #[tokio::test(start_paused = true)]
    async fn eviction_waits_until_earlier_victims_have_closed() {
        let admissions = Arc::new(Admissions::default());
        let mut clients: Vec<Client> = (0..4).map(|n| quiet_stream(&admissions, n)).collect();

        admissions.evict(Shortage::Connections);
        assert_eq!(evict(&admissions, Shortage::Connections, &mut clients), [2]);
        assert_eq!(evict(&admissions, Shortage::Connections, &mut clients), [1]);
    }

    fn start_requests(client: &Client, count: usize) -> Vec<impl Sized + use<>> {
        let request = hyper::Request::new(String::new());
        let start = |_| client.usage.admit(&request).unwrap();
        (0..count).map(start).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn memory_of_new_requests_counts_less_than_memory_that_stays() {
        for (new_requests, age_seconds, victim) in [(8, 0, 0), (8, 2, 1), (50, 0, 1)] {
            let admissions = Arc::new(Admissions::default());
            let mut clients = vec![silent(&admissions, 0), silent(&admissions, 1)];

            let _old = start_requests(&clients[0], 4);
            tokio::time::advance(Duration::from_secs(2)).await;
            let _new = start_requests(&clients[1], new_requests);
            tokio::time::advance(Duration::from_secs(age_seconds)).await;

            let evicted = evict(&admissions, Shortage::Memory, &mut clients);
            assert_eq!(evicted, [victim], "{new_requests} for {age_seconds} s");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn shortage_of_memory_evicts_only_charged_connections() {
        let admissions = Arc::new(Admissions::default());
        let mut clients: Vec<Client> = (0..3).map(|n| silent(&admissions, n)).collect();
        clients[1].usage.record_read(60_000);
        clients[2].usage.record_read(40_000);

        assert_eq!(evict(&admissions, Shortage::Memory, &mut clients), [1]);
        assert_eq!(evict(&admissions, Shortage::Memory, &mut clients), [1]);
        assert!(evict(&admissions, Shortage::Memory, &mut clients).is_empty());
    }
}

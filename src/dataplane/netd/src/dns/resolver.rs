//! The part of the DNS server that decides each response, for both UDP and TCP.
//!
//! The network table has the cluster's names and its containers' addresses. Other names are
//! forwarded to an [upstream](super) DNS server.
//!
//! [`Resolver::resolve`] never waits. It *defers* a query that must be forwarded, or whose client
//! is not in the table yet, and [`Resolver::resume`] completes it.

use super::message::{Protocol, Request};
use super::upstream::Upstream;
use hickory_proto::op::ResponseCode;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};
use peer_model::problem::MAX_PROBLEMS_PER_KIND;
use peer_network::NetworkTable;
use peer_network::dns::{
    Answer, QueryType, TTL, ambiguity, answer, is_unknown_client, own_servers,
};
use peer_network::table::AmbiguousName;
use rand::seq::IndexedRandom;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a client may use an answer. Caches count whole seconds, so they can exceed the TTL.
const ANSWER_LIFETIME: Duration = TTL.saturating_add(Duration::from_secs(1));
/// How long a query waits for the table to get its client. It is below the resolvers' timeouts.
const UNKNOWN_CLIENT_TIMEOUT: Duration = Duration::from_secs(2);
const UNKNOWN_CLIENT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What the server does with a received message.
pub(super) enum Action {
    Ignore,
    Respond(Vec<u8>),
    /// The response takes time. [`Resolver::resume`] returns it.
    Defer(Box<Request>, SlowStep),
}

/// The next step of a query that the table cannot answer at once.
#[derive(Clone, Copy)]
pub(super) enum SlowStep {
    /// Waits for the client's entry in the table, which may then answer the query.
    AwaitClient,
    /// Sends the query to an upstream server.
    Forward,
}

#[derive(Default)]
pub(super) struct Counters {
    pub(super) answered: AtomicU64,
    pub(super) forwarded: AtomicU64,
    pub(super) refused: AtomicU64,
    pub(super) failed: AtomicU64,
}

/// The part of the server that does not depend on the client's protocol.
pub(super) struct Resolver {
    pub(super) table: Arc<RwLock<NetworkTable>>,
    upstream: Upstream,
    recent: Mutex<RecentAnswers>,
    /// The time of the last query for each name that had several meanings for its client.
    ambiguous_names: Mutex<BTreeMap<AmbiguousName, Instant>>,
    pub(super) counters: Counters,
}

impl Resolver {
    pub(super) fn new(table: Arc<RwLock<NetworkTable>>, upstream: Upstream) -> Self {
        Self {
            table,
            upstream,
            recent: Mutex::default(),
            ambiguous_names: Mutex::default(),
            counters: Counters::default(),
        }
    }

    pub(super) fn table(&self) -> RwLockReadGuard<'_, NetworkTable> {
        self.table.read()
    }

    pub(super) fn recent(&self) -> MutexGuard<'_, RecentAnswers> {
        self.recent.lock()
    }

    pub(super) fn ambiguous_names(&self) -> MutexGuard<'_, BTreeMap<AmbiguousName, Instant>> {
        self.ambiguous_names.lock()
    }

    /// Records a query for an ambiguous name, unless too many others are recorded.
    fn record_ambiguity(&self, name: AmbiguousName) {
        let mut names = self.ambiguous_names();
        if names.len() < MAX_PROBLEMS_PER_KIND || names.contains_key(&name) {
            names.insert(name, Instant::now());
        }
    }

    /// Decides the response to `query` without waiting for anything.
    pub(super) fn resolve(&self, query: &[u8], client: Ipv4Addr, protocol: Protocol) -> Action {
        let request = match Request::parse(query, protocol) {
            Ok(request) => request,
            Err(response) => {
                self.counters.failed.fetch_add(1, Ordering::Relaxed);
                return response.map_or(Action::Ignore, Action::Respond);
            }
        };

        if self.depends_on_unknown_client(&request, client) {
            return Action::Defer(Box::new(request), SlowStep::AwaitClient);
        }

        match self.respond(&request, client) {
            Some(response) => Action::Respond(response),
            None => Action::Defer(Box::new(request), SlowStep::Forward),
        }
    }

    /// Returns true if the client is not in the table yet, and the network that it sends from lacks
    /// the name. Its entry may add further networks, or DNS servers of its own.
    fn depends_on_unknown_client(&self, request: &Request, client: Ipv4Addr) -> bool {
        let table = self.table();
        if !is_unknown_client(&table, client) {
            return false;
        }

        let answer = answer(&table, client, &request.name(), request.query_type());
        matches!(answer, Answer::Forward | Answer::Refuse)
    }

    /// Returns the response from the table, or `None` if an upstream server must respond.
    fn respond(&self, request: &Request, client: Ipv4Addr) -> Option<Vec<u8>> {
        // The lock is held until the answer is recorded. An address that has been removed from the
        // table therefore has its final expiry time.
        let table = self.table();
        let name = request.name();
        if request.query_type() == QueryType::A
            && let Some(ambiguous) = ambiguity(&table, client, &name)
        {
            self.record_ambiguity(ambiguous);
        }

        let answer = answer(&table, client, &name, request.query_type());
        let response = match &answer {
            Answer::Addresses(all) => {
                // The sample is in random order, which spreads the clients that use the first
                // record.
                let addresses: Vec<_> = all
                    .sample(&mut rand::rng(), request.max_addresses())
                    .copied()
                    .collect();
                self.recent().record(&addresses, Instant::now());
                request.address_response(&addresses)
            }
            Answer::Name(name) => request.name_response(name),
            Answer::Empty => request.empty_response(ResponseCode::NoError),
            Answer::NotFound => request.empty_response(ResponseCode::NXDomain),
            Answer::Refuse => request.empty_response(ResponseCode::Refused),
            Answer::Forward => return None,
        };

        let counter = match answer {
            Answer::Refuse => &self.counters.refused,
            _ => &self.counters.answered,
        };
        counter.fetch_add(1, Ordering::Relaxed);
        Some(response)
    }

    /// Returns the response to a query that [`Self::resolve`] has deferred.
    pub(super) async fn resume(
        &self,
        request: &Request,
        step: SlowStep,
        client: Ipv4Addr,
    ) -> Vec<u8> {
        if let SlowStep::AwaitClient = step {
            self.await_client(request, client).await;

            if let Some(response) = self.respond(request, client) {
                return response;
            }
        }

        self.forward(request, client).await
    }

    /// Waits until `request` no longer depends on an unknown client, or for
    /// [`UNKNOWN_CLIENT_TIMEOUT`].
    async fn await_client(&self, request: &Request, client: Ipv4Addr) {
        let deadline = Instant::now() + UNKNOWN_CLIENT_TIMEOUT;
        while self.depends_on_unknown_client(request, client) && Instant::now() < deadline {
            sleep(UNKNOWN_CLIENT_POLL_INTERVAL).await;
        }
    }

    /// Returns the response of an upstream server, or SERVFAIL if none responds.
    pub(super) async fn forward(&self, request: &Request, client: Ipv4Addr) -> Vec<u8> {
        let own = own_servers(&self.table(), client);
        let Some(response) = self.upstream.forward(request, &own).await else {
            return self.fail(request);
        };
        self.counters.forwarded.fetch_add(1, Ordering::Relaxed);
        response
    }

    /// Counts a query that could not be forwarded, and returns its SERVFAIL response.
    pub(super) fn fail(&self, request: &Request) -> Vec<u8> {
        self.counters.failed.fetch_add(1, Ordering::Relaxed);
        request.empty_response(ResponseCode::ServFail)
    }
}

/// The addresses in recent answers, each with the time until which a client may have it cached. An
/// entry is kept for about two `ANSWER_LIFETIME`s.
#[derive(Default)]
pub(super) struct RecentAnswers {
    pub(super) expiries: BTreeMap<Ipv4Addr, Instant>,
    next_cleanup: Option<Instant>,
}

impl RecentAnswers {
    pub(super) fn record(&mut self, addresses: &[Ipv4Addr], now: Instant) {
        let expiry = now + ANSWER_LIFETIME;
        if self.next_cleanup.is_none_or(|time| time <= now) {
            self.expiries.retain(|_, time| *time > now);
            self.next_cleanup = Some(expiry);
        }

        for address in addresses {
            self.expiries.insert(*address, expiry);
        }
    }

    pub(super) fn expiry(&self, address: Ipv4Addr, now: Instant) -> Option<Instant> {
        self.expiries
            .get(&address)
            .copied()
            .filter(|time| *time > now)
    }
}

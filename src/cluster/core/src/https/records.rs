//! The meaning of the TLS records for one host.
//!
//! The leader's planner, the table of the data plane and the queries all use these rules, so that
//! operators see what the cluster does.
//!
//! # Terms
//!
//! - An operator *adds* a certificate. The certificate authority (CA) *issues* one after an order.
//! - An *attempt* is one try to order a certificate, or to create or update the account at the CA.
//!   It is *open* until it has a result, and *interrupted* if its leader was lost before that.
//! - A *shared limit* is a rate limit of the CA that one attempt has reached, and that applies to
//!   the whole account or domain.
//! - A key is *exposed* if a node that is no longer trusted may have it. Its *key generation* is
//!   then lower than the current one: `site` for certificates, and `account` for accounts.
//! - The time [`AT_ONCE`] means that there is no wait.

use super::schedule::{self, AT_ONCE};
use peer_model::https::host::{HostName, parent_domain};
use peer_model::https::{
    AcmeRegistration, AcmeSettings, Attempts, Certificate, CertificateId, CertificateOrder,
    KeyGenerations, LimitScope, PendingOrder,
};
use peer_model::injected_bugs::{Bug, is_injected};
use peer_model::limits::{MAX_ACME_ORDERS, MAX_CLOCK_DRIFT};
use peer_model::record::Term;
use peer_model::spec::TlsMode;
use peer_model::time::WallTime;
use peer_store::Store;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The period in which the cluster starts at most [`MAX_ACME_ORDERS`] attempts.
const RATE_LIMIT_PERIOD: Duration = Duration::from_secs(3 * 60 * 60);
/// How often an interrupted order is resumed without a backoff. The order may be what crashes the
/// leaders.
const MAX_RESUMPTIONS: u32 = 3;
/// The first attempt that starts when an order has this age is the last one that continues it.
const MAX_ORDER_AGE: Duration = Duration::from_secs(60 * 60);

/// Where a host gets its certificate from, or why it gets none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Provider {
    /// The host has only plain HTTP.
    Off,
    /// The host's routes have `tls=custom`.
    Custom,
    /// An added certificate makes an order unnecessary.
    Added {
        /// When it no longer does.
        until: WallTime,
    },
    /// The host needs an order, but no email address is set.
    NeedsEmail,
    /// The host is a wildcard that needs an order, but no DNS hook is set.
    NeedsHook,
    /// The leader orders the certificate.
    Acme,
}

impl Provider {
    /// Returns why the leader orders no certificate and what to do, or `None` if it orders one.
    pub fn obstacle(self) -> Option<&'static str> {
        let text = match self {
            Self::Off => "it has no route with TLS: see `peer route ls`",
            Self::Custom => "its routes have tls=custom: add a certificate with `peer tls add`",
            Self::Added { .. } => "an added certificate covers it: replace it with `peer tls add`",
            Self::NeedsEmail => {
                "no email address is set: run `peer tls settings --acme-email ADDRESS`"
            }
            Self::NeedsHook => {
                "a wildcard needs a DNS hook: run `peer tls settings --acme-dns-hook PATH`"
            }
            Self::Acme => return None,
        };
        Some(text)
    }
}

/// The TLS records at one instant.
pub struct TlsRecords<'a> {
    /// The records.
    pub store: &'a Store,
    /// The instant.
    pub now: WallTime,
    /// The settings, if they have an email address.
    pub acme: Option<&'a AcmeSettings>,
    /// The account at the CA of `acme`.
    pub account: Option<&'a AcmeRegistration>,
    /// The current key generations.
    pub generations: KeyGenerations,
    /// The added certificates, by each of their hosts.
    added: BTreeMap<&'a HostName, Vec<&'a Certificate>>,
    /// The attempts that have reached a limit for which other hosts are waiting too.
    shared_limits: Vec<&'a Attempts>,
}

impl<'a> TlsRecords<'a> {
    /// Reads the settings, and indexes the added certificates.
    pub fn new(store: &'a Store, now: WallTime) -> Self {
        let acme = store
            .acme_settings()
            .filter(|settings| settings.email.is_some());

        let mut added: BTreeMap<&HostName, Vec<&Certificate>> = BTreeMap::new();
        for certificate in store.certificates() {
            if certificate.issuance.is_some() {
                continue;
            }
            for host in &certificate.chain.hosts {
                added.entry(host).or_default().push(certificate);
            }
        }

        let mut records = Self {
            store,
            now,
            acme,
            account: acme.and_then(|settings| store.acme_registration(&settings.directory)),
            generations: store.key_generations(),
            added,
            shared_limits: Vec::new(),
        };
        records.shared_limits = records.find_shared_limits();
        records
    }

    fn find_shared_limits(&self) -> Vec<&'a Attempts> {
        let orders = self.store.certificate_orders();
        orders
            .filter_map(|order| self.order_attempts(&order.host))
            .chain(self.account_attempts())
            .filter(|attempts| attempts.scope != LimitScope::Host)
            .filter(|attempts| !self.is_from_wrong_clock(attempts))
            .filter(|attempts| self.now < schedule::shared_wait_end(attempts))
            .collect()
    }

    /// Returns every host that an added certificate names.
    fn added_hosts(&self) -> impl Iterator<Item = &'a HostName> {
        self.added.keys().copied()
    }

    /// Returns the added certificates that cover a host, valid or not.
    fn added_for(&self, host: &HostName) -> Vec<&'a Certificate> {
        let exact = self.added.get(host);
        let by_wildcard = host.wildcard().and_then(|name| self.added.get(&name));
        let lists = exact.into_iter().chain(by_wildcard);
        lists.flatten().copied().collect()
    }

    /// Returns the hosts for which the leader may order with HTTP-01.
    ///
    /// The result does not depend on the time, so that nodes with different clocks agree.
    pub fn challenge_hosts(&self, modes: &BTreeMap<HostName, TlsMode>) -> BTreeSet<HostName> {
        let mut hosts = BTreeSet::new();
        if self.acme.is_none() {
            return hosts;
        }

        for (host, mode) in modes {
            if *mode != TlsMode::Auto || host.is_wildcard() {
                continue;
            }

            let has_order = self.store.certificate_order(host).is_some();
            if has_order || self.added_for(host).is_empty() {
                hosts.insert(host.clone());
            }
        }
        hosts
    }

    /// Returns true if an operator has added a certificate for a host. A wildcard's route may serve
    /// only names that each have their own.
    pub fn has_added(&self, host: &HostName) -> bool {
        if !self.added_for(host).is_empty() {
            return true;
        }

        host.is_wildcard() && self.added_hosts().any(|name| host.covers(name))
    }

    /// Returns the certificate of every name that the `routes` serve with TLS, if it has one.
    pub fn all_served(
        &self,
        routes: &BTreeMap<HostName, TlsMode>,
    ) -> Vec<(HostName, &'a Certificate)> {
        let has_tls = |host: &HostName| routes.get(host).is_some_and(|mode| *mode != TlsMode::Off);
        let mut hosts: Vec<&HostName> = routes.keys().filter(|host| has_tls(host)).collect();

        // A wildcard's route may serve names that each have their own certificate.
        for host in self.added_hosts() {
            if !routes.contains_key(host) && host.wildcard().is_some_and(|name| has_tls(&name)) {
                hosts.push(host);
            }
        }

        hosts
            .into_iter()
            .filter_map(|host| Some((host.clone(), self.served(host)?)))
            .collect()
    }

    /// Returns the certificate that was issued for exactly this host.
    pub fn issued(&self, host: &HostName) -> Option<&'a Certificate> {
        self.store.certificate(&CertificateId::Issued(host.clone()))
    }

    /// Returns the certificate that nodes serve for a host.
    ///
    /// A valid one comes first, then an added one, then one that names the host itself, and then
    /// the one that expires last.
    pub fn served(&self, host: &HostName) -> Option<&'a Certificate> {
        let mut candidates = self.added_for(host);
        candidates.extend(self.issued(host));
        candidates.extend(host.wildcard().and_then(|name| self.issued(&name)));

        candidates.into_iter().max_by_key(|certificate| {
            (
                certificate.is_valid(self.now),
                certificate.issuance.is_none(),
                certificate.chain.hosts.contains(host),
                certificate.chain.not_after,
            )
        })
    }

    /// Returns where a host gets its certificate from.
    ///
    /// An issued wildcard prevents no order. A failing DNS hook would otherwise affect every host
    /// below it.
    pub fn provider(&self, host: &HostName, mode: TlsMode) -> Provider {
        match mode {
            TlsMode::Off => return Provider::Off,
            TlsMode::Custom => return Provider::Custom,
            TlsMode::Auto => {}
        }

        let covered_until = self
            .added_for(host)
            .into_iter()
            .filter(|certificate| certificate.is_valid(self.now))
            .map(|certificate| schedule::handover_time(&certificate.chain))
            .max();
        if let Some(until) = covered_until
            && self.now < until
        {
            return Provider::Added { until };
        }

        match self.acme {
            None => Provider::NeedsEmail,
            Some(settings) if host.is_wildcard() && settings.dns_hook.is_none() => {
                Provider::NeedsHook
            }
            Some(_) => Provider::Acme,
        }
    }

    /// Returns true if `directory` is the CA at which the cluster orders.
    fn is_current_ca(&self, directory: &str) -> bool {
        self.acme
            .is_some_and(|settings| settings.directory == directory)
    }

    /// Returns true if the CA at which the cluster orders has issued the certificate.
    pub fn is_from_current_ca(&self, certificate: &Certificate) -> bool {
        let issuance = certificate.issuance.as_ref();
        issuance.is_some_and(|issuance| self.is_current_ca(&issuance.directory))
    }

    /// Returns true if a node that is no longer trusted may have the certificate's key.
    pub fn is_exposed(&self, certificate: &Certificate) -> bool {
        certificate.key_generation < self.generations.site
    }

    /// Like [`Self::is_exposed`], for an account.
    pub fn is_account_exposed(&self, account: &AcmeRegistration) -> bool {
        account.key_generation < self.generations.account
    }

    /// Returns when a host with [`Provider::Acme`] needs a new certificate.
    pub fn due_at(&self, host: &HostName) -> WallTime {
        let order = self.store.certificate_order(host);
        if order.is_some_and(|order| order.is_requested) {
            return AT_ONCE;
        }

        match self.issued(host) {
            Some(certificate) if self.is_from_current_ca(certificate) => {
                schedule::renewal_time(certificate, self.is_exposed(certificate))
            }
            _ => AT_ONCE,
        }
    }

    /// Returns the account with which orders can start.
    pub fn usable_account(&self) -> Option<&'a AcmeRegistration> {
        self.account.filter(|account| !account.is_rejected)
    }

    /// Returns true if the account must be created or updated. `has_acme_hosts` is true if any host
    /// has [`Provider::Acme`].
    pub fn needs_account_job(&self, has_acme_hosts: bool) -> bool {
        let Some(settings) = self.acme else {
            return false;
        };
        let Some(account) = self.usable_account() else {
            return has_acme_hosts;
        };

        self.is_account_exposed(account) || settings.email.as_ref() != Some(&account.email)
    }

    /// Returns the attempts for the account at the current CA.
    pub fn account_attempts(&self) -> Option<&'a Attempts> {
        let attempts = self.store.acme_state()?.account_attempts.as_ref()?;
        self.is_current_ca(&attempts.ticket.directory)
            .then_some(attempts)
    }

    /// Returns the attempts for the account that count towards its backoff. Earlier failures, such
    /// as a refused email address, must not delay the replacement of a key that is exposed later.
    pub fn counted_account_attempts(&self) -> Option<&'a Attempts> {
        self.account_attempts()
            .filter(|attempts| attempts.ticket.key_generation == self.generations.account)
    }

    /// Like [`Self::allowed_at`], for the account.
    pub fn account_allowed_at(&self) -> WallTime {
        let attempts = self.account_attempts();
        let allowed_at = self.allowed_at(attempts);
        if self.counted_account_attempts().is_some() {
            return allowed_at;
        }

        // The backoff does not count, so only a wait that the CA has requested remains.
        attempts.map_or(AT_ONCE, |attempts| attempts.retry_after.min(allowed_at))
    }

    /// Like [`Self::shared_limit_until`], for the account's job. The replacement of an exposed key
    /// does not wait, because a former node could reach such a limit with that key.
    pub fn account_limited_until(&self) -> WallTime {
        if let Some(account) = self.account
            && self.is_account_exposed(account)
        {
            return AT_ONCE;
        }

        let limits = self.shared_limits.iter().copied();
        limits
            .filter(|attempts| attempts.scope == LimitScope::Account)
            .map(schedule::shared_wait_end)
            .max()
            .unwrap_or(AT_ONCE)
    }

    /// Returns the attempts for a host at the current CA.
    pub fn order_attempts(&self, host: &HostName) -> Option<&'a Attempts> {
        let attempts = self.store.certificate_order(host)?.attempts.as_ref()?;
        self.is_current_ca(&attempts.ticket.directory)
            .then_some(attempts)
    }

    /// Returns the order that the next attempt can continue.
    pub fn pending(&self, order: &'a CertificateOrder) -> Option<&'a PendingOrder> {
        if is_injected(Bug::ForgetsPendingOrder) {
            return None;
        }

        let pending = order.pending.as_ref()?;
        if pending.account_url != self.account?.url {
            return None;
        }

        // The age counts up to the latest attempt, and not up to now. A slow CA may have issued the
        // certificate during a backoff that is longer than the limit.
        let checked = order.attempts.as_ref()?.started;
        if distance(pending.created, checked) >= MAX_ORDER_AGE {
            return None;
        }

        (pending.key_generation >= self.generations.site).then_some(pending)
    }

    /// Returns the number of attempts that count towards the backoff. A change of the settings may
    /// have removed the cause of the earlier ones.
    pub fn attempt_count(&self, attempts: Option<&Attempts>) -> u32 {
        match attempts {
            Some(attempts) if self.has_same_settings(attempts) => attempts.count,
            _ => 0,
        }
    }

    fn has_same_settings(&self, attempts: &Attempts) -> bool {
        self.acme
            .is_some_and(|settings| settings.version == attempts.ticket.settings_version)
    }

    /// Returns true if the times are from a clock that was far ahead. They could block a host for
    /// years.
    fn is_from_wrong_clock(&self, attempts: &Attempts) -> bool {
        attempts.started.since(self.now) > MAX_CLOCK_DRIFT
    }

    /// Returns the attempts that have reached the account's or the domain's limit for which a host
    /// waits longest.
    pub fn shared_limit(&self, host: &HostName) -> Option<&'a Attempts> {
        let limits = self.shared_limits.iter().copied();
        limits
            .filter(|attempts| self.is_in_scope(host, &attempts.scope))
            .max_by_key(|attempts| schedule::shared_wait_end(attempts))
    }

    /// Returns when the host's wait for [`Self::shared_limit`] ends.
    pub fn shared_limit_until(&self, host: &HostName) -> WallTime {
        let limit = self.shared_limit(host);
        limit.map_or(AT_ONCE, schedule::shared_wait_end)
    }

    /// Returns true if a shared limit with this scope delays the host's order. A domain's limit
    /// does not delay the renewal of a certificate from the current CA.
    fn is_in_scope(&self, host: &HostName, scope: &LimitScope) -> bool {
        let domain = match scope {
            LimitScope::Host => return false,
            LimitScope::Account => return true,
            LimitScope::Domain(domain) => domain,
        };

        let mut names = std::iter::successors(Some(host.as_str()), |name| parent_domain(name));
        if !names.any(|name| name == domain.as_str()) {
            return false;
        }

        let issued = self.issued(host);
        !issued.is_some_and(|certificate| self.is_from_current_ca(certificate))
    }

    /// Returns when the backoff and the CA allow the attempt that follows `attempts`.
    pub fn allowed_at(&self, attempts: Option<&Attempts>) -> WallTime {
        let Some(attempts) = attempts else {
            return AT_ONCE;
        };

        if self.is_from_wrong_clock(attempts) {
            return AT_ONCE;
        }

        if self.has_same_settings(attempts) {
            attempts.backoff_until.max(attempts.retry_after)
        } else {
            attempts.retry_after
        }
    }

    /// Like [`Self::allowed_at`], for a host that has no running attempt.
    pub fn order_allowed_at(&self, host: &HostName) -> WallTime {
        let attempts = self.order_attempts(host);
        let is_interrupted = attempts.is_some_and(|attempts| attempts.is_open);
        let order = self.store.certificate_order(host);
        let limited_until = self.shared_limit_until(host);
        if is_injected(Bug::IgnoresOrderBackoff) {
            return limited_until;
        }

        // An interrupted order is resumed without a backoff.
        if is_interrupted
            && let Some(pending) = order.and_then(|order| self.pending(order))
            && pending.resumptions < MAX_RESUMPTIONS
        {
            return limited_until;
        }
        self.allowed_at(attempts).max(limited_until)
    }

    /// Returns the starts of the attempts that count towards the rate limit.
    pub fn recent_orders(&self) -> Vec<WallTime> {
        let Some(state) = self.store.acme_state() else {
            return Vec::new();
        };

        let starts = state.recent_orders.iter().copied();
        starts
            .filter(|start| self.distance_to(*start) < RATE_LIMIT_PERIOD)
            .collect()
    }

    /// Returns when the rate limit allows the next attempt.
    pub fn rate_limited_until(&self) -> WallTime {
        let recent = self.recent_orders();
        match recent.iter().min() {
            Some(oldest) if recent.len() >= MAX_ACME_ORDERS => *oldest + RATE_LIMIT_PERIOD,
            _ => AT_ONCE,
        }
    }

    /// Returns how long ago `time` was. A time in the future counts by its distance too, so that a
    /// clock that was set back delays nothing for long.
    pub fn distance_to(&self, time: WallTime) -> Duration {
        distance(self.now, time)
    }

    /// Returns true if the leader of `term` is waiting for the result of the latest attempt.
    pub fn is_running(attempts: &Attempts, term: Term) -> bool {
        attempts.is_open && attempts.ticket.term == term
    }
}

/// Returns the time between two instants, in either order.
fn distance(a: WallTime, b: WallTime) -> Duration {
    a.since(b).max(b.since(a))
}

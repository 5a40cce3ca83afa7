//! The leader's decisions about certificates, as a function of the records and the time.
//!
//! A plan starts an attempt by writing it. The next plan finds that record, and lists its job. A
//! new leader therefore needs no other state, and a job never runs without a committed backoff.
//!
//! # Terms
//!
//! - An *attempt* is one try to get a host's certificate (an *order*), or to create or update the
//!   account at the certificate authority (CA). It is *open* until it has a result.
//! - A *job* is one piece of work that the leader's agent carries out at the CA.
//! - A *rollover* replaces the account's key.
//! - A *renewal window* is the period in which the CA suggests renewing a certificate (RFC 9773).
//!
//! [`peer_model::https`] defines the other terms.

use super::records::{Provider, TlsRecords};
use super::schedule::{self, AT_ONCE, MAX_POLL_INTERVAL};
use crate::cluster::{Changes, ClusterState};
use crate::trust::sealing::open_secret_text;
use peer_crypto::{Keyring, SealError};
use peer_model::https::host::HostName;
use peer_model::https::{
    AccountCredentials, AccountJob, AcmeAccount, AcmeJob, AcmeRegistration, AcmeServer,
    AcmeSettings, AcmeState, Attempts, CertificateChain, CertificateId, CertificateOrder,
    Challenge, ExternalAccount, Failure, FailureKind, JOB_TIMEOUT, JobTicket, LimitScope,
    NextAccountKey, OrderJob, PendingOrder, RenewalInfoJob, UnsealedExternalAccount, UnsealedOrder,
};
use peer_model::limits::{MAX_ACME_JOBS, MAX_ACME_ORDERS};
use peer_model::record::{Key, Term, Value};
use peer_model::spec::TlsMode;
use peer_model::time::WallTime;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The maximum number of deletions in one plan, so that it fits into an entry.
const MAX_DELETIONS: usize = 1_024;

/// The result of [`plan`].
#[derive(Debug, Default)]
pub struct Plan {
    /// The changes that the leader must append as its next entry.
    pub changes: Changes,
    /// The jobs that should run now.
    pub jobs: Vec<AcmeJob>,
    /// When another plan is due even if no record changes. It is always in the future.
    pub wake_at: Option<WallTime>,
}

impl Plan {
    fn wake(&mut self, at: WallTime) {
        self.wake_at = Some(self.wake_at.map_or(at, |earlier| earlier.min(at)));
    }

    /// Returns true if `at` has been reached. Otherwise schedules another plan for that time.
    fn reached_or_wake(&mut self, at: WallTime, now: WallTime) -> bool {
        if now < at {
            self.wake(at);
            return false;
        }

        true
    }
}

/// Decides what the leader of `term` does next. The log must have no uncommitted entry.
pub fn plan(cluster: &ClusterState, term: Term, now: WallTime) -> Plan {
    let records = TlsRecords::new(&cluster.store, now);
    let hosts = cluster.route_hosts();
    let mut plan = Plan::default();

    let mut needed_orders = BTreeSet::new();
    if let Some(settings) = records.acme {
        let server = AcmeServer {
            directory: settings.directory.clone(),
            ca_pem: settings.ca_pem.clone(),
        };
        let mut planner = Planner {
            records: &records,
            settings,
            server: Arc::new(server),
            keyring: cluster.keys.keyring(),
            term,
            index: cluster.log.last().index + 1,
            plan: &mut plan,
        };
        needed_orders = planner.run(&hosts);
    }

    collect_garbage(&records, &hosts, &needed_orders, &mut plan);
    plan
}

/// Deletes the expired certificates of hosts without a route, and the orders that are not needed.
fn collect_garbage(
    records: &TlsRecords<'_>,
    hosts: &BTreeMap<HostName, TlsMode>,
    needed_orders: &BTreeSet<HostName>,
    plan: &mut Plan,
) {
    let mut garbage = Vec::new();

    for certificate in records.store.certificates() {
        let CertificateId::Issued(host) = &certificate.id else {
            continue;
        };
        if hosts.get(host).is_some_and(|mode| *mode != TlsMode::Off) {
            continue;
        }
        if plan.reached_or_wake(certificate.chain.not_after, records.now) {
            garbage.push(Key::Certificate(certificate.id.clone()));
        }
    }

    for order in records.store.certificate_orders() {
        if needed_orders.contains(&order.host) {
            continue;
        }

        // The waits must end first, or removing and adding a route would skip them.
        let allowed_at = records.allowed_at(order.attempts.as_ref());
        if plan.reached_or_wake(allowed_at, records.now) {
            garbage.push(Key::CertificateOrder(order.host.clone()));
        }
    }

    let deletions = garbage.into_iter().take(MAX_DELETIONS);
    plan.changes.extend(deletions.map(|key| (key, None)));
}

/// Plans the work at the CA of a cluster that has an email address.
struct Planner<'a> {
    records: &'a TlsRecords<'a>,
    settings: &'a AcmeSettings,
    server: Arc<AcmeServer>,
    keyring: &'a Keyring,
    term: Term,
    /// The index of the entry that will hold the plan's changes.
    index: u64,
    plan: &'a mut Plan,
}

/// The hosts that need a certificate now.
#[derive(Default)]
struct DueHosts {
    /// All of them.
    all: BTreeSet<HostName>,
    /// Those whose next attempt may start.
    ready: Vec<HostName>,
    /// The number of those that have a running attempt.
    running: usize,
}

/// What the state of the account means for new orders.
#[derive(PartialEq)]
enum NewOrders {
    MayStart,
    /// A job of the account is running or comes first.
    MustWait,
}

/// An issued certificate whose renewal window must be polled.
struct DuePoll<'a> {
    next_poll: WallTime,
    host: &'a HostName,
    chain: &'a CertificateChain,
}

impl Planner<'_> {
    /// Plans all jobs. Returns the hosts that need a certificate now.
    fn run(&mut self, hosts: &BTreeMap<HostName, TlsMode>) -> BTreeSet<HostName> {
        let mut acme_hosts = Vec::new();
        for (host, mode) in hosts {
            match self.records.provider(host, *mode) {
                Provider::Acme => acme_hosts.push(host),
                Provider::Added { until } => self.plan.wake(until),
                _ => {}
            }
        }

        let mut due = DueHosts::default();
        for host in &acme_hosts {
            self.plan_host(host, &mut due);
        }

        let new_orders = self.plan_account(!acme_hosts.is_empty(), due.running);
        if new_orders == NewOrders::MayStart
            && let Some(account) = self.records.usable_account()
        {
            self.start_orders(due.ready, due.running);
            self.poll_windows(&acme_hosts, account);
        }
        due.all
    }

    /// Continues a host's running attempt, or determines when its next one starts.
    fn plan_host(&mut self, host: &HostName, due: &mut DueHosts) {
        let records = self.records;

        if let Some(order) = records.store.certificate_order(host)
            && let Some(attempts) = records.order_attempts(host)
            && TlsRecords::is_running(attempts, self.term)
        {
            due.all.insert(host.clone());
            due.running += 1;
            self.continue_order(order, attempts);
            return;
        }

        if !self.plan.reached_or_wake(records.due_at(host), records.now) {
            return;
        }
        due.all.insert(host.clone());

        let allowed_at = records.order_allowed_at(host);
        if self.plan.reached_or_wake(allowed_at, records.now) {
            due.ready.push(host.clone());
        }
    }

    /// Lists the job of a running attempt, or ends the attempt if it has taken too long.
    fn continue_order(&mut self, order: &CertificateOrder, attempts: &Attempts) {
        if let Some(failed) = self.check_timeout(attempts) {
            self.write_order(CertificateOrder {
                attempts: Some(failed),
                ..order.clone()
            });
            return;
        }

        // If a key cannot be opened, the timeout makes the failure visible.
        if let Ok(job) = self.order_job(order, attempts) {
            self.plan.jobs.push(AcmeJob::Order(Box::new(job)));
        }
    }

    /// Returns the state after a running attempt has timed out, or schedules its timeout.
    fn check_timeout(&mut self, attempts: &Attempts) -> Option<Attempts> {
        if self.records.distance_to(attempts.started) < JOB_TIMEOUT {
            self.plan.wake(attempts.started + JOB_TIMEOUT);
            return None;
        }

        let minutes = JOB_TIMEOUT.as_secs() / 60;
        let failure = Failure {
            kind: FailureKind::Temporary,
            reason: format!("the attempt had no result after {minutes} minutes"),
            retry_after: None,
            scope: LimitScope::Host,
        };
        let now = self.records.now;
        Some(schedule::after_failure(attempts, &failure, 0, now))
    }

    /// Continues or starts the job of the account.
    ///
    /// A new key changes the responses to challenges, so that job never runs together with an
    /// order.
    fn plan_account(&mut self, has_acme_hosts: bool, running_orders: usize) -> NewOrders {
        let records = self.records;
        let attempts = records.account_attempts();

        if let Some(attempts) = attempts
            && TlsRecords::is_running(attempts, self.term)
        {
            if let Some(failed) = self.check_timeout(attempts) {
                self.write_account_attempts(failed);
            } else if let Ok(job) = self.account_job(attempts) {
                self.plan.jobs.push(AcmeJob::Account(Box::new(job)));
            }
            return NewOrders::MustWait;
        }

        if !records.needs_account_job(has_acme_hosts) {
            return NewOrders::MayStart;
        }

        // An account that cannot be updated may still get certificates.
        let limited_until = records.account_limited_until();
        let allowed_at = records.account_allowed_at().max(limited_until);
        if !self.plan.reached_or_wake(allowed_at, records.now) {
            if self.is_rollover_interrupted() {
                return NewOrders::MustWait;
            }
            return NewOrders::MayStart;
        }

        if running_orders == 0 {
            let previous = records.counted_account_attempts();
            let started = self.next_attempt(previous, records.generations.account);
            self.write_account_attempts(started);
        }
        NewOrders::MustWait
    }

    /// Returns true if an earlier leader may have changed the account's key at the CA. Orders with
    /// the old key would fail then.
    fn is_rollover_interrupted(&self) -> bool {
        let attempts = self.records.account_attempts();

        self.records.account.is_some()
            && self.next_key().is_some()
            && attempts.is_some_and(|attempts| attempts.is_open)
    }

    /// Returns the stored key that an attempt for the account may have sent to the CA.
    fn next_key(&self) -> Option<&NextAccountKey> {
        let account = self.records.store.acme_account(&self.settings.directory)?;
        account.next_key.as_ref()
    }

    /// Starts as many attempts as the limits allow.
    fn start_orders(&mut self, mut ready: Vec<HostName>, running: usize) {
        let records = self.records;
        if ready.is_empty() || running >= MAX_ACME_JOBS {
            return;
        }

        let limited_until = records.rate_limited_until();
        if !self.plan.reached_or_wake(limited_until, records.now) {
            return;
        }

        // Hosts that keep failing must not use up the limits before the others.
        ready.sort_by_cached_key(|host| {
            let attempts = records.attempt_count(records.order_attempts(host));
            let issued = records.issued(host);
            (attempts, issued.map(|issued| issued.chain.not_after))
        });

        let mut recent_orders = records.recent_orders();
        let budget = MAX_ACME_ORDERS.saturating_sub(recent_orders.len());
        for host in ready.into_iter().take(budget.min(MAX_ACME_JOBS - running)) {
            self.start_order(host);
            recent_orders.push(records.now);
        }

        self.write_state(AcmeState {
            recent_orders,
            ..self.state()
        });
    }

    fn start_order(&mut self, host: HostName) {
        let records = self.records;
        let order = records.store.certificate_order(&host);
        let attempts = records.order_attempts(&host);

        // An attempt that is still open was interrupted, so this one resumes its order.
        let mut pending = order.and_then(|order| records.pending(order)).cloned();
        if let Some(pending) = &mut pending
            && attempts.is_some_and(|attempts| attempts.is_open)
        {
            pending.resumptions = pending.resumptions.saturating_add(1);
        }

        let started = CertificateOrder {
            host,
            attempts: Some(self.next_attempt(attempts, records.generations.site)),
            pending,
            is_requested: order.is_some_and(|order| order.is_requested),
        };
        self.write_order(started);
    }

    /// Returns the state at the start of the attempt that follows `previous`.
    fn next_attempt(&self, previous: Option<&Attempts>, key_generation: u64) -> Attempts {
        let now = self.records.now;
        let count = self.records.attempt_count(previous).saturating_add(1);

        Attempts {
            ticket: JobTicket {
                term: self.term,
                index: self.index,
                directory: self.settings.directory.clone(),
                settings_version: self.settings.version,
                key_generation,
            },
            started: now,
            is_open: true,
            count,
            backoff_until: now + schedule::backoff(count),
            retry_after: AT_ONCE,
            scope: LimitScope::Host,
            // The condition must not disappear during each retry.
            error: previous.and_then(|previous| previous.error.clone()),
        }
    }

    /// Lists the jobs for the renewal windows that have been due for the longest time.
    fn poll_windows(&mut self, hosts: &[&HostName], account: &AcmeRegistration) {
        let records = self.records;

        let mut due = Vec::new();
        for host in hosts {
            let Some(certificate) = records.issued(host) else {
                continue;
            };
            let Some(issuance) = &certificate.issuance else {
                continue;
            };
            if !records.is_from_current_ca(certificate) || !certificate.is_valid(records.now) {
                continue;
            }

            // A time that is further ahead than any interval is from a wrong clock.
            let is_implausible = issuance.next_poll.since(records.now) > MAX_POLL_INTERVAL * 2;
            if !is_implausible && !self.plan.reached_or_wake(issuance.next_poll, records.now) {
                continue;
            }

            let limited_until = records.shared_limit_until(host);
            if self.plan.reached_or_wake(limited_until, records.now) {
                due.push(DuePoll {
                    next_poll: issuance.next_poll,
                    host,
                    chain: &certificate.chain,
                });
            }
        }
        due.sort_by_key(|poll| poll.next_poll);

        let Ok(account) = self.credentials(account) else {
            return;
        };
        for poll in due.into_iter().take(MAX_ACME_JOBS) {
            let job = RenewalInfoJob {
                server: self.server.clone(),
                account: account.clone(),
                host: poll.host.clone(),
                serial: poll.chain.serial.clone(),
                chain_pem: poll.chain.pem.clone(),
                due: poll.next_poll,
            };
            self.plan.jobs.push(AcmeJob::RenewalInfo(Box::new(job)));
        }
    }

    fn order_job(
        &self,
        order: &CertificateOrder,
        attempts: &Attempts,
    ) -> Result<OrderJob, SealError> {
        let records = self.records;
        let host = &order.host;
        let account = records.account.ok_or(SealError::NoKey)?;

        let challenge = match &self.settings.dns_hook {
            Some(hook) => Challenge::Dns { hook: hook.clone() },
            None => Challenge::Http,
        };
        let pending = match &order.pending {
            Some(pending) => Some(UnsealedOrder {
                url: pending.url.clone(),
                key: open_secret_text(
                    &PendingOrder::seal_context(host),
                    &pending.key,
                    self.keyring,
                )?,
            }),
            None => None,
        };
        let replaced = records
            .issued(host)
            .filter(|old| records.is_from_current_ca(old) && old.is_valid(records.now));

        Ok(OrderJob {
            ticket: attempts.ticket.clone(),
            server: self.server.clone(),
            account: self.credentials(account)?,
            host: host.clone(),
            challenge,
            pending,
            replaces_pem: replaced.map(|old| old.chain.pem.clone()),
        })
    }

    fn account_job(&self, attempts: &Attempts) -> Result<AccountJob, SealError> {
        let existing = self.records.account;
        let eab = match &self.settings.eab {
            Some(eab) => Some(UnsealedExternalAccount {
                key_id: eab.key_id.clone(),
                key: open_secret_text(ExternalAccount::SEAL_CONTEXT, &eab.key, self.keyring)?,
            }),
            None => None,
        };

        let context = AcmeAccount::seal_context(&self.settings.directory);
        let next_key = match self.next_key() {
            Some(next) => Some(open_secret_text(&context, &next.key, self.keyring)?),
            None => None,
        };

        Ok(AccountJob {
            ticket: attempts.ticket.clone(),
            server: self.server.clone(),
            email: self.settings.email.clone().unwrap_or_default(),
            eab,
            account: existing
                .map(|account| self.credentials(account))
                .transpose()?,
            replaces_key: existing.is_some_and(|account| self.records.is_account_exposed(account)),
            next_key,
        })
    }

    fn credentials(&self, account: &AcmeRegistration) -> Result<AccountCredentials, SealError> {
        let context = AcmeAccount::seal_context(&self.settings.directory);
        Ok(AccountCredentials {
            url: account.url.clone(),
            thumbprint: account.thumbprint.clone(),
            key: open_secret_text(&context, &account.key, self.keyring)?,
        })
    }

    fn state(&self) -> AcmeState {
        self.records.store.acme_state().cloned().unwrap_or_default()
    }

    fn write_account_attempts(&mut self, attempts: Attempts) {
        self.write_state(AcmeState {
            account_attempts: Some(attempts),
            ..self.state()
        });
    }

    fn write_state(&mut self, state: AcmeState) {
        let value = Value::AcmeState(Box::new(state));
        self.plan.changes.push((Key::AcmeState, Some(value)));
    }

    fn write_order(&mut self, order: CertificateOrder) {
        let key = Key::CertificateOrder(order.host.clone());
        let value = Value::CertificateOrder(Box::new(order));
        self.plan.changes.push((key, Some(value)));
    }
}

//! The leader's decisions about certificates, as a function of the records and the time.
//!
//! A plan starts an attempt by writing its record, which includes the backoff. The next plan finds
//! that record, and lists its job. A new leader therefore needs no other state, and a job never
//! runs without a committed backoff.

mod account;
mod garbage;
mod orders;
mod renewal_windows;

use super::records::{Provider, TlsRecords};
use super::schedule;
use super::schedule::AT_ONCE;
use crate::features::trust::sealing::open_secret_text;
use crate::state::cluster::{Changes, ClusterState};
use garbage::collect_garbage;
use peer_crypto::{Keyring, SealError};
use peer_model::https::host::HostName;
use peer_model::https::{
    AccountCredentials, AcmeAccount, AcmeJob, AcmeRegistration, AcmeServer, AcmeSettings,
    AcmeState, Attempts, Failure, FailureKind, JOB_TIMEOUT, JobTicket, LimitScope,
};
use peer_model::record::{Key, Term, Value};
use peer_model::spec::TlsMode;
use peer_model::time::WallTime;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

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

        // The account is planned after the hosts, because its job must wait for the running orders.
        // New orders in turn wait for that job.
        let new_orders = self.plan_account(!acme_hosts.is_empty(), due.running);
        if new_orders == NewOrders::MayStart
            && let Some(account) = self.records.usable_account()
        {
            self.start_orders(due.ready, due.running);
            self.poll_windows(&acme_hosts, account);
        }
        due.all
    }

    /// Returns the failed state if a running attempt has timed out. Otherwise schedules a plan for
    /// its timeout, and returns `None`.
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
            // Keep the last error, so that `peer status` still shows it during the retry.
            error: previous.and_then(|previous| previous.error.clone()),
        }
    }

    /// Returns the account with its key decrypted.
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

    fn write_state(&mut self, state: AcmeState) {
        let value = Value::AcmeState(Box::new(state));
        self.plan.changes.push((Key::AcmeState, Some(value)));
    }
}

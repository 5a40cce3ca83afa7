//! The plan for orders, which get the certificates of hosts.
//!
//! An attempt is *running* if it is open and this leader started it. A *pending* order already
//! exists at the CA, so a later attempt can continue it. `reached_or_wake` returns true if a time
//! has come, and otherwise schedules another plan for it.

use super::{DueHosts, Planner};
use crate::features::https::records::TlsRecords;
use crate::features::trust::sealing::open_secret_text;
use peer_crypto::SealError;
use peer_model::https::host::HostName;
use peer_model::https::{
    AcmeJob, AcmeState, Attempts, CertificateOrder, Challenge, OrderJob, PendingOrder,
    UnsealedOrder,
};
use peer_model::limits::{MAX_ACME_JOBS, MAX_ACME_ORDERS};
use peer_model::record::{Key, Value};

impl Planner<'_> {
    /// Continues a host's running attempt, or determines when its next one starts.
    pub(super) fn plan_host(&mut self, host: &HostName, due: &mut DueHosts) {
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

        // If a key cannot be decrypted, no job is listed. The attempt then fails by its timeout.
        if let Ok(job) = self.order_job(order, attempts) {
            self.plan.jobs.push(AcmeJob::Order(Box::new(job)));
        }
    }

    /// Starts as many attempts as the limits allow.
    pub(super) fn start_orders(&mut self, mut ready: Vec<HostName>, running: usize) {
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

        // Two limits apply: the orders in the recent period, and the jobs that run at the same
        // time.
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

    fn write_order(&mut self, order: CertificateOrder) {
        let key = Key::CertificateOrder(order.host.clone());
        let value = Value::CertificateOrder(Box::new(order));
        self.plan.changes.push((key, Some(value)));
    }
}

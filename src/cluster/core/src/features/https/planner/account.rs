//! The plan for the ACME account: its creation, its update, and the *rollover* of its key.

use super::{NewOrders, Planner};
use crate::features::https::records::TlsRecords;
use crate::features::trust::sealing::open_secret_text;
use peer_crypto::SealError;
use peer_model::https::{
    AccountJob, AcmeAccount, AcmeJob, AcmeState, Attempts, ExternalAccount, NextAccountKey,
    UnsealedExternalAccount,
};

impl Planner<'_> {
    /// Continues or starts the job of the account.
    ///
    /// A new key changes the responses to challenges, so that job never runs together with an
    /// order.
    pub(super) fn plan_account(
        &mut self,
        has_acme_hosts: bool,
        running_orders: usize,
    ) -> NewOrders {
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
        // If the time has not come, this also schedules another plan for it.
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

    fn account_job(&self, attempts: &Attempts) -> Result<AccountJob, SealError> {
        let existing = self.records.account;
        // External Account Binding (RFC 8555, section 7.3.4): credentials that some CAs require.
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

    fn write_account_attempts(&mut self, attempts: Attempts) {
        self.write_state(AcmeState {
            account_attempts: Some(attempts),
            ..self.state()
        });
    }
}

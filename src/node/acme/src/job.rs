//! The run of one ACME job, from its start to its last report.
//!
//! A job sets up the account at the CA, orders a certificate, or fetches the time at which to renew
//! one. A *report* passes a result to the cluster, which stores it.
//!
//! A job's *ticket* identifies the attempt, and its reports return it unchanged. `deliver` sends a
//! report, and gives up when the token that it receives is cancelled.

use crate::account::AccountUpdate;
use crate::client::CaClient;
use crate::error::Error;
use crate::order::{Attempt, STEP_TIMEOUT};
use crate::renewal::RenewalInfo;
use crate::report::{Cluster, deliver};
use crate::{account, renewal};
use hyper_util::client::proxy::matcher::Matcher;
use peer_model::https::{
    AccountCredentials, AccountJob, AcmeJob, AcmeReport, AcmeServer, FailureKind, OrderJob,
    RenewalInfoJob,
};
use std::sync::Arc;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Runs one job.
pub struct JobRunner {
    pub cluster: Arc<dyn Cluster>,
    pub proxies: Arc<Matcher>,
    /// Cancelled when the core no longer lists the job, and when the issuer stops.
    pub cancel: CancellationToken,
    /// Cancelled when the issuer stops. A new key, a certificate and a failure with a
    /// `Retry-After` are reported until then.
    pub stop: CancellationToken,
}

impl JobRunner {
    /// Runs the job and reports its result.
    pub async fn run(self, job: AcmeJob) {
        let last_report = match &job {
            AcmeJob::Account(job) => self.run_account(job).await,
            AcmeJob::Order(job) => self.run_order(job).await,
            AcmeJob::RenewalInfo(job) => self.run_renewal_info(job).await,
        };
        let Some(report) = last_report else {
            return;
        };

        // The next leader must obey the CA's pause too, so such a report outlasts the job.
        let until = if has_retry_after(&report) {
            &self.stop
        } else {
            &self.cancel
        };
        match deliver(&*self.cluster, report, until).await {
            Ok(()) | Err(Error::Cancelled) => {}
            Err(error) => tracing::warn!(job = ?job.id(), %error, "cannot end an ACME job"),
        }
    }

    async fn client(&self, server: &AcmeServer) -> Result<CaClient, Error> {
        CaClient::new(server, &self.proxies, self.cancel.clone()).await
    }

    /// Runs an account job, which delivers its own success. Returns the report of a failure, or
    /// `None` after a success or a cancellation.
    async fn run_account(&self, job: &AccountJob) -> Option<AcmeReport> {
        let error = match self.update_account(job).await {
            Ok(()) | Err(Error::Cancelled) => return None,
            Err(error) => error,
        };

        tracing::warn!(%error, "cannot set up the ACME account");
        Some(AcmeReport::AccountFailed {
            ticket: job.ticket.clone(),
            failure: error.to_failure(),
        })
    }

    async fn update_account(&self, job: &AccountJob) -> Result<(), Error> {
        let client = self.client(&job.server).await?;
        let update = AccountUpdate {
            job,
            client: &client,
            cluster: &*self.cluster,
            cancel: &self.cancel,
        };
        let updated = update.run().await?;
        tracing::info!(account = %updated.account.url, "the CA has accepted the ACME account");

        let report = AcmeReport::Account {
            ticket: job.ticket.clone(),
            previous_thumbprint: job.account.as_ref().map(|old| old.thumbprint.clone()),
            account: updated.account,
            email: updated.has_new_contact.then(|| job.email.clone()),
        };
        deliver(&*self.cluster, report, &self.stop).await?;

        // The old account is needed until the cluster has stored its successor.
        if updated.leaves_old_account
            && let Some(old) = &job.account
            && let Err(error) = self.deactivate(&job.server, old).await
        {
            tracing::warn!(account = %old.url, %error, "cannot deactivate the old ACME account");
        }
        Ok(())
    }

    /// Deactivates a replaced account. The core has ended the job by then, which cancels the job's
    /// client, so this uses a new one.
    async fn deactivate(&self, server: &AcmeServer, old: &AccountCredentials) -> Result<(), Error> {
        let client = CaClient::new(server, &self.proxies, self.stop.clone()).await?;
        account::deactivate(&client, old).await
    }

    /// Runs an order job, which delivers its own certificate. Returns the report of a failure, or
    /// `None` after a success or a cancellation.
    async fn run_order(&self, job: &OrderJob) -> Option<AcmeReport> {
        let client = match self.client(&job.server).await {
            Ok(client) => client,
            // `false`: the CA was not reached, so it has not rejected the account.
            Err(error) => return Some(order_failed(job, &error, false)),
        };
        let error = match self.get_certificate(&client, job).await {
            Ok(()) | Err(Error::Cancelled) => return None,
            Err(error) => error,
        };

        let is_account_rejected = account::is_rejected(&client, &job.account, &error).await;
        Some(order_failed(job, &error, is_account_rejected))
    }

    async fn get_certificate(&self, client: &CaClient, job: &OrderJob) -> Result<(), Error> {
        let attempt = Attempt {
            job,
            client,
            cluster: &*self.cluster,
            cancel: &self.cancel,
            started: Instant::now(),
            step_timeout: STEP_TIMEOUT,
        };
        let certificate = attempt.run().await?;
        tracing::info!(
            host = %job.host,
            serial = %certificate.chain.serial,
            not_after = %certificate.chain.not_after.rfc3339_seconds(),
            "the CA has issued a certificate"
        );

        let report = AcmeReport::Issued {
            ticket: job.ticket.clone(),
            host: job.host.clone(),
            certificate,
        };
        deliver(&*self.cluster, report, &self.stop).await
    }

    /// Fetches the CA's renewal window for a certificate. Returns a report even after a failure,
    /// and `None` only if the job was cancelled.
    async fn run_renewal_info(&self, job: &RenewalInfoJob) -> Option<AcmeReport> {
        let result = match self.client(&job.server).await {
            Ok(client) => renewal::run(&client, job).await,
            Err(error) => Err(error),
        };
        let info = match result {
            Ok(info) => info,
            Err(Error::Cancelled) => return None,
            Err(error) => {
                tracing::warn!(host = %job.host, %error, "cannot get a renewal window");
                RenewalInfo::after_failure(&error)
            }
        };

        Some(AcmeReport::RenewalInfo {
            host: job.host.clone(),
            serial: job.serial.clone(),
            window: info.window,
            poll_after: info.poll_after,
        })
    }
}

/// Returns true for the report of a failure after which the CA has requested a pause.
fn has_retry_after(report: &AcmeReport) -> bool {
    match report {
        AcmeReport::AccountFailed { failure, .. } | AcmeReport::OrderFailed { failure, .. } => {
            failure.retry_after.is_some()
        }
        _ => false,
    }
}

/// Logs a failed order, and returns its report.
fn order_failed(job: &OrderJob, error: &Error, is_account_rejected: bool) -> AcmeReport {
    tracing::warn!(host = %job.host, %error, "cannot get a certificate");

    let mut failure = error.to_failure();
    if is_account_rejected {
        failure.kind = FailureKind::AccountRejected;
    }
    AcmeReport::OrderFailed {
        ticket: job.ticket.clone(),
        host: job.host.clone(),
        failure,
    }
}

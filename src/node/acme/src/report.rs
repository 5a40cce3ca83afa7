//! Delivery of reports to the cluster.

use crate::error::Error;
use futures_util::future::BoxFuture;
use peer_model::https::AcmeReport;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The pause before a report is repeated.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The receiver of the issuer's reports.
pub trait Cluster: Send + Sync {
    /// Submits a report once. It is safe to submit the same report again.
    fn submit(&self, report: AcmeReport) -> BoxFuture<'_, Result<(), SubmitError>>;
}

/// The reason why the cluster has not confirmed a report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SubmitError {
    /// The cluster has not decided. The issuer repeats the report.
    Undecided,
    /// The attempt has ended, or this node can no longer report.
    Outdated,
    /// The cluster has refused the report for this reason.
    Refused(String),
}

/// Repeats a report until the cluster has decided on it, or until `stop` is cancelled.
pub async fn deliver(
    cluster: &dyn Cluster,
    report: AcmeReport,
    stop: &CancellationToken,
) -> Result<(), Error> {
    let delivery = async {
        loop {
            match cluster.submit(report.clone()).await {
                Ok(()) => return Ok(()),
                Err(SubmitError::Outdated) => return Err(Error::Cancelled),
                Err(SubmitError::Refused(reason)) => return Err(Error::NotStored(reason)),
                Err(SubmitError::Undecided) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    };

    let result = stop.run_until_cancelled(delivery).await;
    result.unwrap_or(Err(Error::Cancelled))
}

//! Connects the issuer of certificates to the event loop.

use futures_util::future::BoxFuture;
use peer_acme::{Cluster, Issuer, SubmitError};
use peer_core::io::{Request, RequestError};
use peer_model::https::{AcmeReport, TlsError};
use peer_operations::agent_handle::AgentHandle;
use std::sync::Arc;
use tokio::runtime::Handle;

/// Creates the issuer. Its jobs run on the current runtime.
pub fn start(agent: AgentHandle) -> Issuer {
    Issuer::new(Arc::new(Reporter { agent }), Handle::current())
}

/// Submits the issuer's reports as the agent's own requests.
struct Reporter {
    agent: AgentHandle,
}

impl Cluster for Reporter {
    fn submit(&self, report: AcmeReport) -> BoxFuture<'_, Result<(), SubmitError>> {
        Box::pin(async move {
            let request = Request::ReportAcme(Box::new(report));
            match self.agent.request(request).await {
                Ok(_) => Ok(()),
                Err(error) => Err(classify(&error)),
            }
        })
    }
}

fn classify(error: &RequestError) -> SubmitError {
    match error {
        RequestError::NoQuorum { .. }
        | RequestError::OutcomeUnknown { .. }
        | RequestError::DiskFailing { .. }
        | RequestError::KeyUnavailable(_)
        | RequestError::SettingsMissing => SubmitError::Undecided,
        RequestError::Tls(TlsError::JobOutdated)
        | RequestError::Stopping
        | RequestError::NodeRemoved
        | RequestError::WorkerNode => SubmitError::Outdated,
        error => SubmitError::Refused(error.to_string()),
    }
}

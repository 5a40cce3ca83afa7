//! The task that passes the leader's jobs to the issuer of certificates, and its reports back.

use futures_util::future::BoxFuture;
use peer_acme::{Cluster, Issuer, SubmitError};
use peer_core::io::{Request, RequestError};
use peer_core::work::WorkKind;
use peer_io_util::task;
use peer_model::https::{AcmeReport, TlsError};
use peer_operations::agent_handle::AgentHandle;
use std::sync::Arc;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Controls the issuer's task. The agent waits for its end, because a job may have DNS records to
/// remove.
pub struct IssuerTask {
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl IssuerTask {
    /// Starts the task on the current runtime. It also ends when `agent_stop` is cancelled.
    pub fn start(agent: AgentHandle, agent_stop: &CancellationToken) -> Self {
        let stop = agent_stop.child_token();
        let task = task::spawn(run(agent, stop.clone()));
        Self { stop, task }
    }

    /// Cancels all jobs, and starts no others.
    pub fn cancel(&self) {
        self.stop.cancel();
    }

    /// Cancels all jobs, and waits a few seconds at most for them to end.
    pub async fn stop(self) {
        self.cancel();

        // A panic of the task has already been logged.
        let _ = self.task.await;
    }
}

async fn run(agent: AgentHandle, stop: CancellationToken) {
    let mut work = agent.subscribe(WorkKind::Certificates, |query| query.acme_jobs());
    let mut issuer = Issuer::new(Arc::new(Reporter { agent }), Handle::current());

    while let Some(Ok(jobs)) = stop.run_until_cancelled(work.next(None)).await {
        issuer.update(jobs);
    }
    issuer.stop().await;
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

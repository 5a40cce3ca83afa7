//! The issuer: gets certificates from an ACME certificate authority (CA), as in RFC 8555.
//!
//! The *core*, which is the agent's state machine, decides which jobs run, and stores their
//! results. [`peer_model::https`] defines the jobs and the reports. The issuer stores nothing, and
//! never repeats a failed job.
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms.
//!
//! - `job` runs one job with `account`, `order` or `renewal`, and `report` delivers its result.
//! - `jws` signs the requests of `new_account` and `key_change`, which instant-acme cannot send.
//! - `client` is the HTTPS client, and `hook` runs the operator's program for DNS challenges.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O"
)]

mod account;
mod client;
mod error;
mod hook;
mod job;
mod jws;
mod key_change;
mod new_account;
mod order;
mod renewal;
mod report;
#[cfg(test)]
mod tests;

pub use report::{Cluster, SubmitError};

use hyper_util::client::proxy::matcher::Matcher;
use job::JobRunner;
use peer_model::https::{AcmeJob, JobId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

/// How long a stopping issuer waits for its jobs, which may have DNS records to remove.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs the leader's ACME jobs. It does nothing while it has none.
pub struct Issuer {
    cluster: Arc<dyn Cluster>,
    proxies: Arc<Matcher>,
    runtime: Handle,
    /// The latest set, including the jobs that have ended. A dropped guard cancels its job.
    jobs: BTreeMap<JobId, DropGuard>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Issuer {
    /// Creates an issuer whose jobs run on `runtime`. It uses the proxy in `HTTPS_PROXY`, if any.
    pub fn new(cluster: Arc<dyn Cluster>, runtime: Handle) -> Self {
        Self {
            cluster,
            proxies: Arc::new(Matcher::from_env()),
            runtime,
            jobs: BTreeMap::new(),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
        }
    }

    /// Starts the jobs that the previous set lacked, and cancels those that this one lacks.
    pub fn update(&mut self, jobs: Vec<AcmeJob>) {
        let mut previous = std::mem::take(&mut self.jobs);
        for job in jobs {
            let id = job.id();
            let guard = match previous.remove(&id) {
                Some(guard) => guard,
                None => self.start(job),
            };
            self.jobs.insert(id, guard);
        }

        // This cancels the remaining jobs.
        drop(previous);
    }

    fn start(&self, job: AcmeJob) -> DropGuard {
        let cancel = self.stop.child_token();
        let runner = JobRunner {
            cluster: self.cluster.clone(),
            proxies: self.proxies.clone(),
            cancel: cancel.clone(),
            stop: self.stop.clone(),
        };

        self.tasks
            .spawn_on(Box::pin(runner.run(job)), &self.runtime);
        cancel.drop_guard()
    }

    /// Cancels all jobs and their reports, and waits a few seconds at most for them to end.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.tasks.close();

        let ended = tokio::time::timeout(STOP_TIMEOUT, self.tasks.wait()).await;
        if ended.is_err() {
            tracing::warn!("an ACME job has not ended: the DNS hook may leave a TXT record");
        }
    }
}

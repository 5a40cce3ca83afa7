//! The measurement of one attempt to forward an HTTP request during a canary release.
//!
//! It decides whether the task is responsible for the result, and then adds it to the task's
//! [`TaskCounters`].

use super::{RequestOutcome, TaskCounters};
use crate::client_end::ClientEnd;
use crate::upload_watch::{UploadStatus, UploadWatch};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// One attempt to forward an HTTP request. It is counted at most once, and it does nothing on a
/// port without a canary release.
///
/// An attempt that is dropped, because its client has given up, counts as unfinished. The time that
/// the client takes for its body is not counted.
#[derive(Default)]
pub struct Attempt(Option<PendingAttempt>);

struct PendingAttempt {
    counters: Arc<TaskCounters>,
    started: Instant,
    /// The time until the response's headers, once they have arrived.
    latency: Option<Duration>,
    /// Shows whether the client has closed its side of the connection. `watch_client` sets it.
    client: Option<Arc<ClientEnd>>,
    /// `None` unless the request's body is streamed.
    upload: Option<Arc<UploadWatch>>,
}

impl Attempt {
    /// Starts the measurement, if there are `counters`.
    pub fn start(counters: Option<Arc<TaskCounters>>) -> Self {
        // The inner `None` means that there is nothing to count, now or any more.
        Self(counters.map(|counters| PendingAttempt {
            counters,
            started: Instant::now(),
            latency: None,
            client: None,
            upload: None,
        }))
    }

    /// Takes the client's connection and its streamed body into account.
    pub fn watch_client(&mut self, client: &Arc<ClientEnd>, upload: Option<&Arc<UploadWatch>>) {
        if let Some(pending) = &mut self.0 {
            pending.client = Some(client.clone());
            pending.upload = upload.cloned();
        }
    }

    /// Returns for how long the task has delayed the response, or `None` once that is counted.
    pub fn waited(&self) -> Option<Duration> {
        self.0.as_ref().map(PendingAttempt::latency)
    }

    /// Returns true if the attempt has yet to be counted.
    pub fn is_pending(&self) -> bool {
        self.0.is_some()
    }

    /// Records that the response's headers have arrived, which fixes the latency. Use it if the
    /// result still depends on the body. If the attempt is then dropped, it counts as unfinished.
    pub fn record_headers(&mut self) {
        if let Some(pending) = &mut self.0 {
            pending.latency = Some(pending.latency());
        }
    }

    /// Counts a result that the task has returned.
    pub fn finish(&mut self, outcome: RequestOutcome) {
        if let Some(pending) = self.0.take() {
            pending.counters.requests.add(pending.latency(), outcome);
        }
    }

    /// Like `finish`, for a request whose response has not begun. It goes to the task's separate
    /// counters for unanswered requests.
    pub fn finish_unanswered(&mut self, outcome: RequestOutcome) {
        if let Some(pending) = self.0.take() {
            let counters = pending.counters.unanswered();
            counters.add(pending.latency(), outcome);
        }
    }

    /// Counts a failure of the connection to the task, or of its stream.
    pub fn finish_broken(&mut self) {
        let Some(pending) = &self.0 else {
            return;
        };

        let has_headers = pending.latency.is_some();
        let outcome = match pending.upload_status() {
            // The client's body caused the failure.
            UploadStatus::Incomplete | UploadStatus::TooLarge => {
                self.discard();
                return;
            }
            // Servers give up on a client that is too slow, or that has closed its side.
            UploadStatus::AwaitingClient if !has_headers => RequestOutcome::Unfinished,
            _ if pending.has_client_closed() => RequestOutcome::Unfinished,
            _ => RequestOutcome::Error,
        };

        if has_headers {
            self.finish(outcome);
        } else {
            self.finish_unanswered(outcome);
        }
    }

    /// Counts a failure to connect as an error, if the task caused it.
    pub fn fail_to_connect(&mut self, error: &io::Error) {
        let Some(pending) = &self.0 else {
            return;
        };

        if pending.counters.is_caused_by_task(error) {
            self.finish(RequestOutcome::Error);
        } else {
            self.discard();
        }
    }

    /// Ends the measurement without counting it, because the task did not cause the result.
    pub fn discard(&mut self) {
        self.0 = None;
    }
}

impl PendingAttempt {
    /// Returns the time for which the task has delayed the response's headers. The time up to the
    /// client's last delay of its body does not count.
    fn latency(&self) -> Duration {
        self.latency.unwrap_or_else(|| match self.upload_status() {
            UploadStatus::Undelayed => self.started.elapsed(),
            UploadStatus::ResumedAt(resumed) => resumed.elapsed(),
            // The client still delays its body, or has broken it.
            _ => Duration::ZERO,
        })
    }

    fn upload_status(&self) -> UploadStatus {
        let status = self.upload.as_ref().map(|upload| upload.status());
        status.unwrap_or_default()
    }

    fn has_client_closed(&self) -> bool {
        self.client.as_ref().is_some_and(|end| end.has_sent_fin())
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        let Some(pending) = &self.0 else {
            return;
        };

        let has_headers = pending.latency.is_some();
        if has_headers {
            self.finish(RequestOutcome::Unfinished);
            return;
        }

        // A task need not respond to a request that its client has not completed.
        if let UploadStatus::Undelayed | UploadStatus::ResumedAt(_) = pending.upload_status() {
            self.finish_unanswered(RequestOutcome::Unfinished);
        }
    }
}

//! The signals with which the client starts its command, keeps it alive and cancels it.

use crate::client::{ApiResult, Client};
use crate::console::Console;
use crate::jobs::{self, RunRef};
use peer_api_types::{ErrorCode, RunSignal, SignalRun};
use peer_model::limits::RUN_CLIENT_TIMEOUT;
use serde::de::IgnoredAny;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The time between two keep-alive signals. It leaves room for retries before the leader stops the
/// command after [`RUN_CLIENT_TIMEOUT`].
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
/// The pause after a keep-alive signal that has failed.
const KEEP_ALIVE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long a keep-alive signal or a cancellation may take.
const SIGNAL_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends the signals of one run.
pub struct SignalSender<'a> {
    pub reference: &'a RunRef,
    pub client: &'a Client,
}

impl SignalSender<'_> {
    /// Lets the prepared task start.
    pub async fn start(&self) -> ApiResult<()> {
        self.send(RunSignal::Start, self.client).await
    }

    /// Sends keep-alive signals until the future is dropped.
    pub async fn keep_alive(&self) -> ! {
        loop {
            sleep(KEEP_ALIVE_INTERVAL).await;
            while !self.try_keep_alive().await {
                sleep(KEEP_ALIVE_RETRY_INTERVAL).await;
            }
        }
    }

    /// Cancels the command. Returns true if the cluster has confirmed that.
    pub async fn cancel(&self, console: &mut Console) -> bool {
        let client = self.client.without_retries();
        let request = jobs::cancel(&self.reference.job_id, self.reference.number, &client);
        match timeout(SIGNAL_TIMEOUT, request).await {
            Ok(Ok(())) => return true,
            // The command has already ended, or was removed.
            Ok(Err(error)) if error.is(ErrorCode::Conflict) || error.is_not_found() => {
                return false;
            }
            _ => {}
        }

        console.warn(&format!(
            "cannot cancel {}: if it still runs, the leader stops it after {} s without this \
             client",
            self.reference.job,
            RUN_CLIENT_TIMEOUT.as_secs()
        ));
        false
    }

    /// Sends one keep-alive signal. Returns true if the cluster has confirmed it in time.
    async fn try_keep_alive(&self) -> bool {
        let client = self.client.without_retries();
        let result = timeout(SIGNAL_TIMEOUT, self.send(RunSignal::KeepAlive, &client)).await;
        matches!(result, Ok(Ok(())))
    }

    async fn send(&self, signal: RunSignal, client: &Client) -> ApiResult<()> {
        let path = jobs::endpoint(&self.reference.job_id, "signal");
        let _: IgnoredAny = client.post(&path, &SignalRun { signal }).await?;
        Ok(())
    }
}

//! The operation that stops a task's container, and kills it after the grace period.

use super::errors::{ignore_already_done, status};
use super::{CALL_TIMEOUT, DockerEngine, OwnedContainer, POLL_INTERVAL, events, observe};
use crate::refused;
use bollard::query_parameters::{
    KillContainerOptionsBuilder, StopContainerOptionsBuilder, WaitContainerOptions,
};
use futures_util::StreamExt;
use peer_io_util::task;
use peer_model::engine::{ContainerOwner, OpError};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// Time allowed beyond the grace period for the engine to stop a container.
const STOP_MARGIN: Duration = Duration::from_secs(10);
impl DockerEngine {
    /// Stops a container. Returns as soon as it has exited, unless it holds resources that the
    /// engine releases only in its cleanup. See [`events`].
    pub(super) async fn stop(
        &self,
        owner: ContainerOwner,
        name: &str,
        signal: Option<&str>,
        grace: Duration,
    ) -> Result<(), OpError> {
        let Some(container) = self.find(owner, name).await? else {
            return Ok(());
        };
        if !container.is_running() {
            return Ok(());
        }

        // `None` selects the engine's stop request, which sends the container's configured signal.
        let signal = signal
            .filter(|requested| !container.has_stop_signal(requested))
            .map(str::to_owned);
        let engine = self.clone();
        let id = container.id.clone();
        let stop = async move { engine.stop_and_wait(&id, signal.as_deref(), grace).await };

        let result = if events::holds_resources_after_exit(&container.inspect) {
            stop.await
        } else {
            let started = observe::started_at(&container.inspect);
            // Spawn the stop request so that the engine's cleanup continues after the `die` event.
            let mut stop = task::spawn(stop);
            tokio::select! {
                result = &mut stop => result.map_err(refused).and_then(|stopped| stopped),
                () = self.inner.exits.wait_for_exit(&container.id, started) => Ok(()),
            }
        };

        self.inner.cache.invalidate(&container.id);
        result
    }

    /// Stops a container and waits until the engine has finished its cleanup.
    pub(super) async fn stop_and_wait(
        &self,
        id: &str,
        signal: Option<&str>,
        grace: Duration,
    ) -> Result<(), OpError> {
        match signal {
            Some(signal) => self.stop_with_signal(id, signal, grace).await?,
            None => {
                let seconds = grace
                    .as_millis()
                    .div_ceil(1000)
                    .try_into()
                    .unwrap_or(i32::MAX);
                let options = StopContainerOptionsBuilder::default().t(seconds).build();
                let client = self.client(grace + STOP_MARGIN)?;
                ignore_already_done(client.stop_container(id, Some(options)).await)?;
            }
        }

        self.await_exit(id).await
    }

    /// Stops a container with a signal other than its configured one. The stop endpoint supports
    /// this only since API 1.42.
    async fn stop_with_signal(
        &self,
        id: &str,
        signal: &str,
        grace: Duration,
    ) -> Result<(), OpError> {
        self.kill(id, signal).await?;

        let client = self.client(grace + STOP_MARGIN)?;
        // The stream yields an error for a non-zero exit code, so any item means that the container
        // has exited.
        let mut exit = client
            .wait_container(id, None::<WaitContainerOptions>)
            .boxed();
        if timeout(grace, exit.next()).await.is_err() {
            self.kill(id, "SIGKILL").await?;
        }
        Ok(())
    }

    pub(super) async fn kill(&self, id: &str, signal: &str) -> Result<(), OpError> {
        let options = KillContainerOptionsBuilder::default()
            .signal(signal)
            .build();
        let client = self.client(CALL_TIMEOUT)?;
        match client.kill_container(id, Some(options)).await {
            // No longer running.
            Err(error) if status(&error) == Some(409) => Ok(()),
            other => ignore_already_done(other),
        }
    }

    /// Polls until the container is no longer running. The engine responds to a stop before it
    /// records the exit.
    async fn await_exit(&self, id: &str) -> Result<(), OpError> {
        let deadline = Instant::now() + STOP_MARGIN;
        loop {
            match self.inspect(id).await? {
                Some(inspect) if observe::is_running(&inspect) => {}
                _ => return Ok(()),
            }

            if Instant::now() >= deadline {
                return Err(OpError::TimedOut(
                    "the container is still running after SIGKILL".to_owned(),
                ));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl OwnedContainer {
    /// Returns whether `signal` is the container's configured stop signal.
    fn has_stop_signal(&self, signal: &str) -> bool {
        let configured = self
            .inspect
            .config
            .as_ref()
            .and_then(|c| c.stop_signal.as_deref())
            .filter(|s| !s.is_empty());
        signal_name(configured.unwrap_or("SIGTERM")) == signal_name(signal)
    }
}

/// Normalizes a signal, so that "SIGTERM", "term" and "15" compare equal. Uncommon numbers are left
/// unchanged.
pub(super) fn signal_name(text: &str) -> String {
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    match name {
        "1" => "HUP",
        "2" => "INT",
        "3" => "QUIT",
        "9" => "KILL",
        "10" => "USR1",
        "12" => "USR2",
        "15" => "TERM",
        other => other,
    }
    .to_owned()
}

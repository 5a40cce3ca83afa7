//! Channel handle to the agent loop, for write requests and read-only queries.

use peer_core::Core;
use peer_core::io::{Reply, Request, RequestError};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio_util::task::AbortOnDropHandle;
use tracing::Span;

/// Limits the queries whose results have not been received yet. The loop has its own thread, so it
/// could otherwise copy the cluster's state for every client before the first handler has run. Those
/// handlers would then all be queued ahead of the data plane.
const MAX_CONCURRENT_QUERIES: usize = 4;

/// A read-only function of the core. It runs inside the agent loop, so it must be fast.
pub type CoreQuery = Box<dyn FnOnce(&Core) + Send>;

/// A message to the agent loop.
pub enum Command {
    /// A write request, the caller's tracing span for logging its outcome, and the reply channel.
    Request(Request, Span, oneshot::Sender<Reply>),
    /// A read-only query.
    Query(CoreQuery),
}

/// Sends commands to the agent loop. Cheap to clone. Every call fails once the agent has stopped.
#[derive(Clone)]
pub struct AgentHandle {
    commands: mpsc::Sender<Command>,
    query_slots: Arc<Semaphore>,
    condition: Arc<AgentCondition>,
}

/// Problems that the agent loop detects outside the core.
#[derive(Default)]
pub struct AgentCondition {
    warnings: Mutex<Vec<String>>,
    failure: OnceLock<RequestError>,
}

impl AgentCondition {
    /// Replaces the warnings for `peer status`, and returns the previous ones.
    pub fn replace_warnings(&self, warnings: Vec<String>) -> Vec<String> {
        std::mem::replace(&mut self.warnings.lock().unwrap_or_else(PoisonError::into_inner), warnings)
    }

    /// Returns the current warnings.
    pub fn warnings(&self) -> Vec<String> {
        self.warnings.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sets the error of all commands that the loop drops from now on. Only the first call has an
    /// effect.
    pub fn fail(&self, error: RequestError) {
        self.failure.get_or_init(|| error);
    }
}

impl AgentHandle {
    /// Wraps the sending end of the agent's command channel.
    pub fn new(commands: mpsc::Sender<Command>) -> Self {
        Self { commands, query_slots: Arc::new(Semaphore::new(MAX_CONCURRENT_QUERIES)), condition: Arc::default() }
    }

    /// Returns the problems that the agent loop reports.
    pub fn condition(&self) -> &Arc<AgentCondition> {
        &self.condition
    }

    /// Submits a write request and waits for the result.
    pub async fn request(&self, request: Request) -> Reply {
        let (reply, receiver) = oneshot::channel();
        self.send(Command::Request(request, Span::current(), reply)).await?;
        receiver.await.map_err(|_| self.failure())?
    }

    /// Runs `query` inside the agent loop and returns its result. `query` must be fast.
    pub async fn query<T: Send + 'static>(
        &self,
        query: impl FnOnce(&Core) -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let (reply, receiver) = oneshot::channel();
        let query: CoreQuery = Box::new(move |core| {
            // The caller may stop waiting before or during the query.
            if !reply.is_closed() {
                let _ = reply.send(query(core));
            }
        });
        // A separate task holds the slot, because a caller with a slow client may stop polling.
        let handle = self.clone();
        let task = AbortOnDropHandle::new(tokio::spawn(async move {
            let _slot = handle.query_slots.acquire().await.ok()?;
            handle.send(Command::Query(query)).await.ok()?;
            receiver.await.ok()
        }));
        task.await.ok().flatten().ok_or_else(|| self.failure())
    }

    async fn send(&self, command: Command) -> Result<(), RequestError> {
        self.commands.send(command).await.map_err(|_| self.failure())
    }

    fn failure(&self) -> RequestError {
        self.condition.failure.get().cloned().unwrap_or(RequestError::Stopping)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::time::Duration;

    #[tokio::test(start_paused = true)]
    async fn queries_are_limited_and_stalled_callers_hold_no_slot() {
        let (commands, mut queue) = mpsc::channel(100);
        let handle = AgentHandle::new(commands);
        let mut callers: Vec<_> = (0..2 * MAX_CONCURRENT_QUERIES).map(|_| Box::pin(handle.query(|_| ()))).collect();
        assert!(callers.iter_mut().all(|caller| caller.now_or_never().is_none()));
        for _ in 0..2 {
            // The paused clock advances only when all tasks are idle.
            tokio::time::sleep(Duration::from_secs(1)).await;
            assert_eq!(queue.len(), MAX_CONCURRENT_QUERIES);
            while queue.try_recv().is_ok() {}
        }
    }
}

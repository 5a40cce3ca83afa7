//! Channel handle to the agent loop, for write requests and read-only queries.

use peer_core::Core;
use peer_core::io::{Reply, Request, RequestError};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use tokio::sync::{mpsc, oneshot};
use tracing::Span;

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
        Self { commands, condition: Arc::default() }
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
            // The caller may have stopped waiting.
            let _ = reply.send(query(core));
        });
        self.send(Command::Query(query)).await?;
        receiver.await.map_err(|_| self.failure())
    }

    async fn send(&self, command: Command) -> Result<(), RequestError> {
        self.commands.send(command).await.map_err(|_| self.failure())
    }

    fn failure(&self) -> RequestError {
        self.condition.failure.get().cloned().unwrap_or(RequestError::Stopping)
    }
}

//! Channel handle to the agent loop, for write requests and read-only queries.

use peer_core::Core;
use peer_core::io::{Refused, Reply, Request};
use tokio::sync::{mpsc, oneshot};
use tracing::Span;

/// A read-only function of the core. It runs inside the agent loop, so it must be fast.
pub type Question = Box<dyn FnOnce(&Core) + Send>;

/// A message to the agent loop.
pub enum Command {
    /// A write request, the caller's tracing span for logging its outcome, and the reply channel.
    Request(Request, Span, oneshot::Sender<Reply>),
    /// A read-only query.
    Question(Question),
}

/// Sends commands to the agent loop. Cheap to clone. Every call fails once the agent has stopped.
#[derive(Clone)]
pub struct AgentHandle {
    commands: mpsc::Sender<Command>,
}

impl AgentHandle {
    /// Wraps the sending end of the agent's command channel.
    pub fn new(commands: mpsc::Sender<Command>) -> Self {
        Self { commands }
    }

    /// Submits a write request and waits for the result.
    pub async fn request(&self, request: Request) -> Reply {
        let (reply, answer) = oneshot::channel();
        self.send(Command::Request(request, Span::current(), reply)).await?;
        answer.await.map_err(|_| stopped())?
    }

    /// Runs `query` inside the agent loop and returns its result. `query` must be fast.
    pub async fn query<T: Send + 'static>(
        &self,
        question: impl FnOnce(&Core) -> T + Send + 'static,
    ) -> Result<T, Refused> {
        let (reply, answer) = oneshot::channel();
        let question: Question = Box::new(move |core| {
            // The caller may have stopped waiting.
            let _ = reply.send(question(core));
        });
        self.send(Command::Question(question)).await?;
        answer.await.map_err(|_| stopped())
    }

    async fn send(&self, command: Command) -> Result<(), Refused> {
        self.commands.send(command).await.map_err(|_| stopped())
    }
}

fn stopped() -> Refused {
    Refused::Unavailable("the agent is stopping".to_owned())
}

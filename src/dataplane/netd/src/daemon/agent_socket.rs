//! The task that accepts the agent's connection, and passes its requests to the main loop.

use super::RETRY_BACKOFF;
use crate::process::{self, Resources};
use crate::protocol::{Connection, Report, Reporter, Request};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixListener;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

/// Pings get no response once the main loop has been stuck for this long. The agent then starts a
/// new daemon.
const STALL_LIMIT: Duration = Duration::from_secs(120);

/// A message to the main loop.
pub(super) enum Input {
    /// An agent has connected. The following requests come from it.
    Agent(Reporter),
    Request(Request),
}

/// The socket for agents, and what its task needs.
pub(super) struct AgentSocket {
    pub listener: UnixListener,
    pub resources: Arc<Resources>,
    pub identity: String,
    /// The lines of the daemon's log.
    pub warnings: mpsc::Receiver<String>,
    pub inputs: mpsc::UnboundedSender<Input>,
    /// When the main loop has last updated the kernel. It does so every few seconds.
    pub last_progress: watch::Receiver<Instant>,
}

/// Serves the agent that connected last. Pings are answered here, so that a busy main loop does not
/// delay them.
pub(super) async fn serve_agents(socket: AgentSocket) {
    let AgentSocket {
        listener,
        resources,
        identity,
        mut warnings,
        inputs,
        last_progress,
    } = socket;

    let mut agent: Option<Connection<Report, Request>> = None;
    loop {
        let is_connected = agent.is_some();
        tokio::select! {
            accepted = listener.accept() => {
                let Ok((mut stream, _)) = accepted else {
                    sleep(RETRY_BACKOFF.first).await;
                    continue;
                };
                if !process::is_trusted(&stream) {
                    continue;
                }
                if resources.send(&mut stream, &identity).await.is_err() {
                    continue;
                }

                let connection = agent.insert(Connection::new(stream));
                let _ = inputs.send(Input::Agent(Reporter(connection.outgoing.clone())));
            }
            request = async { agent.as_mut()?.incoming.recv().await }, if is_connected => {
                match request {
                    Some(Request::Ping) if last_progress.borrow().elapsed() > STALL_LIMIT => {}
                    Some(Request::Ping) => send_if_connected(agent.as_ref(), Report::Pong),
                    Some(request) => {
                        let _ = inputs.send(Input::Request(request));
                    }
                    None => agent = None,
                }
            }
            Some(line) = warnings.recv(), if is_connected => {
                send_if_connected(agent.as_ref(), Report::Warning(line));
            }
        }
    }
}

fn send_if_connected(agent: Option<&Connection<Report, Request>>, report: Report) {
    if let Some(agent) = agent {
        let _ = agent.outgoing.send(report);
    }
}

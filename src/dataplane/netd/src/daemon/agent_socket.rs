//! The task that accepts the agent's connection, and passes its requests to the main loop.

use super::RETRY_BACKOFF;
use crate::process::{self, Resources};
use crate::protocol::{Connection, Report, Reporter, Request};
use std::sync::Arc;
use tokio::net::UnixListener;
use tokio::sync::mpsc;
use tokio::time::sleep;

/// A message to the main loop.
pub(super) enum Input {
    /// An agent has connected. The following requests come from it.
    Agent(Reporter),
    Request(Request),
}

/// Serves the agent that connected last. Pings are answered here, so that a busy main loop does not
/// delay them.
pub(super) async fn serve_agents(
    listener: UnixListener,
    resources: Arc<Resources>,
    identity: String,
    mut warnings: mpsc::Receiver<String>,
    inputs: mpsc::UnboundedSender<Input>,
) {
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

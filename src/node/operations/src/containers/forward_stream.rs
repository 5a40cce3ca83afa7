//! The stream that carries one TCP connection from a full node to a port of a task.
//!
//! The client names a task and a port, and the server responds with its status. The connection's
//! bytes follow, and each direction ends on its own. The request has no address: the server
//! connects only to the container of one of its own tasks. The response has no text, because the
//! server may be a hostile worker.

use super::stream::{Duplex, wait_for_demotion};
use crate::agent_handle::AgentHandle;
use peer_engine::{AnyEngine, TaskPortError};
use peer_model::engine::ContainerOwner;
use peer_model::ids::{NodeId, TaskId};
use peer_transport::stream::{Client, FrameLimits, Protocol, Server, StreamError, StreamKind};
use peer_transport::{Net, RecvStream, SendStream};
use serde::{Deserialize, Serialize};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::copy_bidirectional;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// Maximum number of connections that a node forwards for its API clients, and also for other
/// nodes. It leaves half of the TCP API's connections to other requests.
pub const MAX_FORWARDS: usize = 128;
/// Timeout for finding the container and connecting to its port.
const PORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for opening a stream and receiving its status.
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);

/// The protocol of a forward stream.
struct ForwardProtocol;

impl Protocol for ForwardProtocol {
    const KIND: StreamKind = StreamKind::Forward;
    const REQUEST_LIMITS: FrameLimits = FrameLimits {
        max_bytes: 64,
        timeout: OPEN_TIMEOUT,
    };
    const RESPONSE_LIMITS: FrameLimits = Self::REQUEST_LIMITS;

    type Request = TaskPort;
    type Response = ServerStatus;
}

/// A TCP port of a task.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct TaskPort {
    /// The task's id.
    pub task: TaskId,
    /// The port inside the task's container.
    pub port: u16,
}

/// The server's response. The connection's bytes follow only after `Connected`.
#[derive(Serialize, Deserialize)]
enum ServerStatus {
    Connected,
    Failed(PortFailure),
}

/// The reason why the task's node has not connected to the port.
#[derive(Debug, Serialize, Deserialize, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum PortFailure {
    #[error("connection refused: check that the task listens on this port")]
    Refused,
    #[error("the node cannot reach the container: see the log of its agent")]
    Unreachable,
    #[error("timed out: check the task and the node's Docker Engine")]
    TimedOut,
    #[error("the task has no running container: try again")]
    NotRunning,
    #[error("the node already serves {MAX_FORWARDS} forwarded connections: close some")]
    Busy,
}

/// The reason why there is no connection to a task's port.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ForwardError {
    #[error(transparent)]
    Port(#[from] PortFailure),
    #[error("the node did not respond ({0}): check its state and version in peer node ls")]
    Stream(#[from] StreamError),
}

/// Connects to the ports of any node's tasks, and serves the forward streams of other nodes. Cheap
/// to clone.
#[derive(Clone)]
pub struct ForwardService {
    engine: AnyEngine,
    owner: ContainerOwner,
    agent: AgentHandle,
    net: Net,
    client_slots: Arc<Semaphore>,
    stream_slots: Arc<Semaphore>,
}

impl ForwardService {
    /// Creates the service for the node in `owner`.
    pub fn new(engine: AnyEngine, owner: ContainerOwner, agent: AgentHandle, net: Net) -> Self {
        Self {
            engine,
            owner,
            agent,
            net,
            client_slots: Arc::new(Semaphore::new(MAX_FORWARDS)),
            stream_slots: Arc::new(Semaphore::new(MAX_FORWARDS)),
        }
    }

    /// Serves a forward stream of the full node `from`.
    pub async fn serve(&self, from: NodeId, send: SendStream, recv: RecvStream) {
        let stopped = send.stopped();
        let client_gone = async {
            // A client that has received all output is not gone. It may still send, after the
            // task's half-close.
            let has_received_all = matches!(stopped.await, Ok(None));
            if has_received_all {
                std::future::pending::<()>().await;
            }
        };

        let mut server = Server::<ForwardProtocol>::new(send, recv);
        let Ok(target) = server.receive().await else {
            return;
        };

        // A response fails only if the client is gone.
        let Ok(_permit) = self.stream_slots.try_acquire() else {
            let _ = server
                .respond(&ServerStatus::Failed(PortFailure::Busy))
                .await;
            return;
        };
        let mut connection = match self.connect_locally(target).await {
            Ok(connection) => connection,
            Err(failure) => {
                let _ = server.respond(&ServerStatus::Failed(failure)).await;
                return;
            }
        };
        if server.respond(&ServerStatus::Connected).await.is_err() {
            return;
        }

        tokio::select! {
            () = client_gone => {}
            () = wait_for_demotion(&self.agent, from) => {}
            _ = copy_bidirectional(&mut server.stream, &mut connection) => {}
        }
    }

    /// Reserves one of the connections for API clients. Returns `None` if all are in use.
    pub fn reserve(&self) -> Option<OwnedSemaphorePermit> {
        self.client_slots.clone().try_acquire_owned().ok()
    }

    /// Connects to a port of a task on `node`, which may be the local node.
    pub async fn connect(
        &self,
        node: NodeId,
        addr: SocketAddr,
        target: TaskPort,
    ) -> Result<Box<dyn Duplex>, ForwardError> {
        let connection: Box<dyn Duplex> = if node == self.owner.node {
            Box::new(self.connect_locally(target).await?)
        } else {
            let opened = timeout(OPEN_TIMEOUT, self.open(node, addr, target)).await;
            opened.map_err(|_| StreamError::TimedOut(OPEN_TIMEOUT))??
        };

        self.agent.condition().count_port_forward();
        Ok(connection)
    }

    /// Opens a stream to another node.
    async fn open(
        &self,
        node: NodeId,
        addr: SocketAddr,
        target: TaskPort,
    ) -> Result<Box<dyn Duplex>, ForwardError> {
        let mut client = Client::<ForwardProtocol>::open(&self.net, node, addr).await?;

        match client.request(&target).await? {
            ServerStatus::Connected => Ok(Box::new(client.stream)),
            ServerStatus::Failed(failure) => Err(failure.into()),
        }
    }

    async fn connect_locally(&self, target: TaskPort) -> Result<TcpStream, PortFailure> {
        let TaskPort { task, port } = target;
        let connecting = self.engine.connect_to_task(self.owner, task, port);

        match timeout(PORT_TIMEOUT, connecting).await {
            Ok(Ok(connection)) => {
                // Without this option, the connection is only slower.
                let _ = connection.set_nodelay(true);
                Ok(connection)
            }
            Ok(Err(TaskPortError::NotRunning)) => Err(PortFailure::NotRunning),
            Ok(Err(TaskPortError::Connect(error)))
                if error.kind() == io::ErrorKind::ConnectionRefused =>
            {
                Err(PortFailure::Refused)
            }
            Ok(Err(error)) => {
                tracing::warn!(%task, port, %error, "cannot forward a connection to a task");
                Err(PortFailure::Unreachable)
            }
            Err(_) => Err(PortFailure::TimedOut),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forward_stream_matches_golden_bytes() {
        let request = TaskPort {
            task: TaskId::from_u128(1),
            port: 5432,
        };
        let statuses = [
            ("Connected", ServerStatus::Connected),
            ("Failed", ServerStatus::Failed(PortFailure::Busy)),
        ];
        let failures = [
            ("Refused", PortFailure::Refused),
            ("Unreachable", PortFailure::Unreachable),
            ("TimedOut", PortFailure::TimedOut),
            ("NotRunning", PortFailure::NotRunning),
            ("Busy", PortFailure::Busy),
        ];
        peer_golden::check("forward-stream.txt", |golden| {
            golden.value("TaskPort", &request);
            golden.variants("ServerStatus", &statuses);
            golden.variants("PortFailure", &failures);
        });
    }
}

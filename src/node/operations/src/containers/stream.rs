//! The stream that carries one HTTP connection from a full node to the engine of another node.
//!
//! The client sends an empty request, and the server responds with its status. HTTP/1.1 follows.
//! The server passes a request to its engine only if the route is listed and the container belongs
//! to one of its own tasks.

mod task_engine;

use crate::agent_handle::AgentHandle;
use futures_util::future::BoxFuture;
use peer_model::engine::ContainerOwner;
use peer_model::ids::NodeId;
use peer_model::trust::Role;
use peer_transport::stream::{Client, FrameLimits, Protocol, Server, StreamError, StreamKind};
use peer_transport::{Net, RecvStream, SendStream};
use serde::{Deserialize, Serialize};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

pub use task_engine::TaskEngine;

/// Maximum number of concurrent streams from other nodes.
const MAX_STREAMS: usize = 256;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the server checks that the client is still a full node.
const ROLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The protocol of a container stream.
struct ContainerProtocol;

impl Protocol for ContainerProtocol {
    const KIND: StreamKind = StreamKind::Containers;
    const REQUEST_LIMITS: FrameLimits = FrameLimits {
        max_bytes: 16,
        timeout: CONNECT_TIMEOUT,
    };
    const RESPONSE_LIMITS: FrameLimits = Self::REQUEST_LIMITS;

    type Request = ();
    type Response = ServerStatus;
}

/// The server's response. HTTP follows only after `Ready`.
#[derive(Serialize, Deserialize)]
enum ServerStatus {
    Ready,
    Busy,
    NoEngine,
}

/// A byte stream in both directions.
pub trait Duplex: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Duplex for T {}

/// An HTTP connection to the containers of one node's tasks.
pub type EngineConnection = Box<dyn Duplex>;

/// The reason why a node's containers are not available. The text continues "the node".
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The stream could not be opened.
    #[error("is unreachable: {0}")]
    Unreachable(io::Error),
    /// The node closed the stream without a response.
    #[error("closed the connection without a response: try again, or use that node's API")]
    Closed,
    /// The node serves too many streams.
    #[error(
        "already serves {MAX_STREAMS} requests from other nodes (MAX_STREAMS): try again later"
    )]
    Busy,
    /// The node uses the built-in engine.
    #[error("has no Docker Engine: this command is not supported by the built-in engine")]
    NoEngine,
}

impl From<StreamError> for ConnectError {
    fn from(error: StreamError) -> Self {
        match error {
            StreamError::Closed => Self::Closed,
            other => Self::Unreachable(other.into()),
        }
    }
}

/// A provider of connections to the containers of any node's tasks.
pub trait ContainerNodes: Send + Sync + 'static {
    /// Connects to `node` at `addr`, which may be the local node.
    fn connect(
        &self,
        node: NodeId,
        addr: SocketAddr,
    ) -> BoxFuture<'_, Result<EngineConnection, ConnectError>>;
}

/// Opens container streams, and serves those of other nodes. Cheap to clone.
#[derive(Clone)]
pub struct ContainerService {
    node: NodeId,
    engine: Option<Arc<TaskEngine>>,
    agent: AgentHandle,
    net: Net,
    streams: Arc<Semaphore>,
}

impl ContainerService {
    /// Creates the service for the node in `owner`. Its streams end when `stop` is cancelled.
    pub fn new(
        engine_socket: Option<PathBuf>,
        owner: ContainerOwner,
        agent: AgentHandle,
        net: Net,
        stop: CancellationToken,
    ) -> Self {
        let engine = engine_socket.map(|socket| TaskEngine::new(socket, owner, stop));
        Self {
            node: owner.node,
            engine,
            agent,
            net,
            streams: Arc::new(Semaphore::new(MAX_STREAMS)),
        }
    }

    /// Serves a container stream of the full node `from`.
    pub async fn serve(&self, from: NodeId, send: SendStream, recv: RecvStream) {
        // The end of the input is only a half-close. This future detects that the client is gone.
        let client_gone = send.stopped();

        let mut server = Server::<ContainerProtocol>::new(send, recv);
        if server.receive().await.is_err() {
            return;
        }

        // A response fails only if the client is gone.
        let Some(engine) = self.engine.clone() else {
            let _ = server.respond(&ServerStatus::NoEngine).await;
            return;
        };
        let Ok(_permit) = self.streams.try_acquire() else {
            let _ = server.respond(&ServerStatus::Busy).await;
            return;
        };
        if server.respond(&ServerStatus::Ready).await.is_err() {
            return;
        }

        tokio::select! {
            _ = client_gone => {}
            () = wait_for_demotion(&self.agent, from) => {}
            () = engine.serve(Box::new(server.stream)) => {}
        }
    }

    /// Opens a stream to another node.
    async fn open(&self, node: NodeId, addr: SocketAddr) -> Result<EngineConnection, ConnectError> {
        let mut client = Client::<ContainerProtocol>::open(&self.net, node, addr).await?;

        match client.request(&()).await? {
            ServerStatus::Ready => Ok(Box::new(client.stream)),
            ServerStatus::Busy => Err(ConnectError::Busy),
            ServerStatus::NoEngine => Err(ConnectError::NoEngine),
        }
    }
}

/// Returns when `node` is no longer a full node, or when this agent has stopped.
pub(super) async fn wait_for_demotion(agent: &AgentHandle, node: NodeId) {
    loop {
        tokio::time::sleep(ROLE_CHECK_INTERVAL).await;

        let role = agent.query(move |core| core.query().role(node)).await;
        if !matches!(role, Ok(Role::Full)) {
            return;
        }
    }
}

impl ContainerNodes for ContainerService {
    fn connect(
        &self,
        node: NodeId,
        addr: SocketAddr,
    ) -> BoxFuture<'_, Result<EngineConnection, ConnectError>> {
        Box::pin(async move {
            if node == self.node {
                let engine = self.engine.clone().ok_or(ConnectError::NoEngine)?;
                return Ok(engine.connect());
            }

            timeout(CONNECT_TIMEOUT, self.open(node, addr))
                .await
                .map_err(|elapsed| ConnectError::Unreachable(elapsed.into()))?
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_stream_matches_golden_bytes() {
        let statuses = [
            ("Ready", ServerStatus::Ready),
            ("Busy", ServerStatus::Busy),
            ("NoEngine", ServerStatus::NoEngine),
        ];
        peer_golden::check("container-stream.txt", |golden| {
            golden.variants("ServerStatus", &statuses);
        });
    }
}

//! The stream that carries one HTTP connection from a full node to the engine of another node.
//!
//! The client sends an empty request, and the server responds with its status. HTTP/1.1 follows.
//! The server passes a request to its engine only if the route is listed and the container belongs
//! to one of its own tasks.

use super::inspect::{InspectedContainer, RESPONSE_TIMEOUT, inspect};
use super::route::Route;
use crate::OperationError;
use crate::agent_handle::AgentHandle;
use crate::engine_proxy::{
    ApiVersion, EngineProxy, FetchError, Request, Response, UpgradeTracker, body, path,
};
use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::http::StatusCode;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use peer_api_types::{ErrorBody, ErrorCode};
use peer_model::engine::{ContainerOwner, LABEL_CLUSTER, LABEL_NODE, LABEL_TASK};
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

/// Maximum number of concurrent streams from other nodes.
const MAX_STREAMS: usize = 256;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the server checks that the client is still a full node.
const ROLE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const LOCAL_BUFFER_BYTES: usize = 64 * 1024;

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

/// The part of the local engine's API that concerns this node's tasks.
pub struct TaskEngine {
    engine: EngineProxy,
    owner: ContainerOwner,
}

/// The field of `GET /exec/{id}/json` that names the container.
#[derive(Deserialize)]
struct InspectedExec {
    #[serde(rename = "ContainerID")]
    container: String,
}

impl TaskEngine {
    /// Creates the API for the tasks of the node in `owner`, whose engine listens at `socket`.
    pub fn new(socket: PathBuf, owner: ContainerOwner, stop: CancellationToken) -> Arc<Self> {
        Arc::new(Self {
            engine: EngineProxy::new(socket, stop),
            owner,
        })
    }

    /// Returns a connection within this process.
    pub fn connect(self: Arc<Self>) -> EngineConnection {
        let (client, server) = tokio::io::duplex(LOCAL_BUFFER_BYTES);
        peer_io_util::task::spawn(self.serve(Box::new(server)));
        Box::new(client)
    }

    /// Serves a connection until it has ended, also after an upgrade. Dropping the future closes
    /// it.
    async fn serve(self: Arc<Self>, connection: EngineConnection) {
        let (upgrades, mut all_closed) = UpgradeTracker::new();
        let _close_upgrades = upgrades.cancel.clone().drop_guard();

        let service = service_fn(move |request: hyper::Request<Incoming>| {
            let server = self.clone();
            let mut request = request.map(body::boxed);
            request.extensions_mut().insert(upgrades.clone());
            async move { Ok::<_, !>(server.respond(request).await) }
        });

        let mut builder = http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(RESPONSE_TIMEOUT);
        let serving = builder.serve_connection(TokioIo::new(connection), service);
        if let Err(error) = serving.with_upgrades().await {
            tracing::debug!(%error, "container stream failed");
        }

        // Upgraded streams run in their own tasks. Each holds a clone of the tracker until it ends.
        all_closed.recv().await;
    }

    /// Forwards a request to the engine, if its route is listed and concerns one of this node's
    /// tasks.
    async fn respond(&self, request: Request) -> Response {
        let segments = path::segments(request.uri());
        let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
        let Some(route) = Route::parse(request.method().as_str(), &segments) else {
            let message = "this route is not available to other nodes";
            return error_response(StatusCode::FORBIDDEN, message);
        };

        self.forward(route, request).await.unwrap_or_else(|error| {
            let status = match error {
                OperationError::Invalid(_) => StatusCode::BAD_REQUEST,
                OperationError::NotFound(_) => StatusCode::NOT_FOUND,
                _ => StatusCode::SERVICE_UNAVAILABLE,
            };
            error_response(status, &error.to_string())
        })
    }

    async fn forward(
        &self,
        route: Route<'_>,
        mut request: Request,
    ) -> Result<Response, OperationError> {
        match self.is_own_task(route).await {
            Ok(true) => {}
            Ok(false) | Err(FetchError::Status(StatusCode::NOT_FOUND)) => {
                return Err(route.not_found());
            }
            Err(error) => {
                return Err(OperationError::Unavailable(format!(
                    "on the task's node, {error}"
                )));
            }
        }

        let version = match path::version_prefix(request.uri()) {
            Some(requested) => Some(self.supported_version(requested).await),
            None => None,
        };
        route.rewrite(version, &mut request)?;
        self.engine.forward(request).await
    }

    /// Returns the closest API version that this engine accepts. The client has negotiated
    /// `requested` with another engine, which may be newer or older.
    async fn supported_version(&self, requested: ApiVersion) -> ApiVersion {
        let newest = EngineProxy::advertised_version(Some(&self.engine));
        if requested >= newest {
            return newest;
        }

        // The minimum is not cached, because an upgrade of the engine changes it.
        match self.engine.version().await {
            Ok(engine) => raise_to_minimum(requested, engine.min_api_version.as_deref()),
            Err(_) => requested,
        }
    }

    /// Returns whether the route's container has the labels of a task of this cluster and this
    /// node.
    async fn is_own_task(&self, route: Route<'_>) -> Result<bool, FetchError> {
        let mut id = route.reference.to_owned();
        if route.is_exec_instance() {
            id = inspect::<InspectedExec>(&self.engine, "exec", &id)
                .await?
                .container;
        }

        let container: InspectedContainer = inspect(&self.engine, "containers", &id).await?;
        Ok(container.label(LABEL_TASK).is_some()
            && container.label(LABEL_CLUSTER) == Some(&self.owner.cluster.to_string())
            && container.label(LABEL_NODE) == Some(&self.owner.node.to_string()))
    }
}

/// Builds an error in the engine's format.
fn error_response(status: StatusCode, message: &str) -> Response {
    let error = ErrorBody::new(ErrorCode::from_status(status.as_u16()), message);
    let json = serde_json::to_string(&error).expect("an error has only string keys");

    let mut response = Response::new(body::full(json + "\n"));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

/// Raises `requested` to the engine's `MinAPIVersion`, if the engine reports one.
fn raise_to_minimum(requested: ApiVersion, minimum: Option<&str>) -> ApiVersion {
    match minimum.and_then(ApiVersion::parse) {
        Some(minimum) => requested.max(minimum),
        None => requested,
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

    #[test]
    fn version_below_engine_minimum_is_raised() {
        let requested = ApiVersion::parse("1.41").unwrap();
        let raised = |minimum| raise_to_minimum(requested, minimum).to_string();

        assert_eq!(raised(Some("1.44")), "1.44");
        assert_eq!(raised(Some("1.24")), "1.41");
        assert_eq!(raised(None), "1.41");
    }
}

//! Reverse proxy to the local Docker Engine.
//!
//! Requests and responses are streamed unmodified, including upgraded connections (attach, exec,
//! build). Each request uses a new connection, as the docker CLI does.

pub mod body;
pub mod path;
mod streaming;
mod version;

pub use streaming::{UpgradeTracker, proxy};
pub use version::{API_VERSION, ApiVersion, FALLBACK_API_VERSION, MIN_API_VERSION};

use crate::OperationError;
use body::Body;
use bytes::Bytes;
use hyper::http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header};
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use peer_api_types::{SystemInfo, SystemVersion};
use peer_io_util::task;
use peer_model::limits::MAX_API_BODY_BYTES;
use std::io;
use std::path::PathBuf;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;

/// Timeout for the agent's own requests to the engine. A hung engine must not block `docker node
/// ls`.
pub const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_500);
const PING_TIMEOUT: Duration = Duration::from_millis(500);

/// A request to an engine.
pub type Request = hyper::Request<Body>;

/// A response that is passed on to a client.
pub type Response = hyper::Response<Body>;

/// A response of an engine, whose body has not been read yet.
pub type EngineResponse = hyper::Response<hyper::body::Incoming>;

/// Client and reverse proxy for the local Docker Engine.
pub struct EngineProxy {
    socket: PathBuf,
    stop: CancellationToken,
    description: Mutex<EngineDescription>,
}

/// The latest responses in which the engine described itself. They are served while it does not
/// respond, so that a client sees the same engine at all times.
#[derive(Clone, Default)]
pub struct EngineDescription {
    /// The engine's highest API version.
    api_version: Option<ApiVersion>,
    /// The headers of `/_ping`.
    pub ping: HeaderMap,
    /// The response of `/version`.
    pub version: Option<SystemVersion>,
    /// The response of `/info`.
    pub info: Option<SystemInfo>,
}

/// The reason why a response could not be read from the engine.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    /// The request could not be sent.
    #[error("{0}")]
    Send(OperationError),
    /// The status is not 200.
    #[error("the engine returned {0}")]
    Status(StatusCode),
    /// The body is incomplete or too large.
    #[error(transparent)]
    Body(#[from] io::Error),
    /// The body is not the expected JSON.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// The response did not end within this time.
    #[error("the engine did not respond within {} ms", .0.as_millis())]
    Timeout(Duration),
}

impl EngineProxy {
    /// Creates a proxy for the engine at `socket`. Open streams end when `stop` is cancelled.
    pub fn new(socket: PathBuf, stop: CancellationToken) -> Self {
        Self {
            socket,
            stop,
            description: Mutex::default(),
        }
    }

    /// Returns the API version that a node with this engine advertises. It never exceeds the
    /// engine's version, because passthrough requests use it too.
    pub fn advertised_version(engine: Option<&Self>) -> ApiVersion {
        let Some(engine) = engine else {
            return API_VERSION;
        };

        let engine_version = engine.api_version().unwrap_or(FALLBACK_API_VERSION);
        engine_version.min(API_VERSION)
    }

    /// Reads the engine's description, so that the agent's first response already has it.
    pub async fn negotiate(engine: Option<&Self>) {
        let Some(engine) = engine else { return };

        // If these fail, later requests of clients complete the description.
        let _ = tokio::join!(engine.ping(), engine.version(), engine.info());
    }

    /// Takes over the description that `other` has read from the same engine.
    pub fn inherit_description(&self, other: &Self) {
        let inherited = other.description().clone();
        *self.description() = inherited;
    }

    fn api_version(&self) -> Option<ApiVersion> {
        self.description().api_version
    }

    /// Returns the engine's last known description.
    pub fn description(&self) -> MutexGuard<'_, EngineDescription> {
        self.description.lock()
    }

    /// Pings the engine and returns the response headers, or `None` on an error or a timeout.
    pub async fn ping(&self) -> Option<HeaderMap> {
        let sending = self.send(empty_request(Method::HEAD, "/_ping"));
        let response = tokio::time::timeout(PING_TIMEOUT, sending)
            .await
            .ok()?
            .ok()?;

        self.description().ping = response.headers().clone();
        Some(response.headers().clone())
    }

    /// Requests the engine's `/version`.
    pub async fn version(&self) -> Result<SystemVersion, FetchError> {
        let version: SystemVersion = self.get_json("/version").await?;
        self.description().version = Some(version.clone());
        Ok(version)
    }

    /// Requests the engine's `/info`.
    pub async fn info(&self) -> Result<SystemInfo, FetchError> {
        let info: SystemInfo = self.get_json("/info").await?;
        self.description().info = Some(info.clone());
        Ok(info)
    }

    /// Sends `GET path` and parses the JSON response.
    pub async fn get_json<T: serde::de::DeserializeOwned>(
        &self,
        path: &str,
    ) -> Result<T, FetchError> {
        let bytes = self
            .fetch_body(empty_request(Method::GET, path), REQUEST_TIMEOUT)
            .await?;
        Ok(serde_json::from_slice(&bytes)?)
    }

    /// Sends a request and returns the whole body. Fails unless the status is 200 and the body ends
    /// within `limit`.
    pub async fn fetch_body(&self, request: Request, limit: Duration) -> Result<Bytes, FetchError> {
        let sending = async {
            let response = self.send(request).await.map_err(FetchError::Send)?;
            if response.status() != StatusCode::OK {
                return Err(FetchError::Status(response.status()));
            }

            let body = body::boxed(response.into_body());
            Ok(body::read(body, MAX_API_BODY_BYTES).await?)
        };

        tokio::time::timeout(limit, sending)
            .await
            .unwrap_or(Err(FetchError::Timeout(limit)))
    }

    /// Forwards a request and streams the response back. After a protocol upgrade, relays data in
    /// both directions.
    pub async fn forward(&self, request: Request) -> Result<Response, OperationError> {
        proxy(request, &self.stop, |request| self.send(request)).await
    }

    async fn send(&self, request: Request) -> Result<EngineResponse, OperationError> {
        let unavailable = |error: &dyn std::fmt::Display| {
            OperationError::Unavailable(format!(
                "the Docker Engine of this node ({}) is not responding: {error}",
                self.socket.display()
            ))
        };

        let stream = peer_io_util::engine_socket::connect(&self.socket)
            .await
            .map_err(|error| unavailable(&error))?;
        let response = send_on(stream, request)
            .await
            .map_err(|error| unavailable(&error))?;

        self.record_api_version(response.headers());
        Ok(response)
    }

    fn record_api_version(&self, headers: &HeaderMap) {
        let version = headers
            .get("api-version")
            .and_then(|value| value.to_str().ok())
            .and_then(ApiVersion::parse);

        if version.is_some() {
            self.description().api_version = version;
        }
    }
}

/// Sends one request on a new connection to an engine.
pub async fn send_on<S>(stream: S, request: Request) -> hyper::Result<EngineResponse>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;

    task::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(%error, "connection to the engine ended");
        }
    });

    sender.send_request(request).await
}

/// Builds a request to the engine that has no body.
pub fn empty_request(method: Method, path: &str) -> Request {
    let mut request = Request::new(Body::default());
    *request.method_mut() = method;
    *request.uri_mut() = path.parse().unwrap_or(Uri::from_static("/_ping"));
    request
        .headers_mut()
        .insert(header::HOST, HeaderValue::from_static("docker"));
    request
}

//! HTTP client for the agent's API, over a unix socket, TLS (see `remote`) or SSH (see `ssh`).
//!
//! Each request uses a new connection and exchanges JSON. Responses have a size limit and a
//! timeout, except for the body of a streaming response. A POST, PUT or DELETE request is a
//! *command*: it has an id, and is retried if its outcome is unknown (see `commands`).
//!
//! A response is *stale* if no quorum has confirmed that the agent's state is current.

mod commands;
mod error;
mod objects;
mod socket;
mod upload;

pub use commands::CommandPolicy;
pub(crate) use commands::error_for_unsent_retry;
pub use error::{ApiError, ApiResult, no_such};
pub use objects::{fetch_service, node_path, service_path, update_node};
pub use socket::{
    SYSTEM_SOCKET, connect_error, default_agent_socket, default_data_dir, has_local_agent,
    parse_socket_path,
};
pub use upload::{UPLOAD_PART_BYTES, Upload};

use super::console::Console;
use super::error::CliError;
use super::remote::{RemoteAgent, TlsFiles};
use super::ssh::{Session, SshAgent};
use http_body_util::{BodyExt, Either, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONNECTION, CONTENT_TYPE, HOST, HeaderMap, HeaderValue, TE, UPGRADE};
use hyper::upgrade::Upgraded;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use peer_api_types::{
    ErrorBody, INTENT_HEADER, LOG_INDEX_HEADER, QUEUE_HEADER, REQUEST_ID_HEADER, STALE_HEADER,
    percent_encode,
};
use peer_model::ticket::Ticket;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use socket::discover_socket;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::task::JoinHandle;

/// Default time between two polls.
pub const POLL_INTERVAL: Duration = Duration::from_millis(150);

/// How long the agent may be unreachable before a wait fails. This is long enough for an agent
/// restart.
pub const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum size of a response body. Large enough for 10,000 tasks with a large spec each.
const MAX_RESPONSE_BYTES: usize = 256 * 1024 * 1024;
const TIMEOUT: Duration = Duration::from_secs(30);
const STALE_WARNING: &str =
    "no quorum confirmed the node's state in time, so it may be out of date (see: peer status)";

/// Client for the API of one agent.
#[derive(Debug, Clone)]
pub struct Client {
    transport: Transport,
    /// The flag or environment variable that selected the agent. `None` for the default socket.
    host_source: Option<&'static str>,
    /// `None` if requests have no id and are sent only once.
    policy: Option<Arc<CommandPolicy>>,
    /// What the commands depend on besides the command line. See [`Self::with_input`].
    input: String,
    /// Receives the progress of retries and the warning about stale reads.
    notices: Option<Arc<Mutex<Console>>>,
    /// The log index in the latest response that had one. Clones share it.
    log_index: Arc<Mutex<Option<u64>>>,
    /// Since when all responses have been stale. Clones share it.
    stale_since: Arc<Mutex<Option<Instant>>>,
}

#[derive(Debug, Clone)]
enum Transport {
    Socket(PathBuf),
    Remote(RemoteAgent),
    Ssh(SshAgent),
}

impl Transport {
    /// Selects the transport by the scheme of the host.
    fn for_host(HostSpec { host, source, tls }: &HostSpec) -> Result<Self, CliError> {
        if let Some(address) = host.strip_prefix("tcp://") {
            return Ok(Self::Remote(RemoteAgent::new(source, address, tls)?));
        }

        let ssh_address = host.strip_prefix("ssh://");
        if *tls != TlsFiles::default() {
            let kind = if ssh_address.is_some() {
                "SSH"
            } else {
                "a unix socket"
            };
            return Err(CliError::usage(format!(
                "{source} {host}: TLS options cannot be used with {kind}"
            ))
            .hint("--tlscacert, --tlscert and --tlskey require -H tcp://HOST:PORT"));
        }

        match ssh_address {
            Some(address) => Ok(Self::Ssh(SshAgent::new(source, address)?)),
            None => Ok(Self::Socket(parse_socket_path(source, host)?)),
        }
    }
}

/// The body of a request: bytes in memory, or a file that is read while it is sent.
type RequestBody = Either<Full<Bytes>, Upload>;

/// A connection over any transport.
trait AsyncStream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> AsyncStream for T {}

/// The agent address that the user specified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostSpec {
    /// A socket path, `unix:///PATH`, `tcp://HOST[:PORT]` or `ssh://[USER@]HOST[:PORT][/SOCKET]`.
    pub host: String,
    /// The flag or environment variable that supplied `host`, for error messages.
    pub source: &'static str,
    /// TLS files. Valid only with a `tcp://` host.
    pub tls: TlsFiles,
}

impl Client {
    /// Creates a client for the agent on the given unix socket.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self::with_transport(Transport::Socket(socket.into()))
    }

    fn with_transport(transport: Transport) -> Self {
        Self {
            transport,
            host_source: None,
            policy: Some(Arc::default()),
            input: String::new(),
            notices: None,
            log_index: Arc::default(),
            stale_since: Arc::default(),
        }
    }

    /// Creates a client for the host given by `--host` or `PEER_HOST`, or for the default socket.
    ///
    /// Fails if the host is malformed or the TLS files are missing or invalid.
    pub(crate) fn for_host(spec: Option<&HostSpec>) -> Result<Self, CliError> {
        let Some(spec) = spec else {
            return Ok(Self::new(discover_socket()));
        };

        Ok(Self {
            host_source: Some(spec.source),
            ..Self::with_transport(Transport::for_host(spec)?)
        })
    }

    /// Creates a client for an agent that is reached over SSH.
    pub(crate) fn over_ssh(agent: SshAgent) -> Self {
        Self::with_transport(Transport::Ssh(agent))
    }

    /// Sets how the client sends the requests that change the cluster.
    pub(crate) fn with_policy(self, policy: CommandPolicy) -> Self {
        Self {
            policy: Some(Arc::new(policy)),
            ..self
        }
    }

    /// Returns the value of `--request-id`, unless a command has already been sent with it.
    pub(crate) fn unsent_request_id(&self) -> Option<Ticket> {
        self.policy.as_ref()?.unsent_id()
    }

    /// Returns a client for a change that depends on `input`, in addition to the command's flags.
    /// The agent refuses a `--request-id` whose first attempt had another input.
    pub(crate) fn with_input(&self, input: String) -> Self {
        Self {
            input,
            ..self.clone()
        }
    }

    /// Makes the client report retries and stale reads on `console`.
    pub(crate) fn with_notices(self, console: Console) -> Self {
        Self {
            notices: Some(Arc::new(Mutex::new(console))),
            ..self
        }
    }

    /// Returns a client for requests that the command log does not deduplicate, or after which the
    /// agent exits. It sends each request once.
    pub(crate) fn without_retries(&self) -> Self {
        Self {
            policy: None,
            ..self.clone()
        }
    }

    /// Returns for how long the agent has responded without a quorum.
    pub(crate) fn time_without_quorum(&self) -> Duration {
        self.lock_stale_since()
            .map_or(Duration::ZERO, |since| since.elapsed())
    }

    fn lock_stale_since(&self) -> MutexGuard<'_, Option<Instant>> {
        self.stale_since.lock()
    }

    fn notify(&self, print: impl FnOnce(&mut Console)) {
        if let Some(console) = &self.notices {
            print(&mut console.lock());
        }
    }

    /// Returns the agent's socket, or `None` if the agent is reached over TLS or SSH.
    pub(crate) fn socket(&self) -> Option<&Path> {
        if let Transport::Socket(socket) = &self.transport {
            Some(socket)
        } else {
            None
        }
    }

    /// Returns the SSH connection, if the client uses one.
    pub(crate) fn ssh_session(&self) -> Option<&Session> {
        if let Transport::Ssh(agent) = &self.transport {
            Some(&agent.session)
        } else {
            None
        }
    }

    /// Returns whether a flag or an environment variable selected the agent.
    pub(crate) fn has_explicit_host(&self) -> bool {
        self.host_source.is_some()
    }

    /// Sends a GET request and parses the response.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> ApiResult<T> {
        parse_response(&self.get_text(path).await?)
    }

    /// Like [`Self::get`], with a custom timeout and an optional `X-Registry-Auth` header.
    pub async fn get_with_timeout<T: DeserializeOwned>(
        &self,
        path: &str,
        auth: Option<&str>,
        timeout: Duration,
    ) -> ApiResult<T> {
        parse_response(&self.send(Method::GET, path, None, auth, timeout).await?)
    }

    /// Sends a POST request with a JSON body and parses the response.
    pub async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> ApiResult<T> {
        self.post_with_auth(path, body, None).await
    }

    /// Like [`Self::post`], with `auth` as the `X-Registry-Auth` header.
    pub async fn post_with_auth<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
        auth: Option<&str>,
    ) -> ApiResult<T> {
        let body = json_body(path, body)?;
        let text = self
            .send(Method::POST, path, Some(&body), auth, TIMEOUT)
            .await?;
        parse_response(&text)
    }

    /// Sends a POST request without a body and parses the response.
    pub async fn post_empty<T: DeserializeOwned>(&self, path: &str) -> ApiResult<T> {
        parse_response(&self.send(Method::POST, path, None, None, TIMEOUT).await?)
    }

    /// Sends a PUT request with a JSON body and parses the response.
    pub async fn put<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> ApiResult<T> {
        let body = json_body(path, body)?;
        let text = self
            .send(Method::PUT, path, Some(&body), None, TIMEOUT)
            .await?;
        parse_response(&text)
    }

    /// Sends a DELETE request and parses the response.
    pub async fn delete<T: DeserializeOwned>(&self, path: &str) -> ApiResult<T> {
        parse_response(&self.send(Method::DELETE, path, None, None, TIMEOUT).await?)
    }

    /// Sends a GET request and returns the response body unparsed.
    pub async fn get_text(&self, path: &str) -> ApiResult<String> {
        self.send(Method::GET, path, None, None, TIMEOUT).await
    }

    /// Sends a request and returns the whole response body. `timeout` covers both, for each
    /// attempt.
    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
        auth: Option<&str>,
        timeout: Duration,
    ) -> ApiResult<String> {
        let Some(policy) = self.policy.as_ref().filter(|_| method != Method::GET) else {
            let request = build_request(method, path, body, auth)?;
            return with_timeout(timeout, Box::pin(self.round_trip(request))).await;
        };

        // The agent refuses a retry that differs from the first attempt. A run with `--request-id`
        // reads the object again, so the parameters and a body that is derived from the object may
        // differ. The agent then compares the *intent* instead: a digest of the command line and
        // `input`. A body without parameters is the user's own input, such as the content of a
        // file, and needs no intent.
        let is_user_input = body.is_some() && !path.contains('?');
        let intent = policy.intent(&self.input).filter(|_| !is_user_input);

        let attempt = |id: Ticket| {
            let request = build_request(method.clone(), path, body, auth)
                .and_then(|request| into_command(request, id, intent.as_deref(), policy.queue));
            async move { with_timeout(timeout, self.round_trip(request?)).await }
        };
        let report = |text: &str| self.notify(|console| console.note_once(text));
        let description = format!("{method} {path}");

        // This future is large, and every command's future would contain it several times.
        Box::pin(policy.send(&description, self.fetch_log_index(), attempt, report)).await
    }

    /// Returns an index that the cluster's log has reached, or 0 if the agent reports none. Pings
    /// the agent unless an earlier response had an index.
    async fn fetch_log_index(&self) -> ApiResult<u64> {
        if let Some(index) = *self.lock_log_index() {
            return Ok(index);
        }

        let ping = build_request(Method::GET, "/_ping", None, None)?;
        let response = with_timeout(TIMEOUT, self.round_trip(ping)).await;

        // The command has not been sent. If the agent refuses the ping, the response to the command
        // gives the reason.
        if let Err(ApiError::Unreachable { error, .. }) = response {
            return Err(ApiError::Unreachable { error, sent: false });
        }

        Ok(self.lock_log_index().unwrap_or(0))
    }

    fn lock_log_index(&self) -> MutexGuard<'_, Option<u64>> {
        self.log_index.lock()
    }

    /// Sends a GET request and returns the body as a stream. Only the response headers have a
    /// timeout.
    pub(crate) async fn stream(&self, path: &str) -> ApiResult<ResponseStream> {
        let request = build_request(Method::GET, path, None, None)?;
        self.open_stream(request, TIMEOUT).await
    }

    /// Like [`Self::stream`], for a POST request that may upload a tar archive.
    pub(crate) async fn post_stream(
        &self,
        path: &str,
        archive: Option<Upload>,
        timeout: Duration,
    ) -> ApiResult<ResponseStream> {
        let mut request = build_request(Method::POST, path, None, None)?;
        request
            .headers_mut()
            .insert(TE, HeaderValue::from_static("trailers"));
        if let Some(archive) = archive {
            *request.body_mut() = Either::Right(archive);
            request
                .headers_mut()
                .insert(CONTENT_TYPE, HeaderValue::from_static("application/x-tar"));
        }

        self.open_stream(request, timeout).await
    }

    /// Sends a POST request that upgrades the connection to a byte stream, and returns that
    /// stream.
    pub(crate) async fn upgrade(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> ApiResult<TokioIo<Upgraded>> {
        let body = json_body(path, body)?;
        self.send_upgrade(path, Some(&body)).await
    }

    /// Like [`Self::upgrade`], without a body. The engine would pass a body that it does not expect
    /// to the container as input.
    pub(crate) async fn upgrade_empty(&self, path: &str) -> ApiResult<TokioIo<Upgraded>> {
        self.send_upgrade(path, None).await
    }

    async fn send_upgrade(&self, path: &str, body: Option<&Value>) -> ApiResult<TokioIo<Upgraded>> {
        let mut request = build_request(Method::POST, path, body, None)?;
        let headers = request.headers_mut();
        headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(UPGRADE, HeaderValue::from_static("tcp"));

        with_timeout(TIMEOUT, self.open_upgraded(request)).await
    }

    async fn open_upgraded(&self, request: Request<RequestBody>) -> ApiResult<TokioIo<Upgraded>> {
        let (mut response, _connection) = self.open(request).await?;

        let status = response.status();
        if status != StatusCode::SWITCHING_PROTOCOLS {
            let text = read_text(response.body_mut()).await?;
            return Err(error_from_response(status, &text));
        }

        hyper::upgrade::on(response)
            .await
            .map(TokioIo::new)
            .map_err(|error| connection_lost(&error))
    }

    /// Like [`Self::stream`], for a POST request with a JSON body.
    pub(crate) async fn post_json_stream(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> ApiResult<ResponseStream> {
        let body = json_body(path, body)?;
        let request = build_request(Method::POST, path, Some(&body), None)?;
        self.open_stream(request, TIMEOUT).await
    }

    /// Sends a request and returns the body as a stream. `timeout` covers only the headers.
    async fn open_stream(
        &self,
        request: Request<RequestBody>,
        timeout: Duration,
    ) -> ApiResult<ResponseStream> {
        let (response, connection) = with_timeout(timeout, self.open(request)).await?;

        let content_type = response
            .headers()
            .get(CONTENT_TYPE)
            .and_then(|content_type| content_type.to_str().ok());
        let multiplexed = content_type == Some("application/vnd.docker.multiplexed-stream");
        let status = response.status();
        let mut stream = ResponseStream {
            body: response.into_body(),
            multiplexed,
            trailers: HeaderMap::new(),
            connection,
        };
        if status.is_success() {
            return Ok(stream);
        }

        let text = read_text(&mut stream.body).await?;
        Err(error_from_response(status, &text))
    }

    /// Sends a request on a new connection. Returns the response, whose body is still unread, and
    /// the task that drives the connection.
    async fn open(
        &self,
        request: Request<RequestBody>,
    ) -> ApiResult<(Response<Incoming>, JoinHandle<hyper::Result<()>>)> {
        let stream = self
            .connect()
            .await
            .map_err(|error| ApiError::Unreachable { error, sent: false })?;
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .map_err(|error| connection_lost(&error))?;

        // This task ends with the request. Its errors are reported through `sender`.
        let connection = tokio::spawn(connection.with_upgrades());

        let response = sender
            .send_request(request)
            .await
            .map_err(|error| connection_lost(&error))?;
        if response.headers().contains_key(STALE_HEADER) {
            self.notify(|console| console.warn_once(STALE_WARNING));
            self.lock_stale_since().get_or_insert_with(Instant::now);
        } else {
            *self.lock_stale_since() = None;
        }
        if let Some(index) = parse_log_index(&response) {
            *self.lock_log_index() = Some(index);
        }

        Ok((response, connection))
    }

    async fn connect(&self) -> Result<Box<dyn AsyncStream>, CliError> {
        match &self.transport {
            Transport::Socket(socket) => match UnixStream::connect(socket).await {
                Ok(stream) => Ok(Box::new(stream)),
                Err(error) => Err(self.connect_error_with_source(socket, &error)),
            },
            Transport::Remote(remote) => Ok(Box::new(remote.connect().await?)),
            Transport::Ssh(agent) => Ok(Box::new(agent.connect().await?)),
        }
    }

    /// Describes a connection failure, including how the socket was selected and how to select
    /// another.
    fn connect_error_with_source(&self, socket: &Path, error: &std::io::Error) -> CliError {
        let error = connect_error(socket, error);
        let message = match self.host_source {
            Some(source) => format!("{source} unix://{}: {}", socket.display(), error.message()),
            None => error.message().to_owned(),
        };

        let hint = error
            .hint_text()
            .unwrap_or("check the path of the agent's socket");
        CliError::new(message).hint(format!(
            "{hint}; to use another agent, set --host (-H) or PEER_HOST to ssh://USER@NODE or \
             unix:///PATH"
        ))
    }

    async fn round_trip(&self, request: Request<RequestBody>) -> ApiResult<String> {
        let (response, connection) = self.open(request).await?;

        let status = response.status();
        let text = read_text(&mut response.into_body()).await;
        connection.abort();

        let text = text?;
        if status.is_success() {
            Ok(text)
        } else {
            Err(error_from_response(status, &text))
        }
    }
}

/// A streaming response body. Dropping it closes the connection.
pub struct ResponseStream {
    body: Incoming,
    multiplexed: bool,
    trailers: HeaderMap,
    connection: JoinHandle<hyper::Result<()>>,
}

impl ResponseStream {
    /// Returns true if the body uses Docker's multiplexed format, which separates stdout from
    /// stderr.
    pub fn is_multiplexed(&self) -> bool {
        self.multiplexed
    }

    /// Returns the percent-decoded value of a trailer, after the end of the body.
    pub fn trailer(&self, name: &str) -> Option<String> {
        let decoded = percent_encoding::percent_decode(self.trailers.get(name)?.as_bytes());
        Some(decoded.decode_utf8_lossy().into_owned())
    }

    /// Returns the next chunk, or `None` at the end of the body.
    pub async fn next(&mut self) -> ApiResult<Option<Bytes>> {
        while let Some(frame) = self.body.frame().await {
            let frame = frame.map_err(|error| connection_lost(&error))?;

            match frame.into_data() {
                Ok(bytes) => return Ok(Some(bytes)),
                Err(frame) => self.trailers = frame.into_trailers().unwrap_or_default(),
            }
        }

        Ok(None)
    }
}

impl Drop for ResponseStream {
    fn drop(&mut self) {
        self.connection.abort();
    }
}

fn parse_log_index(response: &Response<Incoming>) -> Option<u64> {
    let value = response.headers().get(LOG_INDEX_HEADER)?;
    value.to_str().ok()?.parse().ok()
}

async fn with_timeout<T>(
    timeout: Duration,
    request: impl Future<Output = ApiResult<T>>,
) -> ApiResult<T> {
    tokio::time::timeout(timeout, request)
        .await
        .unwrap_or_else(|_| Err(timeout_error(timeout)))
}

/// Reads a whole response body of at most [`MAX_RESPONSE_BYTES`].
async fn read_text(body: &mut Incoming) -> ApiResult<String> {
    let collected = Limited::new(body, MAX_RESPONSE_BYTES)
        .collect()
        .await
        .map_err(|error| match error.downcast_ref::<hyper::Error>() {
            Some(error) => connection_lost(error),
            None => ApiError::InvalidResponse(error.to_string()),
        })?;
    Ok(String::from_utf8_lossy(&collected.to_bytes()).into_owned())
}

/// Converts the body of a request to `path` to a `Value`, which sorts the keys.
///
/// The agent compares the text of two specs to detect an update that changes nothing, so the order
/// must not depend on the type.
fn json_body(path: &str, body: &impl Serialize) -> ApiResult<Value> {
    serde_json::to_value(body).map_err(|error| request_error(path, &error))
}

fn error_from_response(status: StatusCode, text: &str) -> ApiError {
    let mut body: ErrorBody = serde_json::from_str(text).unwrap_or_default();
    if body.message.is_empty() {
        body.message = format!("the agent responded with status {status}");
    }

    ApiError::rejected(status.as_u16(), body)
}

fn build_request(
    method: Method,
    path: &str,
    body: Option<&Value>,
    auth: Option<&str>,
) -> ApiResult<Request<RequestBody>> {
    let bytes = body
        .map(|body| Bytes::from(body.to_string()))
        .unwrap_or_default();
    let mut request = Request::new(Either::Left(Full::new(bytes)));
    *request.method_mut() = method;
    *request.uri_mut() = path
        .parse()
        .map_err(|error: hyper::http::uri::InvalidUri| request_error(path, &error))?;

    let headers = request.headers_mut();
    headers.insert(HOST, HeaderValue::from_static("peer"));
    if body.is_some() {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    }
    if let Some(auth) = auth {
        let value = HeaderValue::from_str(auth).map_err(|error| request_error(path, &error))?;
        headers.insert("x-registry-auth", value);
    }

    Ok(request)
}

/// Adds the headers of a request that changes the cluster.
fn into_command(
    mut request: Request<RequestBody>,
    id: Ticket,
    intent: Option<&str>,
    queue: bool,
) -> ApiResult<Request<RequestBody>> {
    let path = request.uri().path();
    let header =
        |text: &str| HeaderValue::from_str(text).map_err(|error| request_error(path, &error));
    let id = header(&id.to_string())?;
    let intent = intent.map(header).transpose()?;

    let headers = request.headers_mut();
    headers.insert(REQUEST_ID_HEADER, id);
    if let Some(intent) = intent {
        headers.insert(INTENT_HEADER, intent);
    }
    if queue {
        headers.insert(QUEUE_HEADER, HeaderValue::from_static("true"));
    }

    Ok(request)
}

fn request_error(path: &str, error: &dyn std::fmt::Display) -> ApiError {
    ApiError::InvalidResponse(format!("cannot build a request for {path}: {error}"))
}

/// Parses a response body. An empty body counts as `{}`.
pub(crate) fn parse_response<T: DeserializeOwned>(text: &str) -> ApiResult<T> {
    let text = if text.trim().is_empty() { "{}" } else { text };
    serde_json::from_str(text).map_err(|error| ApiError::InvalidResponse(error.to_string()))
}

fn timeout_error(timeout: Duration) -> ApiError {
    let error = CliError::new(format!(
        "the agent did not respond within {} s",
        timeout.as_secs()
    ))
    .hint("check its log: journalctl -u peer");
    ApiError::Unreachable { error, sent: true }
}

fn connection_lost(error: &hyper::Error) -> ApiError {
    let error = CliError::new(format!("lost the connection to the agent: {error}"))
        .hint("check its log: journalctl -u peer");
    ApiError::Unreachable { error, sent: true }
}

/// Appends URL-encoded query parameters: `with_query("/services", &[("status", "true")])`.
pub fn with_query(path: &str, parameters: &[(&str, &str)]) -> String {
    let mut out = path.to_owned();
    for (index, (key, value)) in parameters.iter().enumerate() {
        out.push(if index == 0 { '?' } else { '&' });
        out.push_str(key);
        out.push('=');
        out.push_str(&percent_encode(value));
    }

    out
}

/// Like [`with_query`], but omits the parameters that have no value.
pub fn with_optional_query(path: &str, parameters: &[(&str, Option<&str>)]) -> String {
    let present: Vec<(&str, &str)> = parameters
        .iter()
        .filter_map(|&(key, value)| Some((key, value?)))
        .collect();
    with_query(path, &present)
}

/// Returns a boolean as the value of a query parameter.
pub fn query_flag(is_set: bool) -> &'static str {
    if is_set { "1" } else { "0" }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeAgent, STALE, console, not_found};
    use peer_api_types::{ErrorCode, ResourceKind};
    use serde_json::json;
    use std::io::ErrorKind;

    #[test]
    fn socket_host_must_be_absolute_unix_path() {
        assert_eq!(
            parse_socket_path("--host", "unix:///run/peer/peer.sock").unwrap(),
            Path::new("/run/peer/peer.sock")
        );
        assert_eq!(
            parse_socket_path("--host", "/tmp/p.sock").unwrap(),
            Path::new("/tmp/p.sock")
        );
        for bad in ["ssh://10.0.0.1", "unix://", "peer.sock", ""] {
            assert_eq!(
                parse_socket_path("--host", bad).unwrap_err().code(),
                2,
                "{bad}"
            );
        }
    }

    #[test]
    fn paths_and_parameters_are_escaped() {
        assert_eq!(
            with_query("/tasks", &[("filters", "{\"a\":1}"), ("b", "x")]),
            "/tasks?filters=%7B%22a%22%3A1%7D&b=x"
        );
        assert_eq!(percent_encode("my service/ü"), "my%20service%2F%C3%BC");
    }

    #[tokio::test]
    async fn connect_failure_reports_cause_and_hint() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("none.sock");
        let error = CliError::from(
            Client::new(&socket)
                .get::<Value>("/nodes")
                .await
                .unwrap_err(),
        );
        assert!(error.message().starts_with("no agent found"), "{error}");
        let hint = error.hint_text().unwrap();
        assert!(
            hint.contains("peer start") && hint.contains("--host (-H) or PEER_HOST"),
            "{hint}"
        );
        let spec = HostSpec {
            host: socket.display().to_string(),
            source: "PEER_HOST",
            tls: TlsFiles::default(),
        };
        let error = CliError::from(
            Client::for_host(Some(&spec))
                .unwrap()
                .get::<Value>("/nodes")
                .await
                .unwrap_err(),
        );
        assert!(error.message().starts_with("PEER_HOST unix:///"), "{error}");
        // A stale socket without a listener.
        drop(std::os::unix::net::UnixListener::bind(&socket).unwrap());
        let error = CliError::from(
            Client::new(&socket)
                .get::<Value>("/nodes")
                .await
                .unwrap_err(),
        );
        assert!(
            error.message().starts_with("no agent is listening on"),
            "{error}"
        );
        // Paths that are not sockets.
        for path in [dir.path().to_owned(), dir.path().join("file")] {
            if path != dir.path() {
                std::fs::write(&path, "").unwrap();
            }
            let error =
                CliError::from(Client::new(&path).get::<Value>("/nodes").await.unwrap_err());
            assert_eq!(
                error.message(),
                format!("{} is not a socket", path.display())
            );
            assert!(
                error
                    .hint_text()
                    .unwrap()
                    .contains("unix:///run/peer/peer.sock")
            );
        }
        let denied = connect_error(&socket, &ErrorKind::PermissionDenied.into());
        assert!(
            denied
                .hint_text()
                .unwrap()
                .contains("use sudo or join the group peer")
        );
    }

    #[test]
    fn api_errors_are_shown_without_swarm_prefixes() {
        let with_prefix = |code, prefix: &str, detail: &str| ErrorBody {
            detail: Some(detail.to_owned()),
            ..ErrorBody::new(code, format!("{prefix}{detail}"))
        };
        for (prefix, kind, name, hint) in [
            (
                "rpc error: code = AlreadyExists desc = ",
                ResourceKind::Secret,
                "token",
                "to change its content: peer secret update token FILE",
            ),
            (
                "name conflicts with an existing object: ",
                ResourceKind::Service,
                "web",
                "change it with: peer service update web, or choose another --name",
            ),
        ] {
            let expected = format!("{kind} {name} already exists");
            let body =
                with_prefix(ErrorCode::AlreadyExists, prefix, &expected).with_resource(kind, name);
            let error = CliError::from(ApiError::rejected(409, body));
            assert_eq!(
                (error.message(), error.hint_text()),
                (expected.as_str(), Some(hint))
            );
        }
        let body = with_prefix(
            ErrorCode::InvalidArgument,
            "rpc error: code = InvalidArgument desc = ",
            "no",
        );
        assert_eq!(
            CliError::from(ApiError::rejected(400, body)).message(),
            "no"
        );
    }

    #[tokio::test]
    async fn stale_responses_print_one_warning() {
        let agent = FakeAgent::start(|request| (200, json!({ STALE: request.path == "/stale" })));
        let (console, _, err) = console(false);
        let client = agent.client().with_notices(console);

        client.get_text("/current").await.unwrap();
        assert_eq!(err.text(), "");

        client.get_text("/stale").await.unwrap();
        client.get_text("/stale").await.unwrap();
        assert_eq!(err.text(), format!("warning: {STALE_WARNING}\n"));

        assert!(client.time_without_quorum() > Duration::ZERO);
        client.get_text("/current").await.unwrap();
        assert_eq!(client.time_without_quorum(), Duration::ZERO);
    }

    #[tokio::test]
    async fn not_found_response_becomes_no_such_error() {
        let agent = FakeAgent::start(|request| match request.path.as_str() {
            "/services/web" => not_found(ResourceKind::Service, "web"),
            _ => (200, json!({ "path": request.path, "body": request.body })),
        });
        let client = agent.client();
        let error = client.get::<Value>("/services/web").await.unwrap_err();
        assert!(error.is_not_found());
        let error = CliError::from(error);
        assert_eq!(error.message(), "no such service: web");
        assert_eq!(error.hint_text(), Some("list them with: peer service ls"));
        let response = client
            .post::<Value>("/x?a=1", &json!({ "k": "v" }))
            .await
            .unwrap();
        assert_eq!(response, json!({ "path": "/x?a=1", "body": { "k": "v" } }));
    }
}

//! HTTP client for the agent's API, over a unix socket, TLS (see `remote`) or SSH (see `ssh`).
//!
//! Each request uses a new connection and exchanges JSON. Responses have a size limit and a
//! timeout, except for the body of a streaming response. A POST, PUT or DELETE request is a
//! command: it has an id, and is retried if its outcome is unknown (see `commands`).
//!
//! A response is *stale* if no quorum has confirmed that the agent's state is current.

mod commands;
mod connection;
mod error;
mod message;
mod objects;
mod socket;
mod streams;
mod upload;

pub use commands::CommandPolicy;
pub(crate) use commands::error_for_unsent_retry;
pub use connection::HostSpec;
pub use error::{ApiError, ApiResult, no_such};
pub(crate) use message::parse_response;
pub use message::{query_flag, with_optional_query, with_query};
pub use objects::{fetch_service, node_path, service_path, update_node};
pub use socket::{
    SYSTEM_SOCKET, connect_error, default_agent_socket, default_data_dir, has_local_agent,
    parse_socket_path,
};
pub use streams::ResponseStream;
pub use upload::{UPLOAD_PART_BYTES, Upload};

use super::console::Console;
use super::error::CliError;
use super::ssh::{Session, SshAgent};
use connection::Transport;
use hyper::Method;
use message::{build_request, into_command, json_body, with_timeout};
use parking_lot::{Mutex, MutexGuard};
use peer_api_types::WhoAmI;
use peer_model::ticket::Ticket;
use peer_model::trust::access::ClientRole;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use socket::discover_socket;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Default time between two polls.
pub const POLL_INTERVAL: Duration = Duration::from_millis(150);

/// How long the agent may be unreachable before a wait fails. This is long enough for an agent
/// restart.
pub const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(20);

const TIMEOUT: Duration = Duration::from_secs(30);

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
    /// The index that the cluster's log of commands has reached, from the latest response that
    /// reported it. Clones share it.
    log_index: Arc<Mutex<Option<u64>>>,
    /// Since when all responses have been stale, or `None` if the latest one was not. Clones share
    /// it.
    stale_since: Arc<Mutex<Option<Instant>>>,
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

    /// Returns a client for requests whose repetition the cluster cannot detect, or after which the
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

    /// Returns this client's name and rights, or `None` if the agent is too old to limit clients.
    pub(crate) async fn who_am_i(&self) -> ApiResult<Option<WhoAmI>> {
        match self.get("/peer/whoami").await {
            Ok(client) => Ok(Some(client)),
            Err(error) if error.is_not_found() || error.is_forbidden() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns true if this client uses the TCP API.
    pub(crate) fn has_certificate(&self) -> bool {
        matches!(self.transport, Transport::Remote(_))
    }

    /// Returns true unless this client has a certificate with a lesser role.
    pub(crate) async fn is_admin(&self) -> ApiResult<bool> {
        if !self.has_certificate() {
            return Ok(true);
        }

        let client = self.who_am_i().await?;
        Ok(client.is_none_or(|client| client.scope.role == ClientRole::Admin.as_str()))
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
        let policy = match &self.policy {
            Some(policy) if method != Method::GET => policy,
            // A read, or any request of a client without retries, is sent once and has no id.
            _ => {
                let request = build_request(method, path, body, auth)?;
                return with_timeout(timeout, Box::pin(self.round_trip(request))).await;
            }
        };

        // The agent refuses a retry that differs from the first attempt. But a second run with
        // `--request-id` reads the object again, and may build another request from it. The client
        // therefore sends an *intent*, a digest of the command line and `input`, which the agent
        // compares instead.
        //
        // A body without query parameters is the user's own input, such as the content of a file,
        // and needs no intent.
        let is_user_input = body.is_some() && !path.contains('?');
        let intent = if is_user_input {
            None
        } else {
            policy.intent(&self.input)
        };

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
}

#[cfg(test)]
mod tests {
    use super::connection::STALE_WARNING;
    use super::*;
    use crate::remote::TlsFiles;
    use crate::testing::{FakeAgent, STALE, console, not_found};
    use peer_api_types::{ErrorBody, ErrorCode, ResourceKind, percent_encode};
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

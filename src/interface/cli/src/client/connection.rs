//! Opens a connection to the agent for one request, over a unix socket, TLS or SSH.
//!
//! It also records two headers of each response: the index that the cluster's log has reached, and
//! whether the response is [stale](super).

use super::message::{RequestBody, build_request, connection_lost, error_from_response, read_text};
use super::{ApiError, ApiResult, Client, connect_error, parse_socket_path};
use crate::credential::{self, CREDENTIAL_ENV};
use crate::error::CliError;
use crate::remote::{RemoteAgent, TlsFiles};
use crate::ssh::SshAgent;
use http_body_util::{Either, Full};
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use peer_api_types::{LOG_INDEX_HEADER, STALE_HEADER};
use std::path::{Path, PathBuf};
use std::time::Instant;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::task::JoinHandle;

pub(super) const STALE_WARNING: &str =
    "no quorum confirmed the node's state in time, so it may be out of date (see: peer status)";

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

#[derive(Debug, Clone)]
pub(super) enum Transport {
    Socket(PathBuf),
    Remote(RemoteAgent),
    Ssh(SshAgent),
}

impl Transport {
    /// Selects the transport by the scheme of the host.
    pub(super) fn for_host(HostSpec { host, source, tls }: &HostSpec) -> Result<Self, CliError> {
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

        if host.contains(",ssh://") || host.contains(",tcp://") {
            let message = format!("{source} {host}: only tcp:// addresses can form a list");
            return Err(CliError::usage(message).hint("name one address, or use a credential"));
        }

        match ssh_address {
            Some(address) => Ok(Self::Ssh(SshAgent::new(source, address)?)),
            None => Ok(Self::Socket(parse_socket_path(source, host)?)),
        }
    }
}

impl Client {
    /// Sends a request once, and returns the whole body. A status other than 2xx is an error.
    pub(super) async fn round_trip(&self, request: Request<RequestBody>) -> ApiResult<String> {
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

    /// Sends a request on a new connection. Returns the response, whose body is still unread, and
    /// the task that drives the connection.
    pub(super) async fn open(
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
            if let Transport::Remote(remote) = &self.transport {
                remote.prefer_next();
            }
        } else {
            *self.lock_stale_since() = None;
        }
        if let Some(index) = parse_log_index(&response) {
            *self.lock_log_index() = Some(index);
        }

        Ok((response, connection))
    }

    /// Passes on a browser's request, and returns the agent's response, whatever its status.
    pub(crate) async fn relay(
        &self,
        method: Method,
        path: &str,
        json: Bytes,
    ) -> ApiResult<Response<Incoming>> {
        let mut request = build_request(method, path, None, None)?;
        if !json.is_empty() {
            let content_type = HeaderValue::from_static("application/json");
            request.headers_mut().insert(CONTENT_TYPE, content_type);
            *request.body_mut() = Either::Left(Full::new(json));
        }

        // The connection ends with the response's body.
        let (response, _connection) = self.open(request).await?;
        Ok(response)
    }

    /// Fails if a credential is set that this client would ignore. It would then have all rights.
    pub(crate) fn check_credential_is_used(&self) -> Result<(), CliError> {
        let is_set = credential::from_environment().is_some_and(|text| !text.is_empty());
        if !is_set || matches!(self.transport, Transport::Remote(_)) {
            return Ok(());
        }

        Err(CliError::usage(format!(
            "{CREDENTIAL_ENV} is set, but applies only to tcp:// addresses"
        ))
        .hint(format!(
            "set PEER_HOST=tcp://NODE:2376, or unset {CREDENTIAL_ENV}"
        )))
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
}

/// A connection over any transport.
trait AsyncStream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> AsyncStream for T {}

fn parse_log_index(response: &Response<Incoming>) -> Option<u64> {
    let value = response.headers().get(LOG_INDEX_HEADER)?;
    value.to_str().ok()?.parse().ok()
}

//! The API over TCP with mutual TLS.
//!
//! A client is accepted only if the cluster lists the key of its certificate. The list is checked
//! for each request, and every few seconds while a connection is open, including upgraded
//! connections (`exec -it`). A worker passes each connection on to a full node through
//! [`crate::relay`].
//!
//! Handshakes and authenticated connections have separate limits. During its handshake, a
//! connection holds a *slot*. When all slots are taken, a newer connection may *evict* it, which
//! closes it. Once authenticated, it cannot be evicted, and `connection` serves its requests.
//!
//! Unlike a worker, a full node can issue certificates with the cluster's CA.

mod connection;

pub(super) use connection::serve_client;

use super::response::ApiError;
use super::server_tls::{self, DASHBOARD_NAME, ServerNames};
use super::{Api, consistency, http_server, request, wall_time};
use crate::handlers::trust::clients;
use anyhow::{Context, anyhow};
use axum::body::Body;
use axum::response::IntoResponse;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use peer_identity::certs;
use peer_io_util::conn_limit::{ConnectionLimiter, ConnectionSlot};
use peer_io_util::log_throttle::LogThrottle;
use peer_io_util::{accept_loop, task};
use peer_model::ids::NodeId;
use peer_model::trust::access::{ClientIdentity, ClientRole, UnsealedApiCa};
use peer_model::trust::grant::Grant;
use peer_operations::relay::{Relay, RelayProtocol, RelayRequest, RelayResponse};
use peer_transport::stream::Server;
use peer_transport::{RecvStream, SendStream};
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

/// Maximum number of authenticated connections. Further connections are rejected.
const MAX_CONNECTIONS: usize = 256;
/// How many of those the other roles may have, so that they cannot lock out an administrator.
const MAX_READ_ONLY_CONNECTIONS: usize = 192;
/// Maximum number of concurrent TLS handshakes. On a worker, it limits the relayed connections.
const MAX_HANDSHAKES: usize = 256;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const REVOCATION_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Binds the TCP listener.
pub async fn bind(addr: SocketAddr) -> std::io::Result<TcpListener> {
    let listener = TcpListener::bind(addr).await?;
    // Accepted connections inherit TCP keepalive, so a client that disappears frees its connection
    // slot.
    peer_mesh::configure_socket(&listener);
    Ok(listener)
}

/// Serves the TLS connections of API clients, whether they connect to this node or to a worker.
pub struct TlsServer {
    api: Arc<Api>,
    handshakes: Arc<ConnectionLimiter>,
    authenticated: Semaphore,
    read_only: Semaphore,
    log_throttle: Mutex<LogThrottle>,
}

/// A connection whose client the cluster lists.
struct Authenticated<S> {
    tls: TlsStream<S>,
    client: ClientIdentity,
    /// The client's role at the time of the handshake.
    role: ClientRole,
}

/// Where a connection comes from.
#[derive(Clone, Copy)]
pub(super) struct Source {
    /// The client's address. If the connection is relayed, the worker has reported it.
    pub addr: SocketAddr,
    /// The worker that relays the connection.
    pub relay: Option<NodeId>,
}

impl Display for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.relay {
            Some(worker) => write!(f, "{} via worker {worker}", self.addr),
            None => write!(f, "{}", self.addr),
        }
    }
}

impl TlsServer {
    /// Creates the server. Its connections end when the API stops.
    pub fn new(api: Arc<Api>) -> Arc<Self> {
        Arc::new(Self {
            api,
            handshakes: ConnectionLimiter::new(MAX_HANDSHAKES),
            authenticated: Semaphore::new(MAX_CONNECTIONS),
            read_only: Semaphore::new(MAX_READ_ONLY_CONNECTIONS),
            log_throttle: Mutex::default(),
        })
    }

    /// Accepts connections until the API stops. `names` are this node's names and addresses.
    /// Dropping the future ends the connections too.
    pub async fn listen(self: Arc<Self>, listener: TcpListener, names: ServerNames, relay: Relay) {
        let stop = self.api.stop.child_token();
        let _stop_on_drop = stop.drop_guard_ref();

        while let Some((stream, addr)) =
            accept_loop::accept(&listener, "the API over TCP", &self.api.stop).await
        {
            let source = Source { addr, relay: None };
            let Some(slot) = self.handshakes.try_acquire(addr.ip()) else {
                self.log_rejection(source, "too many handshakes in progress");
                continue;
            };

            peer_mesh::limit_unsent_bytes(&stream);
            let serving =
                self.clone()
                    .serve_or_forward(stream, addr, names.current(), relay.clone(), slot);
            task::spawn(stop.clone().run_until_cancelled_owned(serving));
        }
    }

    /// Serves a TCP connection on a full node. On a worker, passes it on to a full node.
    async fn serve_or_forward(
        self: Arc<Self>,
        stream: TcpStream,
        addr: SocketAddr,
        names: Vec<String>,
        relay: Relay,
        slot: ConnectionSlot,
    ) {
        let source = Source { addr, relay: None };
        if !self.api.agent.is_worker() {
            return self.serve_connection(stream, source, names, slot).await;
        }

        tokio::select! {
            () = slot.evicted() => self.log_rejection(source, "evicted by newer connections"),
            result = relay.forward(stream, addr, names) => {
                if let Err(error) = result {
                    self.log_rejection(source, error);
                }
            }
        }
    }

    /// Serves a stream on which the node `worker` at `ip` passes on a client's connection, or
    /// requests its dashboard's certificate.
    pub async fn serve_relay(
        &self,
        worker: NodeId,
        ip: IpAddr,
        send: SendStream,
        recv: RecvStream,
    ) {
        let Some(slot) = self.handshakes.try_acquire(ip) else {
            return;
        };
        // Only a full node serves relayed connections.
        if self.api.agent.is_worker() {
            return;
        }

        let mut server = Server::new(send, recv);
        let request = tokio::select! {
            () = slot.evicted() => return,
            request = timeout(HANDSHAKE_TIMEOUT, self.respond_to_worker(&mut server)) => request,
        };

        // Only the request for a client is followed by a TLS connection.
        if let Ok(Ok(RelayRequest::Client { source, names })) = request {
            let source = Source {
                addr: source,
                relay: Some(worker),
            };
            let serving = self.serve_connection(server.stream, source, names, slot);
            self.api.stop.run_until_cancelled(serving).await;
        }
    }

    /// Receives a worker's request, responds to it, and returns it. Fails without a response if
    /// this node lacks the CA, so that the worker tries another node.
    async fn respond_to_worker(
        &self,
        server: &mut Server<RelayProtocol>,
    ) -> anyhow::Result<RelayRequest> {
        let request = server.receive().await?;
        let ca = self.current_ca().await?;

        let response = match request {
            RelayRequest::Client { .. } => RelayResponse::Ready,
            RelayRequest::DashboardCertificate => {
                let names = vec![DASHBOARD_NAME.to_owned()];
                RelayResponse::Certificate(certs::issue_server(Some(&ca), names, wall_time())?)
            }
        };
        server.respond(&response).await?;

        Ok(request)
    }

    async fn current_ca(&self) -> anyhow::Result<UnsealedApiCa> {
        clients::current_ca(&self.api)
            .await
            .map_err(|error| anyhow!(error.body.message))
    }

    /// Authenticates a client and serves it. `slot` is held only during the handshake.
    async fn serve_connection<S>(
        &self,
        stream: S,
        source: Source,
        names: Vec<String>,
        slot: ConnectionSlot,
    ) where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let authenticated = tokio::select! {
            () = slot.evicted() => {
                return self.log_rejection(source, "handshake evicted by newer connections");
            }
            result = timeout(HANDSHAKE_TIMEOUT, self.authenticate(stream, names)) => result,
        };
        let Authenticated { tls, client, role } = match authenticated {
            Ok(Ok(authenticated)) => authenticated,
            Ok(Err(error)) => return self.log_rejection(source, error),
            Err(_) => return self.log_rejection(source, "handshake timed out"),
        };

        // The handshake is over. From here on, the limits for authenticated connections apply.
        drop(slot);
        let Ok(_permit) = self.authenticated.try_acquire() else {
            let reason =
                format!("{MAX_CONNECTIONS} client connections are already open (MAX_CONNECTIONS)");
            return self.log_rejection(source, reason);
        };

        let _read_only_permit = if role != ClientRole::Admin {
            let Ok(permit) = self.read_only.try_acquire() else {
                let reason = format!(
                    "{MAX_READ_ONLY_CONNECTIONS} connections of clients without the role admin are \
                     already open (MAX_READ_ONLY_CONNECTIONS)"
                );
                return self.log_rejection(source, reason);
            };
            Some(permit)
        } else {
            None
        };

        tracing::debug!(from = %source, client = client.name, "API client connected");
        serve_client(
            self.api.clone(),
            tls,
            client,
            source,
            REVOCATION_CHECK_INTERVAL,
        )
        .await;
    }

    /// Completes the handshake and checks that the client's key is listed. If it is not, the client
    /// gets the reason in response to its first request.
    async fn authenticate<S>(
        &self,
        stream: S,
        mut names: Vec<String>,
    ) -> anyhow::Result<Authenticated<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let hello = LazyConfigAcceptor::new(rustls::server::Acceptor::default(), stream).await?;

        // A node does not know the names under which clients reach it. Only full nodes can get the
        // CA's signature for any of them.
        let requested = hello.client_hello().server_name().map(str::to_owned);
        names.extend(requested.filter(|name| !names.contains(name)));

        // A certificate costs about as much as the handshake, so each connection gets a new one. It
        // is therefore never expired, and always from the current CA.
        let ca = self.current_ca().await?;
        let certified = certs::issue_server(Some(&ca), names, wall_time())?;
        let tls = hello
            .into_stream(server_tls::api_config(&certified)?)
            .await?;

        let (_, session) = tls.get_ref();
        let chain = session.peer_certificates();
        let client = chain.and_then(|chain| certs::client_identity(chain.first()?));
        let client = client.context("not a client certificate")?;

        // Another node may have issued the certificate a moment ago. `is_current` waits until this
        // node has applied the committed changes, so a second lookup can find it.
        let mut grant = clients::grant_of(&self.api, &client).await;
        if grant.is_err() && consistency::is_current(&self.api).await {
            grant = clients::grant_of(&self.api, &client).await;
        }

        match grant {
            Ok(Grant { role, .. }) => Ok(Authenticated { tls, client, role }),
            Err(error) => {
                refuse_first_request(tls, &error).await;
                Err(anyhow!(error.body.message))
            }
        }
    }

    fn log_rejection(&self, source: Source, reason: impl Display) {
        let is_due = self.log_throttle.lock().allow(Instant::now());
        if is_due {
            tracing::info!(from = %source, "rejected an API connection: {reason}");
        }
    }
}

/// Responds to one request with `error`, and closes the connection.
async fn refuse_first_request<S>(stream: S, error: &ApiError)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let refuse = service_fn(|request: hyper::Request<Incoming>| {
        let error = error.clone();
        async move {
            request::discard(Body::new(request.into_body())).await;
            Ok::<_, !>(error.into_response())
        }
    });

    // The client may be gone.
    let _ = http_server::builder()
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), refuse)
        .await;
}

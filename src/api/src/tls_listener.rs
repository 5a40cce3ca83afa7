//! The API over TCP with mutual TLS.
//!
//! Only clients with a client certificate of this cluster can connect, and both sides authenticate
//! before any request is read. The routes and limits are the same as on the unix socket. Revocation
//! is checked for each request, and every few seconds while a connection is open, including
//! upgraded connections (`exec -it`).

use super::handlers::cert;
use super::passthrough::UpgradeTracker;
use super::response::ApiError;
use super::{Api, router};
use anyhow::Context;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::IntoResponse;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use peer_identity::ClientName;
use peer_runtime::accept_loop;
use peer_runtime::conn_limit::{ConnectionLimiter, ConnectionSlot};
use peer_runtime::log_throttle::LogThrottle;
use rustls::ServerConfig;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

/// Maximum number of authenticated connections. Further connections are rejected.
const MAX_CONNECTIONS: usize = 256;
/// Maximum number of concurrent TLS handshakes.
const MAX_HANDSHAKES: usize = 256;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the request headers. The body has its own timeout.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
const REVOCATION_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Age at which the server certificate is renewed. This is well before it expires.
const CERT_RENEWAL_AGE: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// Builds a TLS configuration with a new server certificate.
pub type TlsConfigFactory = Box<dyn Fn() -> anyhow::Result<Arc<ServerConfig>> + Send>;

/// Binds the TCP listener.
pub async fn bind(addr: SocketAddr) -> anyhow::Result<TcpListener> {
    let listener =
        TcpListener::bind(addr).await.with_context(|| format!("--api tcp://{addr}: cannot listen on this address"))?;
    // Accepted connections inherit TCP keepalive, so a client that disappears frees its connection
    // slot.
    peer_mesh::configure_socket(&listener);
    Ok(listener)
}

/// Accepts and serves connections until `stop` is cancelled.
pub async fn serve(api: Arc<Api>, listener: TcpListener, make_tls: TlsConfigFactory, stop: CancellationToken) {
    let limits = Arc::new(ConnectionLimits {
        handshakes: ConnectionLimiter::new(MAX_HANDSHAKES),
        authenticated: Semaphore::new(MAX_CONNECTIONS),
        log_throttle: Mutex::default(),
    });
    let mut cached_acceptor: Option<(Instant, TlsAcceptor)> = None;
    while let Some((stream, from)) = accept_loop::accept(&listener, "the API over TCP", &stop).await {
        let Some(slot) = limits.handshakes.try_acquire(from.ip()) else {
            limits.log_rejection(Some(from), "too many handshakes in progress");
            continue;
        };
        if cached_acceptor.as_ref().is_none_or(|(created, _)| created.elapsed() > CERT_RENEWAL_AGE) {
            match make_tls() {
                Ok(tls) => cached_acceptor = Some((Instant::now(), TlsAcceptor::from(tls))),
                Err(error) => tracing::error!("cannot create a server certificate for the TCP API: {error:#}"),
            }
        }
        let Some((_, acceptor)) = cached_acceptor.clone() else { continue };
        let (api, stop, limits) = (api.clone(), stop.clone(), limits.clone());
        tokio::spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = handle_connection(api, stream, acceptor, slot, &limits) => {}
            }
        });
    }
}

struct ConnectionLimits {
    handshakes: Arc<ConnectionLimiter>,
    authenticated: Semaphore,
    log_throttle: Mutex<LogThrottle>,
}

impl ConnectionLimits {
    fn log_rejection(&self, from: Option<SocketAddr>, reason: &str) {
        if self.log_throttle.lock().unwrap_or_else(PoisonError::into_inner).allow(Instant::now()) {
            tracing::info!(from = from.map(tracing::field::display), "rejected an API connection: {reason}");
        }
    }
}

async fn handle_connection(
    api: Arc<Api>,
    stream: TcpStream,
    acceptor: TlsAcceptor,
    slot: ConnectionSlot,
    limits: &ConnectionLimits,
) {
    let peer = stream.peer_addr().ok();
    let handshake = tokio::select! {
        () = slot.evicted() => return limits.log_rejection(peer, "handshake evicted by newer connections"),
        handshake = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)) => handshake,
    };
    let tls = match handshake {
        Ok(Ok(tls)) => tls,
        Ok(Err(error)) => return limits.log_rejection(peer, &error.to_string()),
        Err(_) => return limits.log_rejection(peer, "handshake timed out"),
    };
    // The same CA signs node certificates, but they do not grant API access.
    let chain = tls.get_ref().1.peer_certificates();
    let Some(client) = chain.and_then(|chain| ClientName::from_cert(chain.first()?).ok()) else {
        return limits.log_rejection(peer, "not a client certificate");
    };
    drop(slot);
    let Ok(_permit) = limits.authenticated.try_acquire() else {
        return limits
            .log_rejection(peer, &format!("{MAX_CONNECTIONS} client connections are already open (MAX_CONNECTIONS)"));
    };
    tracing::debug!(from = peer.map(tracing::field::display), client = client.name, "API client connected");
    serve_client(api, tls, client, REVOCATION_CHECK_INTERVAL).await;
}

/// Serves one client until the connection and its upgraded streams have ended, or its certificate
/// is revoked.
pub(super) async fn serve_client<S>(api: Arc<Api>, stream: S, client: ClientName, check_interval: Duration)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let client = Arc::new(client);
    let (upgrades, mut all_closed) = UpgradeTracker::new();
    let cancel_upgrades = upgrades.cancel.clone();
    let context = (api.clone(), client.clone(), upgrades);
    let service = service_fn(move |request: hyper::Request<Incoming>| {
        let (api, client, upgrades) = context.clone();
        async move {
            let mut request: Request = request.map(Body::new);
            request.extensions_mut().insert(upgrades);
            Ok::<_, Infallible>(match cert::check_not_revoked(&api, &client).await {
                Ok(()) => router::handle_request(State(api), request).await,
                Err(failure) => failure.into_response(),
            })
        }
    });
    let mut builder = hyper::server::conn::http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    let serving = async {
        if let Err(error) = builder.serve_connection(TokioIo::new(stream), service).with_upgrades().await {
            tracing::debug!(client = client.name, %error, "API connection failed");
        }
        // Upgraded streams run in their own tasks. Each holds a clone of the tracker until it ends.
        all_closed.recv().await;
    };
    tokio::select! {
        () = serving => {}
        () = wait_for_revocation(&api, &client, check_interval) => {
            cancel_upgrades.cancel();
            tracing::warn!(client = client.name, "closed an API connection: the client certificate was revoked");
        }
    }
}

async fn wait_for_revocation(api: &Api, client: &ClientName, check_interval: Duration) {
    loop {
        tokio::time::sleep(check_interval).await;
        if let Err(ApiError { status: StatusCode::FORBIDDEN, .. }) = cert::check_not_revoked(api, client).await {
            return;
        }
    }
}

//! The API over TCP with mutual TLS.
//!
//! Only clients with a client certificate of this cluster can connect, and both sides authenticate
//! before any request is read. The routes and limits are the same as on the unix socket. Revocation
//! is checked for each request, and every few seconds while a connection is open, including
//! upgraded connections (`exec -it`).

use super::passthrough::Upgrades;
use super::handlers::cert;
use super::response::Failure;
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
use peer_runtime::conn_limit::{Complaints, Place, Places};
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
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
const LOOK_FOR_REVOCATION: Duration = Duration::from_secs(5);
/// Age at which the server certificate is renewed. This is well before it expires.
const RENEW: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// Builds a TLS configuration with a new server certificate.
pub type MakeTls = Box<dyn Fn() -> anyhow::Result<Arc<ServerConfig>> + Send>;

/// Binds the TCP listener.
pub async fn bind(addr: SocketAddr) -> anyhow::Result<TcpListener> {
    let listener = TcpListener::bind(addr).await.with_context(|| format!("--api tcp://{addr}: can't listen there"))?;
    // Accepted connections inherit TCP keepalive, so a client that disappears frees its connection
    // slot.
    peer_mesh::tune(&listener);
    Ok(listener)
}

/// Accepts and serves connections until `stop` is cancelled.
pub async fn serve(api: Arc<Api>, listener: TcpListener, make_tls: MakeTls, stop: CancellationToken) {
    let callers = Arc::new(Callers {
        unproven: Places::new(MAX_HANDSHAKES),
        proven: Semaphore::new(MAX_CONNECTIONS),
        complaints: Mutex::default(),
    });
    let mut made: Option<(Instant, TlsAcceptor)> = None;
    while let Some((stream, from)) = accept_loop::next(&listener, "the API over TCP", &stop).await {
        let Some(place) = callers.unproven.take(from.ip()) else {
            callers.complain(Some(from), "too many handshakes in progress");
            continue;
        };
        if made.as_ref().is_none_or(|(at, _)| at.elapsed() > RENEW) {
            match make_tls() {
                Ok(tls) => made = Some((Instant::now(), TlsAcceptor::from(tls))),
                Err(error) => tracing::error!("cannot create a server certificate for the TCP API: {error:#}"),
            }
        }
        let Some((_, acceptor)) = made.clone() else { continue };
        let (api, stop, callers) = (api.clone(), stop.clone(), callers.clone());
        tokio::spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = connection(api, stream, acceptor, place, &callers) => {}
            }
        });
    }
}

struct Callers {
    unproven: Arc<Places>,
    proven: Semaphore,
    complaints: Mutex<Complaints>,
}

impl Callers {
    fn complain(&self, from: Option<SocketAddr>, why: &str) {
        if self.complaints.lock().unwrap_or_else(PoisonError::into_inner).may_complain(Instant::now()) {
            tracing::info!(?from, "rejected an API connection: {why}");
        }
    }
}

async fn connection(api: Arc<Api>, stream: TcpStream, acceptor: TlsAcceptor, place: Place, callers: &Callers) {
    let peer = stream.peer_addr().ok();
    let shaken = tokio::select! {
        () = place.lost() => return callers.complain(peer, "handshake evicted by newer connections"),
        shaken = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)) => shaken,
    };
    let tls = match shaken {
        Ok(Ok(tls)) => tls,
        Ok(Err(error)) => return callers.complain(peer, &error.to_string()),
        Err(_) => return callers.complain(peer, "handshake timed out"),
    };
    // The same CA signs node certificates, but they do not grant API access.
    let chain = tls.get_ref().1.peer_certificates();
    let Some(client) = chain.and_then(|chain| ClientName::of(chain.first()?).ok()) else {
        return callers.complain(peer, "not a client certificate");
    };
    drop(place);
    let Ok(_one_of_them) = callers.proven.try_acquire() else {
        return callers
            .complain(peer, &format!("{MAX_CONNECTIONS} client connections are already open (MAX_CONNECTIONS)"));
    };
    tracing::debug!(?peer, client = client.name, "API client connected");
    serve_client(api, tls, client, LOOK_FOR_REVOCATION).await;
}

/// Serves one client until the connection and its upgraded streams have ended, or its certificate
/// is revoked.
pub(super) async fn serve_client<S>(api: Arc<Api>, stream: S, client: ClientName, look_every: Duration)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let client = Arc::new(client);
    let (upgrades, mut all_over) = Upgrades::new();
    let cut = upgrades.cut.clone();
    let asked = (api.clone(), client.clone(), upgrades);
    let service = service_fn(move |request: hyper::Request<Incoming>| {
        let (api, client, upgrades) = asked.clone();
        async move {
            let mut request: Request = request.map(Body::new);
            request.extensions_mut().insert(upgrades);
            Ok::<_, Infallible>(match cert::check(&api, &client).await {
                Ok(()) => router::entry(State(api), request).await,
                Err(failure) => failure.into_response(),
            })
        }
    });
    let mut builder = hyper::server::conn::http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT);
    let serving = async {
        if let Err(error) = builder.serve_connection(TokioIo::new(stream), service).with_upgrades().await {
            tracing::debug!(client = client.name, %error, "API connection failed");
        }
        // Upgraded streams run in their own tasks. Each holds a clone of the tracker until it ends.
        all_over.recv().await;
    };
    tokio::select! {
        () = serving => {}
        () = revoked(&api, &client, look_every) => {
            cut.cancel();
            tracing::warn!(client = client.name, "closed an API connection: the client certificate was revoked");
        }
    }
}

async fn revoked(api: &Api, client: &ClientName, look_every: Duration) {
    loop {
        tokio::time::sleep(look_every).await;
        if let Err(Failure { status: StatusCode::FORBIDDEN, .. }) = cert::check(api, client).await {
            return;
        }
    }
}

//! The dashboard: an HTTP server on every node for the web UI, its update stream, its actions and
//! `/metrics`.
//!
//! On a loopback address, reading needs no token. On any other address it needs the dashboard
//! token. Changes always need the token, because permission to change a service is equivalent to
//! root on every node. Reads without a token never include a spec's environment, so they reveal no
//! secrets. `/metrics` also accepts the cluster's metrics token, which grants nothing else.
//!
//! The API serves the same routes to its own clients, whose permissions it has checked. Those that
//! are limited to some stacks see only these.
//!
//! On an address that is not loopback, or with an operator's certificate, the server uses TLS. A
//! worker serves only `/metrics`.
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms.
//!
//! - `auth` enforces these rules, and `login` gives a browser the new token after a restart.
//! - `snapshot` and `stream` send the cluster state to the web UI in `assets`. `details`, `logs`,
//!   `routes`, `stacks` and `usage` serve data on demand, and `actions` applies changes.
//! - `metrics` serves Prometheus metrics. It shares `address_use` with `snapshot`.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O"
)]

mod actions;
mod address_use;
mod assets;
mod auth;
mod details;
mod login;
mod logs;
mod metrics;
mod routes;
mod runs;
mod snapshot;
mod stacks;
mod stream;
mod updates;
mod usage;

pub use metrics::{MetricsRecorder, NoticeCounters};

use auth::Authorizer;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::HeaderValue;
use axum::http::header::AUTHORIZATION;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use futures_util::FutureExt;
use hyper_util::rt::TokioIo;
use login::Renewal;
use peer_api::events::EventLog;
use peer_api::http_server::{self, WriteTimeout};
use peer_api::request_id;
use peer_api::server_tls::DashboardTls;
use peer_identity::random;
use peer_io_util::conn_limit::ConnectionLimiter;
use peer_io_util::{accept_loop, task, web_socket};
use peer_mesh::DataPlane;
use peer_model::audit::Actor;
use peer_operations::agent_handle::{ACTOR, AgentHandle};
use peer_operations::crashes::CrashService;
use peer_operations::images::ImageResolver;
use peer_operations::logs::LogSource;
use peer_operations::networks::probe::Routers;
use peer_operations::node_stats::NodeStats;
use peer_operations::refusals::RefusalService;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use stream::Broadcaster;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;
use tracing::Instrument;

/// The default dashboard address. Traffic between agents uses the same port number over UDP.
pub const DEFAULT_ADDR: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 7373);

/// Maximum number of concurrent connections. This covers all update streams plus short requests.
const MAX_CONNECTIONS: usize = 512;
/// Timeout for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

/// A running dashboard server.
pub struct DashboardServer {
    /// The bound address.
    pub addr: SocketAddr,
    /// The routes for the API's clients, which need no token.
    pub routes_for_api: Router,
    token: String,
    uses_tls: bool,
}

impl DashboardServer {
    /// Returns the URL to open in a browser. The token is in the fragment, so servers and proxies
    /// do not see it in the URL. If the dashboard listens on all addresses, the URL uses
    /// `advertised`.
    pub fn link(&self, advertised: IpAddr) -> String {
        let ip = if self.addr.ip().is_unspecified() {
            advertised
        } else {
            self.addr.ip()
        };
        let scheme = if self.uses_tls { "https" } else { "http" };

        format!(
            "{scheme}://{}/#token={}",
            SocketAddr::new(ip, self.addr.port()),
            self.token
        )
    }
}

/// The data sources of the dashboard.
#[derive(Clone)]
pub struct DashboardSources {
    /// Handle for queries and actions.
    pub agent: AgentHandle,
    /// Counters for `/metrics`.
    pub counters: Arc<NoticeCounters>,
    /// Histograms and traffic counters for `/metrics`.
    pub recorder: Arc<MetricsRecorder>,
    /// Recent cluster events.
    pub events: EventLog,
    /// Reads task logs from any node.
    pub logs: Arc<dyn LogSource>,
    /// Reads the crashes of a service from all nodes.
    pub crashes: CrashService,
    /// The local data plane, for its traffic counters.
    pub mesh: Arc<dyn DataPlane>,
    /// Counts what the rules of routes have refused on all nodes.
    pub refusals: RefusalService,
    /// Reads resource usage and peer reachability from any node.
    pub node_stats: NodeStats,
    /// Reads the counters of this node's router.
    pub routers: Arc<dyn Routers>,
    /// Resolves the image of an update.
    pub images: Arc<ImageResolver>,
}

struct DashboardState {
    agent: AgentHandle,
    counters: Arc<NoticeCounters>,
    mesh: Arc<dyn DataPlane>,
    refusals: RefusalService,
    recorder: Arc<MetricsRecorder>,
    logs: Arc<dyn LogSource>,
    crashes: CrashService,
    node_stats: NodeStats,
    routers: Arc<dyn Routers>,
    images: Arc<ImageResolver>,
    broadcaster: Broadcaster,
    authorizer: Authorizer,
    renewal: Renewal,
    log_followers: Arc<Semaphore>,
    usage_fetches: Semaphore,
}

/// Serves in the background until `stop` is cancelled. Actions require a token, which is new at
/// every start. On a non-loopback address, reads do too. A browser that has `login_key` from an
/// earlier start gets the token.
///
/// # Errors
/// Fails if the system has no source of random numbers.
pub fn serve(
    listener: TcpListener,
    login_key: String,
    sources: DashboardSources,
    tls: Arc<DashboardTls>,
    stop: CancellationToken,
) -> anyhow::Result<DashboardServer> {
    let token = random::secret()?;
    let addr = listener.local_addr()?;

    let DashboardSources {
        agent,
        counters,
        recorder,
        events,
        logs,
        crashes,
        mesh,
        refusals,
        node_stats,
        routers,
        images,
    } = sources;

    let broadcaster = Broadcaster::start(
        agent.clone(),
        node_stats.clone(),
        events,
        None,
        stop.clone(),
    );
    let authorizer = Authorizer::new(addr, token.clone());
    let state = Arc::new(DashboardState {
        agent,
        counters,
        recorder,
        logs,
        crashes,
        mesh,
        refusals,
        node_stats,
        routers,
        images,
        broadcaster,
        authorizer,
        renewal: Renewal::new(login_key, random::secret()?, token.clone()),
        log_followers: Arc::new(Semaphore::new(logs::MAX_FOLLOWERS)),
        usage_fetches: Semaphore::new(usage::MAX_FETCHES),
    });

    let uses_tls = !addr.ip().is_loopback() || tls.has_own_certificate();
    let tls = uses_tls.then_some(tls);
    let routes = routes(state);
    task::spawn(accept_connections(listener, routes.clone(), tls, stop));

    let bearer = HeaderValue::try_from(format!("Bearer {token}"))?;
    let add_token = move |mut request: Request| {
        request.headers_mut().insert(AUTHORIZATION, bearer.clone());
        std::future::ready(request)
    };
    Ok(DashboardServer {
        addr,
        routes_for_api: routes.layer(middleware::map_request(add_token)),
        token,
        uses_tls,
    })
}

/// Returns the table of routes. Each handler checks the token itself.
fn routes(state: Arc<DashboardState>) -> Router {
    assets::routes()
        .route("/stream", get(stream::serve))
        .route("/viewer", get(auth::viewer))
        .route("/metrics", get(metrics::serve))
        .route("/actions", post(actions::perform))
        .route("/history/{service}", get(actions::history))
        .route("/canary/{service}", get(details::canary))
        .route("/login/key", get(login::key))
        .route("/login", get(login::challenge).post(login::renew))
        .route("/crashes/{service}", get(details::crashes))
        .route("/drain-plan/{node}", get(details::drain_plan))
        .route("/logs/stacks/{name}", get(logs::stack))
        .route("/logs/services/{service}", get(logs::service))
        .route("/logs/tasks/{task}", get(logs::task))
        .route("/usage/stacks/{name}", get(usage::stack))
        .route("/usage/nodes/{node}", get(usage::node))
        .route("/usage/services/{service}", get(usage::service))
        .route("/network/{node}", get(details::network))
        .route("/routes", get(routes::list))
        .route("/routes/dns", get(routes::dns))
        .route("/stacks", get(stacks::list))
        .route("/stacks/{name}", get(stacks::inspect))
        .layer(middleware::from_fn_with_state(
            state.clone(),
            restrict_worker,
        ))
        .layer(middleware::from_fn(with_request_id))
        .with_state(state)
}

/// Refuses every request on a worker, except for its metrics.
async fn restrict_worker(
    State(dashboard): State<Arc<DashboardState>>,
    request: Request,
    next: Next,
) -> Response {
    if dashboard.agent.is_worker() && request.uri().path() != "/metrics" {
        return peer_api::not_a_manager().into_response();
    }
    next.run(request).await
}

/// Runs a request in a span with its request id, and adds the id to every response, including
/// errors.
async fn with_request_id(request: Request, next: Next) -> Response {
    let id = request_id::from_headers(request.headers());
    let span = request_id::span(&id, request.method(), request.uri().path());
    let mut response = next.run(request).instrument(span).await;
    request_id::set_header(&id, response.headers_mut());
    response
}

/// Accepts connections. Clients are not authenticated yet, so their number is limited.
async fn accept_connections(
    listener: TcpListener,
    router: Router,
    tls: Option<Arc<DashboardTls>>,
    stop: CancellationToken,
) {
    let limiter = ConnectionLimiter::new(MAX_CONNECTIONS);
    while let Some((stream, from)) = accept_loop::accept(&listener, "the dashboard", &stop).await {
        let Some(slot) = limiter.try_acquire(from.ip()) else {
            continue;
        };

        peer_mesh::limit_unsent_bytes(&stream);
        let serving = serve_client(stream, from, router.clone(), tls.clone());
        let stop = stop.clone();
        task::spawn(async move {
            // Update streams never end, so shutdown does not wait for open requests.
            tokio::select! {
                () = stop.cancelled() => {}
                () = slot.evicted() => {}
                () = serving => {}
            }
        });
    }
}

/// Serves one connection, after a TLS handshake if the dashboard uses TLS.
async fn serve_client(
    stream: TcpStream,
    from: SocketAddr,
    router: Router,
    tls: Option<Arc<DashboardTls>>,
) {
    let Some(tls) = tls else {
        return serve_connection(stream, from, router).await;
    };

    match tokio::time::timeout(HANDSHAKE_TIMEOUT, accept_tls(stream, &tls)).await {
        Ok(Ok(stream)) => serve_connection(stream, from, router).await,
        Ok(Err(error)) => tracing::debug!(%from, "dashboard handshake failed: {error:#}"),
        Err(_) => {}
    }
}

/// Completes a TLS handshake. A client that sends plain HTTP gets an explanation.
async fn accept_tls(
    mut stream: TcpStream,
    tls: &DashboardTls,
) -> anyhow::Result<TlsStream<TcpStream>> {
    const HANDSHAKE_RECORD: u8 = 0x16;

    let mut first = [0];
    stream.peek(&mut first).await?;

    if first != [HANDSHAKE_RECORD] {
        stream
            .write_all(
                b"HTTP/1.0 400 Bad Request\r\n\r\nThis dashboard uses TLS: connect with https://\n",
            )
            .await?;
        stream.shutdown().await?;

        // Closing a socket with unread data would reset the connection.
        tokio::io::copy(&mut stream.take(64 * 1024), &mut tokio::io::sink()).await?;
        anyhow::bail!("the client did not use TLS");
    }

    let acceptor = TlsAcceptor::from(tls.config().await?);
    Ok(acceptor.accept(stream).await?)
}

async fn serve_connection(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    from: SocketAddr,
    router: Router,
) {
    let io = TokioIo::new(WriteTimeout::new(stream));
    let respond = |request| {
        let responding = router.clone().oneshot(request);
        responding.map(|Ok(response)| response)
    };
    let server = http_server::builder();
    let serving = web_socket::serve(&server, io, respond);

    let actor = Actor {
        client: "dashboard".to_owned(),
        source: from.to_string(),
    };
    // Client disconnects are normal and are not logged.
    let _ = ACTOR.scope(actor, serving).await;
}

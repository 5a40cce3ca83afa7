//! The Docker Engine API for nodes, services and tasks, plus extensions under `/peer`.
//!
//! Handlers make no decisions about the cluster. They parse the request, read a snapshot or submit
//! a request to the core (the agent's state machine), and render the result with the types of
//! `peer-api-types`. Requests without a handler are forwarded to the local Docker Engine, so this
//! API is a superset of Docker's. A forwarded request or its response changes only where it refers
//! to a cluster network, or would delete the cluster's data.
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms. Docker calls a full node a manager.
//! The *engine* is this node's Docker Engine.
//!
//! - Listeners: `socket`, [`read_only_socket`] and [`tls_listener`], which uses [`server_tls`] and
//!   [`relay`]. `mode_switch` selects its `standby` or `router`, depending on whether the node is a
//!   member of a cluster. [`http_server`] has their limits.
//! - Routes: [`routes`] has the table with each route's permission, consistency and handler.
//! - Permissions: `access` checks every request of a `caller` before it is routed.
//! - Consistency: before a route reads or changes the cluster, `consistency` waits until this node
//!   has applied the committed changes.
//! - Requests: `router` dispatches to `handlers`, or to the engine through `passthrough`. Handlers
//!   read their input with `request`, `filters`, `lookup` and `swarm_settings`.
//! - Containers of tasks on any node: `containers`.
//! - Responses: `render` and `response`. [`request_id`] links a response to its log lines.
//! - Data sources: [`events`], and [`peer_operations`] for the core and for all work on other
//!   nodes.
//!
//! Imports go in one direction: listeners use `router`, which uses `access`, [`routes`] and
//! `handlers`. Those use the other modules, which never import them.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O; the bans protect the sans-IO crates"
)]

mod access;
mod caller;
mod consistency;
mod containers;
pub mod events;
mod filters;
mod handlers;
pub mod http_server;
mod login;
mod lookup;
mod mode_switch;
mod passthrough;
pub mod read_only_socket;
pub mod render;
mod request;
pub mod request_id;
mod response;
mod router;
pub mod routes;
pub mod server_tls;
mod socket;
mod swarm_settings;
#[cfg(test)]
mod tests;
pub mod tls_listener;

use crate::containers::RecentReads;
use crate::events::EventLog;
pub use access::not_a_manager;
use axum::response::Response;
pub use mode_switch::{
    BootstrapParams, ModeSwitch, SWARM_SUBNET_SIZE, StandbyCommand, StandbyRequest,
};
use peer_engine::Bridges;
use peer_mesh::DataPlane;
#[cfg(test)]
use peer_operations::Snapshot;
use peer_operations::agent_handle::AgentHandle;
use peer_operations::backups::BackupContext;
use peer_operations::containers::{ContainerNodes, ForwardService};
use peer_operations::doctor::NodeChecks;
use peer_operations::engine_proxy::{ApiVersion, EngineProxy};
use peer_operations::images::ImageService;
use peer_operations::logs::LogSource;
use peer_operations::networks::probe::Routers;
use peer_operations::volumes::Coordinator;
pub use response::{ApiError, ApiResult, ok};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// How long in-flight responses may continue after the agent starts to shut down.
const STOP_GRACE: Duration = Duration::from_secs(2);

/// Configuration of the API server.
pub struct ApiConfig {
    /// Path of the unix socket to listen on.
    pub socket: PathBuf,
    /// Path of the local Docker socket for passthrough requests, or `None` if the node has no
    /// Docker Engine.
    pub engine: Option<PathBuf>,
    /// The version that the agent reports to clients.
    pub agent_version: String,
}

/// This node's dashboard.
#[derive(Clone)]
pub struct Dashboard {
    /// Returns the current link, including its token. It changes with the node's address.
    pub link: Arc<dyn Fn() -> String + Send + Sync>,
    /// The dashboard's routes, for requests whose permission the API has checked.
    pub routes: axum::Router,
}

/// The parts of the agent, other than the core, that the handlers use.
#[derive(Clone)]
pub struct ApiDependencies {
    /// Reads task logs from any node.
    pub logs: Arc<dyn LogSource>,
    /// Recent cluster events.
    pub events: EventLog,
    /// `None` if the dashboard is not served.
    pub dashboard: Option<Dashboard>,
    /// The data plane that serves published ports on this node.
    pub mesh: Arc<dyn DataPlane>,
    /// Reads the state of this node's router and runs probes on any node's router.
    pub routers: Arc<dyn Routers>,
    /// Runs the checks of `peer doctor` on any node.
    pub doctor: Arc<dyn NodeChecks>,
    /// Counts what the rules of routes have refused on all nodes. The API's own tests have none.
    pub refusals: Option<peer_operations::refusals::RefusalService>,
    /// Lists the crashes on all nodes. The API's own tests have none.
    pub crashes: Option<peer_operations::crashes::CrashService>,
    /// Reads the resource usage of all nodes. The API's own tests have none.
    pub node_stats: Option<peer_operations::node_stats::NodeStats>,
    /// Reads and writes the volumes of any node.
    pub volumes: Arc<Coordinator>,
    /// Restores snapshots.
    pub backups: Arc<BackupContext>,
    /// The distribution of images. The API's own tests have none.
    pub images: Option<Arc<ImageService>>,
    /// The transport, which has the node's current signing key. The API's own tests have none.
    pub net: Option<peer_transport::Net>,
    /// Connects to the containers of any node's tasks.
    pub containers: Arc<dyn ContainerNodes>,
    /// Connects to the ports of any node's tasks. The API's own tests have none.
    pub forwards: Option<ForwardService>,
    /// A human-readable description of the data plane.
    pub mesh_description: String,
    /// Creates local bridges for standalone containers on cluster networks. `None` without a Docker
    /// Engine.
    pub bridges: Option<Bridges>,
}

/// Binds the socket and returns a future that serves the API. After the stop token is cancelled,
/// in-flight responses get a short grace period.
pub async fn bind(
    config: &ApiConfig,
    api: Arc<Api>,
) -> anyhow::Result<impl Future<Output = anyhow::Result<()>> + Send + 'static> {
    EngineProxy::negotiate(api.engine.as_ref()).await;
    let socket = socket::bind(&config.socket).await?;
    Ok(serve(socket, api))
}

async fn serve(socket: socket::Socket, api: Arc<Api>) -> anyhow::Result<()> {
    let stop = api.stop.clone();
    let router = axum::Router::new()
        .fallback(router::handle_request)
        .with_state(api);
    serve_on(socket, router, stop).await
}

/// Serves `router` until shortly after `stop` is cancelled, and then removes the socket file.
async fn serve_on(
    socket: socket::Socket,
    router: axum::Router,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    let service = router.into_make_service_with_connect_info::<caller::Caller>();
    let serving = axum::serve(socket.listener, service)
        .with_graceful_shutdown(stop.clone().cancelled_owned())
        .into_future();
    let grace_ended = async {
        stop.cancelled().await;
        tokio::time::sleep(STOP_GRACE).await;
    };

    let result = tokio::select! {
        result = serving => result,
        () = grace_ended => Ok(()),
    };

    socket.file.remove();
    Ok(result?)
}

/// State shared by all handlers.
pub struct Api {
    pub(crate) agent: AgentHandle,
    pub(crate) engine: Option<EngineProxy>,
    pub(crate) deps: ApiDependencies,
    pub(crate) agent_version: String,
    /// The reads of containers that already have an audit entry.
    pub(crate) recent_reads: RecentReads,
    /// Limits the warnings about refused requests.
    pub(crate) refusal_log: parking_lot::Mutex<peer_io_util::log_throttle::LogThrottle>,
    pub(crate) stop: CancellationToken,
}

impl Api {
    /// Creates the API state for a running agent.
    pub fn for_agent(
        config: &ApiConfig,
        agent: AgentHandle,
        deps: ApiDependencies,
        stop: CancellationToken,
    ) -> Arc<Self> {
        Arc::new(Self {
            agent,
            engine: config
                .engine
                .clone()
                .map(|path| EngineProxy::new(path, stop.clone())),
            deps,
            agent_version: config.agent_version.clone(),
            recent_reads: RecentReads::default(),
            refusal_log: Default::default(),
            stop,
        })
    }

    /// Returns the same API without this node's engine, for clients that must not reach it.
    fn without_engine(&self) -> Arc<Self> {
        Arc::new(Self {
            agent: self.agent.clone(),
            engine: None,
            deps: self.deps.clone(),
            agent_version: self.agent_version.clone(),
            recent_reads: self.recent_reads.clone(),
            refusal_log: Default::default(),
            stop: self.stop.clone(),
        })
    }

    /// Adds the headers that identify the server, unless the response already has them.
    pub(crate) fn with_server_headers(&self, mut response: Response) -> Response {
        response::add_server_headers(
            self.api_version(),
            &self.agent_version,
            response.headers_mut(),
        );

        let log_index = self.agent.applied_index();
        response
            .headers_mut()
            .insert(peer_api_types::LOG_INDEX_HEADER, log_index.into());
        response
    }

    /// Returns the API version to advertise.
    pub(crate) fn api_version(&self) -> ApiVersion {
        EngineProxy::advertised_version(self.engine.as_ref())
    }
}

fn wall_time() -> peer_model::time::WallTime {
    peer_io_util::clock::Clock::new().now().wall
}

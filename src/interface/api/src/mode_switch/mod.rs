//! API socket that switches between standby and member mode (`peer start --standby`).
//!
//! A member of a cluster serves the full API. A node on *standby* is in no cluster, and serves only
//! the handlers in `standby`. So does a *locked* node, which needs the unlock key to read its
//! state.
//!
//! The socket is bound once and stays open while the node joins and leaves clusters. The mode is
//! checked for each request, even on an open connection.

mod standby;

pub use standby::{BootstrapParams, SWARM_SUBNET_SIZE, StandbyCommand, StandbyRequest};

use super::{Api, ApiConfig, request, router, serve_on, socket};
use axum::extract::{Request, State};
use axum::response::Response;
use peer_operations::engine_proxy::EngineProxy;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

/// Maximum number of queued init, join and stop requests. Further requests get a "try again" error.
const MAX_QUEUED_REQUESTS: usize = 4;
/// How long `docker swarm leave` waits for the node to return to standby. The node first stops its
/// containers, which the agent limits to 30 s.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(45);

/// Routes each request to the member API or to the standby handlers.
pub struct ModeSwitch {
    /// The member API, or `None` while the node is on standby.
    member: watch::Sender<Option<Arc<Api>>>,
    is_locked: AtomicBool,
    engine: Option<EngineProxy>,
    hostname: String,
    agent_version: String,
    requests: mpsc::Sender<StandbyRequest>,
    stop: CancellationToken,
}

impl ModeSwitch {
    /// Binds the socket. Returns the switch, a receiver of standby requests, and a future that
    /// serves until `stop` is cancelled.
    pub async fn bind(
        config: ApiConfig,
        hostname: String,
        stop: CancellationToken,
    ) -> anyhow::Result<(
        Arc<Self>,
        mpsc::Receiver<StandbyRequest>,
        impl Future<Output = anyhow::Result<()>> + Send + 'static,
    )> {
        let engine = config
            .engine
            .map(|path| EngineProxy::new(path, stop.clone()));
        EngineProxy::negotiate(engine.as_ref()).await;

        let socket = socket::bind(&config.socket).await?;

        let (requests, request_receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let switch = Arc::new(Self {
            member: watch::Sender::new(None),
            is_locked: AtomicBool::new(false),
            engine,
            hostname,
            agent_version: config.agent_version,
            requests,
            stop: stop.clone(),
        });

        let router = axum::Router::new()
            .fallback(handle_request)
            .with_state(switch.clone());
        Ok((switch, request_receiver, serve_on(socket, router, stop)))
    }

    /// Switches to member mode: `api` handles all later requests.
    pub fn set_member(&self, api: Arc<Api>) {
        if let Some((member, own)) = api.engine.as_ref().zip(self.engine.as_ref()) {
            member.inherit_description(own);
        }
        self.member.send_replace(Some(api));
    }

    /// Returns the member API, or `None` while the node is on standby.
    fn member(&self) -> Option<Arc<Api>> {
        self.member.borrow().clone()
    }

    /// Sets whether the node is locked, as opposed to on standby, while there is no member API.
    pub fn set_locked(&self, is_locked: bool) {
        self.is_locked.store(is_locked, Ordering::Relaxed);
    }

    fn is_locked(&self) -> bool {
        self.is_locked.load(Ordering::Relaxed)
    }

    /// Switches to standby mode.
    pub fn set_standby(&self) {
        self.member.send_replace(None);
    }
}

async fn handle_request(State(switch): State<Arc<ModeSwitch>>, request: Request) -> Response {
    let Some(member) = switch.member() else {
        return standby::handle_request(&switch, request).await;
    };

    let is_leave =
        request.method() == "POST" && request::segments(request.uri()) == ["swarm", "leave"];
    let response = router::handle_request(State(member), request).await;

    if is_leave && response.status().is_success() {
        let mut member = switch.member.subscribe();
        // Wait for standby, because the client may run `docker swarm join` next. The sender is
        // still alive here, so only the timeout can fail.
        let _ = tokio::time::timeout(LEAVE_TIMEOUT, member.wait_for(Option::is_none)).await;
    }

    response
}

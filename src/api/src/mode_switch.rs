//! API socket that switches between standby and member mode (`peer start --standby`).
//!
//! The socket is bound once and stays open while the node joins and leaves clusters. The mode is
//! checked for each request, even on an open connection. A member serves the full API; a node on
//! standby serves only [`super::standby`].

use super::passthrough::Engine;
use super::standby::{self, Ask};
use super::{Api, ApiConfig, router, request, serve_on, socket};
use axum::extract::{Request, State};
use axum::response::Response;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

/// Maximum number of queued init, join and stop requests. Further requests get a "try again" error.
const MAX_ASKS: usize = 4;
/// How long `docker swarm leave` waits for the node to return to standby. The node first stops its
/// containers, which the agent limits to 30 s.
const LEAVE_LIMIT: Duration = Duration::from_secs(45);

/// Routes each request to the member API or to the standby handlers.
pub struct Front {
    /// The member API, or `None` while the node is on standby.
    member: watch::Sender<Option<Arc<Api>>>,
    pub(super) engine: Option<Engine>,
    pub(super) hostname: String,
    pub(super) agent_version: String,
    pub(super) asks: mpsc::Sender<Ask>,
    pub(super) stop: CancellationToken,
}

impl Front {
    /// Binds the socket. Returns the switch, a receiver of standby requests, and a future that
    /// serves until `stop` is cancelled.
    pub async fn bind(
        config: ApiConfig,
        hostname: String,
        stop: CancellationToken,
    ) -> anyhow::Result<(Arc<Self>, mpsc::Receiver<Ask>, impl Future<Output = anyhow::Result<()>> + Send + 'static)>
    {
        let socket = socket::bind(&config.socket).await?;
        let (asks, asked) = mpsc::channel(MAX_ASKS);
        let front = Arc::new(Self {
            member: watch::Sender::new(None),
            engine: config.engine.map(|path| Engine::new(path, stop.clone())),
            hostname,
            agent_version: config.agent_version,
            asks,
            stop: stop.clone(),
        });
        let router = axum::Router::new().fallback(entry).with_state(front.clone());
        Ok((front, asked, serve_on(socket, router, stop)))
    }

    /// Switches to member mode: `api` handles all later requests.
    pub fn member(&self, api: Arc<Api>) {
        self.member.send_replace(Some(api));
    }

    /// Switches to standby mode.
    pub fn standby(&self) {
        self.member.send_replace(None);
    }
}

async fn entry(State(front): State<Arc<Front>>, request: Request) -> Response {
    let member = front.member.borrow().clone();
    let Some(member) = member else { return standby::entry(&front, request).await };
    let leaves = request.method() == "POST" && request::segments(request.uri()) == ["swarm", "leave"];
    let response = router::entry(State(member), request).await;
    if leaves && response.status().is_success() {
        let mut member = front.member.subscribe();
        // Wait for standby, because the client may run `docker swarm join` next. The sender is
        // still alive here, so only the timeout can fail.
        let _ = tokio::time::timeout(LEAVE_LIMIT, member.wait_for(Option::is_none)).await;
    }
    response
}

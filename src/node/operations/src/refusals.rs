//! The stream through which a full node counts the requests that the rules of routes have refused
//! on all nodes.
//!
//! The client sends an empty request, and the server responds with its [`Refusals`].

use crate::agent_handle::AgentHandle;
use futures_util::future::join_all;
use peer_core::view::{NodeView, RouteView};
use peer_mesh::{DataPlane, Guard};
use peer_model::nodes::Liveness;
use peer_transport::stream::{Client, FrameLimits, Protocol, Server, StreamKind};
use peer_transport::{Net, RecvStream, SendStream};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How long a list of routes waits for another node.
const TIMEOUT: Duration = Duration::from_secs(1);

/// For a service's name and a route's host and path, the number of refusals of each guard.
pub type Refusals = BTreeMap<(String, String), BTreeMap<String, u64>>;

struct RefusalProtocol;

impl Protocol for RefusalProtocol {
    const KIND: StreamKind = StreamKind::Refusals;
    const REQUEST_LIMITS: FrameLimits = FrameLimits {
        max_bytes: 16,
        timeout: TIMEOUT,
    };
    const RESPONSE_LIMITS: FrameLimits = FrameLimits {
        max_bytes: 4 * 1024 * 1024,
        timeout: TIMEOUT,
    };

    type Request = ();
    type Response = Refusals;
}

/// Reads the counts of any node, and serves other nodes' requests. Cheap to clone.
#[derive(Clone)]
pub struct RefusalService {
    /// This node's agent.
    pub agent: AgentHandle,
    /// Opens the streams.
    pub net: Net,
    /// Has this node's counts.
    pub mesh: Arc<dyn DataPlane>,
}

impl RefusalService {
    /// Serves a stream of a full node.
    pub async fn serve(&self, send: SendStream, recv: RecvStream) {
        let mut server = Server::<RefusalProtocol>::new(send, recv);
        if server.receive().await.is_ok() {
            // The client may have given up.
            let _ = server.respond(&self.local()).await;
        }
    }

    /// Returns the sums over the nodes that respond, unless none of `routes` can refuse a request.
    pub async fn collect(&self, routes: &[RouteView]) -> Refusals {
        let can_refuse = |it: &RouteView| it.route.rules.is_guarded() || it.maintenance.is_some();
        if !routes.iter().any(can_refuse) {
            return Refusals::new();
        }

        let nodes = self.agent.query(|core| core.query().nodes()).await;
        let nodes = nodes.unwrap_or_default();
        let others = nodes
            .iter()
            .filter(|it| !it.is_self && it.liveness == Liveness::Alive);
        let responses = join_all(others.map(|node| timeout(TIMEOUT, self.fetch(node)))).await;

        let mut sums = self.local();
        for (route, counts) in responses.into_iter().flatten().flatten().flatten() {
            let sums = sums.entry(route).or_default();

            // The node may be a worker, so only known names are shown.
            for name in Guard::ALL.map(Guard::as_str) {
                if let Some(count) = counts.get(name) {
                    let sum = sums.entry(name.to_owned()).or_default();
                    *sum = sum.saturating_add(*count);
                }
            }
        }
        sums
    }

    async fn fetch(&self, node: &NodeView) -> Option<Refusals> {
        let addr = node.description.as_ref()?.addr;
        let opening = Client::<RefusalProtocol>::open(&self.net, node.id, addr);
        opening.await.ok()?.request(&()).await.ok()
    }

    fn local(&self) -> Refusals {
        let mut refusals = Refusals::new();

        for route in self.mesh.route_stats() {
            for (guard, count) in route.refused.into_iter().filter(|(_, count)| *count > 0) {
                let key = (
                    route.service.clone(),
                    format!("{}{}", route.host, route.path),
                );
                let counts = refusals.entry(key).or_default();
                counts.insert(guard.as_str().to_owned(), count);
            }
        }
        refusals
    }
}

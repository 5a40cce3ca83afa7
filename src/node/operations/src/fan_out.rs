//! One request to each of several nodes, whose failures do not affect the others.

use futures_util::{StreamExt, stream};
use peer_api_types::UnreachableNode;
use peer_core::view::NodeView;
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use peer_model::problem::printable;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

/// The number of nodes that are queried at the same time.
const MAX_CONCURRENT_REQUESTS: usize = 64;

/// How long one node may take.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The results of [`request_all`].
pub(crate) struct Responses<T> {
    /// Each response, after the hostname of its node.
    pub received: Vec<(String, T)>,
    pub unreachable: Vec<UnreachableNode>,
}

/// Sends a request to each of `nodes` that can have run a task.
pub(crate) async fn request_all<T, F: Future<Output = io::Result<T>>>(
    nodes: Vec<NodeView>,
    send: impl Fn(NodeId, SocketAddr) -> F,
) -> Responses<T> {
    let mut requests = Vec::new();
    for node in nodes {
        let Some(description) = node.description.filter(|_| !node.spec.removed) else {
            continue;
        };

        let is_down = !node.is_self && matches!(node.liveness, Liveness::Down | Liveness::Away);
        let sending = send(node.id, description.addr);
        requests.push(async move {
            if is_down {
                return (
                    description.hostname,
                    Err(io::Error::other("the node is down")),
                );
            }

            let result = tokio::time::timeout(TIMEOUT, sending).await;
            let timed_out = |_| Err(io::Error::other("the node does not respond"));
            (description.hostname, result.unwrap_or_else(timed_out))
        });
    }

    let mut responses = Responses {
        received: Vec::new(),
        unreachable: Vec::new(),
    };
    let mut results = stream::iter(requests).buffered(MAX_CONCURRENT_REQUESTS);
    while let Some((hostname, result)) = results.next().await {
        match result {
            Ok(response) => responses.received.push((hostname, response)),
            Err(error) => responses.unreachable.push(UnreachableNode {
                hostname,
                reason: printable(&error.to_string()),
            }),
        }
    }
    responses
}

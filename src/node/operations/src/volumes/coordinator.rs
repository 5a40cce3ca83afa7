//! The state of the node that coordinates transfers.

use super::VolumeError;
use super::locks::NameLocks;
use super::protocol::{Endpoint, Message, Request, VolumeNodes};
use crate::agent_handle::as_current_client;
use crate::{AgentHandle, SnapshotScope};
use peer_core::view::NodeView;
use peer_io_util::task;
use peer_model::ids::NodeId;
use peer_model::wire::version::Feature;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

/// Reads and writes the volumes of any node, and changes their bindings. An agent has one.
pub struct Coordinator {
    pub(crate) agent: AgentHandle,
    pub(crate) nodes: Arc<dyn VolumeNodes>,
    /// The volumes whose transfer this node is coordinating.
    pub(super) transfers: NameLocks,
    pub(crate) stop: CancellationToken,
}

impl Coordinator {
    /// Creates a coordinator whose transfers end when `stop` is cancelled.
    pub fn new(
        agent: AgentHandle,
        nodes: Arc<dyn VolumeNodes>,
        stop: CancellationToken,
    ) -> Arc<Self> {
        Arc::new(Self {
            agent,
            nodes,
            transfers: NameLocks::default(),
            stop,
        })
    }

    /// Returns true if `node` accepts the requests that this release has added.
    pub(super) async fn has_latest_protocol(&self, node: NodeId) -> Result<bool, VolumeError> {
        let snapshot = self.agent.snapshot(SnapshotScope::NODES).await?;
        Ok(snapshot.node(node).is_some_and(has_latest_protocol))
    }

    /// Runs `task` in the background, with the current request's client and span, until the agent
    /// stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let task = as_current_client(task);
        task::spawn(
            self.stop
                .clone()
                .run_until_cancelled_owned(task)
                .in_current_span(),
        );
    }
}

/// Returns true if the agent of `node` supports all that this release has added.
pub(super) fn has_latest_protocol(node: &NodeView) -> bool {
    let description = node.description.as_ref();
    description.is_some_and(|description| description.protocol.max >= Feature::LATEST.since)
}

/// Sends a request that copies no data, and returns its response.
pub(crate) async fn exchange(
    coordinator: &Coordinator,
    node: &Endpoint,
    request: Request,
    max_wait: Duration,
) -> Result<Message, VolumeError> {
    let querying = async {
        let mut connection = node.send(&*coordinator.nodes, request).await?;
        loop {
            match connection.reader.next().await? {
                Message::Progress(_) => {}
                response => return Ok::<_, VolumeError>(response),
            }
        }
    };

    let result = timeout(max_wait, querying)
        .await
        .unwrap_or_else(|elapsed| Err(io::Error::from(elapsed).into()));
    result.map_err(|error| error.on_node(&node.host))
}

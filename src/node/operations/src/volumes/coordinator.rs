//! The state of the node that coordinates transfers.

use super::locks::NameLocks;
use super::protocol::VolumeNodes;
use crate::AgentHandle;
use crate::agent_handle::{ACTOR, current_actor};
use peer_io_util::task;
use std::sync::Arc;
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

    /// Runs `task` in the background, with the current request's actor and span, until the agent
    /// stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let task = ACTOR.scope(current_actor(), task);
        task::spawn(
            self.stop
                .clone()
                .run_until_cancelled_owned(task)
                .in_current_span(),
        );
    }
}

//! The parts of the agent that backups and restores use.

use crate::AgentHandle;
use crate::containers::ContainerNodes;
use crate::volumes::Coordinator;
use std::sync::Arc;

/// Access to the core, and to the volumes and the containers of any node.
pub struct BackupContext {
    pub(super) agent: AgentHandle,
    pub(super) coordinator: Arc<Coordinator>,
    pub(super) containers: Arc<dyn ContainerNodes>,
}

impl BackupContext {
    /// Creates a context whose work ends together with the transfers of `coordinator`.
    pub fn new(coordinator: Arc<Coordinator>, containers: Arc<dyn ContainerNodes>) -> Arc<Self> {
        Arc::new(Self {
            agent: coordinator.agent.clone(),
            coordinator,
            containers,
        })
    }
}

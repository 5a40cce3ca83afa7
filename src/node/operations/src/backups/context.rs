//! The parts of the agent that backups and restores use.

use crate::AgentHandle;
use crate::containers::ContainerNodes;
use crate::images::ImageService;
use crate::volumes::Coordinator;
use std::sync::Arc;

/// Access to the core, and to the volumes, the containers and the images of any node.
pub struct BackupContext {
    pub(super) agent: AgentHandle,
    pub(super) coordinator: Arc<Coordinator>,
    pub(super) containers: Arc<dyn ContainerNodes>,
    /// `None` if the agent does not distribute images.
    pub(super) images: Option<Arc<ImageService>>,
}

impl BackupContext {
    /// Creates a context whose work ends together with the transfers of `coordinator`.
    pub fn new(
        coordinator: Arc<Coordinator>,
        containers: Arc<dyn ContainerNodes>,
        images: Option<Arc<ImageService>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            agent: coordinator.agent.clone(),
            coordinator,
            containers,
            images,
        })
    }
}

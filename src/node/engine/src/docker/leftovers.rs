//! The search for task containers that belong to another node.

use super::DockerEngine;
use peer_model::engine::{LABEL_NODE, LABEL_TASK, OpError};
use peer_model::ids::NodeId;
use std::collections::BTreeSet;

impl DockerEngine {
    /// Returns the nodes that have created task containers on this engine.
    pub async fn container_owners(&self) -> Result<BTreeSet<NodeId>, OpError> {
        let containers = self.list_containers(&[("label", LABEL_TASK)]).await?;

        Ok(containers
            .into_iter()
            .filter_map(|container| container.labels)
            .filter_map(|labels| labels.get(LABEL_NODE)?.parse().ok())
            .collect())
    }
}

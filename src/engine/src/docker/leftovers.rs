//! The search for task containers that belong to another node.

use super::{CALL_TIMEOUT, DockerEngine, to_op_error};
use bollard::query_parameters::ListContainersOptionsBuilder;
use peer_model::engine::{LABEL_NODE, LABEL_TASK, OpError};
use peer_model::ids::NodeId;
use std::collections::BTreeSet;

impl DockerEngine {
    /// Returns the nodes that have created task containers on this engine.
    pub async fn container_owners(&self) -> Result<BTreeSet<NodeId>, OpError> {
        let options = ListContainersOptionsBuilder::default().all(true).build();
        let containers = self
            .client(CALL_TIMEOUT)?
            .list_containers(Some(options))
            .await
            .map_err(|error| to_op_error(&error))?;

        Ok(containers
            .into_iter()
            .filter_map(|container| container.labels)
            .filter(|labels| labels.contains_key(LABEL_TASK))
            .filter_map(|labels| labels.get(LABEL_NODE)?.parse().ok())
            .collect())
    }
}

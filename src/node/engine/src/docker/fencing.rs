//! The calls with which the watchdog stops an at-most-once task. They need no state of the agent.

use super::DockerEngine;
use peer_model::engine::{LABEL_TASK, OpError};
use peer_model::ids::TaskId;
use std::time::Duration;

impl DockerEngine {
    /// Returns the ids of a task's running or paused containers.
    pub async fn running_containers_of(&self, task: TaskId) -> Result<Vec<String>, OpError> {
        let label = format!("{LABEL_TASK}={task}");
        let filters = [
            ("label", label.as_str()),
            ("status", "running"),
            ("status", "paused"),
        ];
        let containers = self.list_containers(&filters).await?;

        Ok(containers
            .into_iter()
            .filter_map(|container| container.id)
            .collect())
    }

    /// Stops a container with its own stop signal, and kills it after `grace`.
    pub async fn stop_container(&self, id: &str, grace: Duration) -> Result<(), OpError> {
        self.stop_and_wait(id, None, grace).await
    }
}

//! The label that selects what a mounted Docker socket gives to a task.

use super::json_cursor::quoted;
use super::{ServiceSpec, SpecError};

/// Service label or container label. With `cluster`, which is the default, a bind mount of the
/// engine's socket gives the agent's API. With `engine`, it gives the engine's own API.
pub const DOCKER_SOCKET_LABEL: &str = "peer.docker-socket";

/// Returns true if the service label or the container label is `engine`.
pub(super) fn keeps_engine_socket(spec: &ServiceSpec) -> Result<bool, SpecError> {
    let mut keeps = false;
    for (field, labels) in
        [("Labels", &spec.labels), ("TaskTemplate.ContainerSpec.Labels", &spec.task.container.labels)]
    {
        match labels.get(DOCKER_SOCKET_LABEL).map(String::as_str) {
            None | Some("cluster") => {}
            Some("engine") => keeps = true,
            Some(other) => {
                let reason = format!("{}: expected cluster or engine", quoted(other));
                return Err(SpecError::new(format!("{field}.{DOCKER_SOCKET_LABEL}"), reason));
            }
        }
    }
    Ok(keeps)
}

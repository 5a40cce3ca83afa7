//! The label that selects what a mounted Docker socket gives to a task.

use super::json_cursor::quoted;
use super::{ServiceSpec, SpecError};

/// Service label or container label that selects a [`DockerSocket`]: `cluster`, `engine` or
/// `read-only`.
pub const DOCKER_SOCKET_LABEL: &str = "peer.docker-socket";

/// What a bind mount of the engine's socket gives to a task. If the service label and the container
/// label differ, the later variant applies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DockerSocket {
    /// The agent's API.
    #[default]
    Cluster,
    /// The engine's own API.
    Engine,
    /// The agent's API with the permissions of [`crate::access::ClientRole::Read`].
    ReadOnly,
}

/// Reads the service label and the container label.
pub(super) fn docker_socket(spec: &ServiceSpec) -> Result<DockerSocket, SpecError> {
    let mut socket = DockerSocket::default();
    for (field, labels) in [
        ("Labels", &spec.labels),
        (
            "TaskTemplate.ContainerSpec.Labels",
            &spec.task.container.labels,
        ),
    ] {
        socket = socket.max(match labels.get(DOCKER_SOCKET_LABEL).map(String::as_str) {
            None | Some("cluster") => DockerSocket::Cluster,
            Some("engine") => DockerSocket::Engine,
            Some("read-only") => DockerSocket::ReadOnly,
            Some(other) => {
                let reason = format!("{}: expected cluster, engine or read-only", quoted(other));
                return Err(SpecError::new(
                    format!("{field}.{DOCKER_SOCKET_LABEL}"),
                    reason,
                ));
            }
        });
    }
    Ok(socket)
}

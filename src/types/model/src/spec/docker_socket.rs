//! The label that selects what a mounted Docker socket gives to a task.

use super::json_cursor::quoted;
use super::{ServiceSpec, SpecError};
use std::collections::BTreeMap;

/// What a mounted Docker socket gives to a task: the agent's API (`cluster`), that API for reading
/// (`read-only`), or the engine's own API (`engine`). A mount with `ro` is always read-only. It can
/// be a container label too. Default: `cluster`.
pub const DOCKER_SOCKET_LABEL: &str = "peer.docker-socket";

/// What a bind mount of the engine's socket gives to a task. If the service label and the container
/// label differ, the later variant applies. A mount with `ro` is read-only with any label.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DockerSocket {
    /// The agent's API.
    #[default]
    Cluster,
    /// The engine's own API.
    Engine,
    /// The agent's API with the permissions of [`crate::trust::access::ClientRole::Read`].
    ReadOnly,
}

/// Reads the service label and the container label.
pub(super) fn docker_socket(spec: &ServiceSpec) -> Result<DockerSocket, SpecError> {
    let of_service = parse_label("Labels", &spec.labels)?;
    let of_container = parse_label(
        "TaskTemplate.ContainerSpec.Labels",
        &spec.task.container.labels,
    )?;

    Ok(of_service.max(of_container))
}

/// Reads the label from `labels`, which are at the JSON path `field`.
fn parse_label(field: &str, labels: &BTreeMap<String, String>) -> Result<DockerSocket, SpecError> {
    match labels.get(DOCKER_SOCKET_LABEL).map(String::as_str) {
        None | Some("cluster") => Ok(DockerSocket::Cluster),
        Some("engine") => Ok(DockerSocket::Engine),
        Some("read-only") => Ok(DockerSocket::ReadOnly),
        Some(other) => Err(SpecError::new(
            format!("{field}.{DOCKER_SOCKET_LABEL}"),
            format!("{}: expected cluster, engine or read-only", quoted(other)),
        )),
    }
}

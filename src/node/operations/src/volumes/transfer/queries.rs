//! Requests of the coordinator to a node that copy no data, and the checks of their responses.

use crate::volumes::coordinator::exchange;
use crate::volumes::protocol::{Endpoint, Losses, Message, Request, unexpected_message};
use crate::volumes::server::check_readable;
use crate::volumes::{Coordinator, VolumeError};
use peer_api_types::AnonymousVolumes;
use peer_engine::volumes::{CopyState, LocalVolume, PreCopyRole};
use std::time::Duration;

/// Timeout for a request that copies no data.
const QUERY_TIMEOUT: Duration = Duration::from_secs(8);

/// Sends a request whose response is a list of volumes.
pub(super) async fn query(
    coordinator: &Coordinator,
    node: &Endpoint,
    request: Request,
) -> Result<Vec<LocalVolume>, VolumeError> {
    match exchange(coordinator, node, request, QUERY_TIMEOUT).await? {
        Message::Volumes(volumes) => Ok(volumes),
        _ => Err(unexpected_message().on_node(&node.host)),
    }
}

/// Returns the volumes that are bound to a node, and whose data it no longer has.
pub async fn losses(coordinator: &Coordinator, node: &Endpoint) -> Result<Losses, VolumeError> {
    match exchange(coordinator, node, Request::Losses, QUERY_TIMEOUT).await? {
        Message::Losses(losses) => Ok(losses),
        _ => Err(unexpected_message().on_node(&node.host)),
    }
}

/// Returns the volumes with a random name on a node that Swarm uses or that peer has adopted.
pub async fn anonymous_volumes(
    coordinator: &Coordinator,
    node: &Endpoint,
) -> Result<AnonymousVolumes, VolumeError> {
    match exchange(coordinator, node, Request::AnonymousVolumes, QUERY_TIMEOUT).await? {
        Message::AnonymousVolumes(volumes) => Ok(volumes),
        _ => Err(unexpected_message().on_node(&node.host)),
    }
}

/// Lets `name` stand for the anonymous volume `engine_name` of a task of Swarm on `node`.
pub async fn adopt(
    coordinator: &Coordinator,
    node: &Endpoint,
    name: &str,
    engine_name: &str,
) -> Result<(), VolumeError> {
    let request = Request::Adopt {
        name: name.to_owned(),
        engine_name: engine_name.to_owned(),
    };
    query(coordinator, node, request).await.map(drop)
}

/// Returns why `node` cannot have this `role` in a pre-copy, if it cannot.
pub async fn pre_copy_obstacle(
    coordinator: &Coordinator,
    node: &Endpoint,
    role: PreCopyRole,
) -> Result<Option<String>, VolumeError> {
    match exchange(
        coordinator,
        node,
        Request::CheckPreCopy(role),
        QUERY_TIMEOUT,
    )
    .await?
    {
        Message::PreCopyObstacle(obstacle) => Ok(obstacle),
        _ => Err(unexpected_message().on_node(&node.host)),
    }
}

/// Fails if `node`, to which the volume `name` is bound, no longer has its data.
pub(crate) async fn check_not_lost(
    coordinator: &Coordinator,
    node: &Endpoint,
    name: &str,
) -> Result<(), VolumeError> {
    let Some(loss) = losses(coordinator, node).await?.remove(name) else {
        return Ok(());
    };

    let condition = loss.to_problem(name, &node.host).to_condition(&node.host);
    Err(VolumeError::Lost(Box::new(condition)))
}

/// Returns the volumes on a node's engine.
pub async fn list(
    coordinator: &Coordinator,
    node: &Endpoint,
) -> Result<Vec<LocalVolume>, VolumeError> {
    query(coordinator, node, Request::List).await
}

/// Returns the volume `name` on a node's engine, if it exists.
pub(crate) async fn find(
    coordinator: &Coordinator,
    node: &Endpoint,
    name: &str,
) -> Result<Option<LocalVolume>, VolumeError> {
    let mut found = query(coordinator, node, Request::Find(name.to_owned())).await?;
    Ok(found.pop())
}

/// Returns a volume that can be read once its tasks have stopped.
pub(crate) async fn find_source(
    coordinator: &Coordinator,
    source: &Endpoint,
    name: &str,
) -> Result<LocalVolume, VolumeError> {
    check_not_lost(coordinator, source, name).await?;
    let volume = check_readable(find(coordinator, source, name).await?, name, &source.host)?;

    // A hold stops only tasks, so any other container would keep writing.
    let mut running = volume.users.iter().filter(|user| user.is_running);
    if let Some(user) = running.find(|user| user.service.is_none()) {
        return Err(VolumeError::Mounted {
            volume: name.to_owned(),
            host: source.host.clone(),
            container: user.container.clone(),
        });
    }

    Ok(volume)
}

/// Checks that `node` has a complete volume `name`.
pub(super) async fn check_copy(
    coordinator: &Coordinator,
    node: &Endpoint,
    name: &str,
) -> Result<(), VolumeError> {
    match find(coordinator, node, name).await? {
        Some(volume) if volume.copy != Some(CopyState::Incomplete) => Ok(()),
        _ => Err(VolumeError::NoCopy {
            volume: name.to_owned(),
            host: node.host.clone(),
        }),
    }
}

//! Handler for `DELETE /networks/{reference}`.

use super::{bridges, find, forward_unless_bridge};
use crate::render::raw_object::RawObject;
use crate::response::{self, ApiError, ApiResult, FAILED_PRECONDITION};
use crate::{Api, consistency};
use axum::extract::Request;
use peer_core::io::{Request as CoreRequest, RequestError};
use peer_core::view::NetworkView;
use peer_model::secrets::ObjectKind;
use peer_operations::SnapshotScope;

/// Removes a network of the cluster, or forwards the request to the engine.
pub async fn delete(api: &Api, segments: &[&str], reference: &str, request: Request) -> ApiResult {
    // Wait for the committed changes, so that the lookup below sees the current networks.
    if !is_removed_by_engine(api, reference).await? {
        consistency::before_command(api).await?;
    }

    let Some(view) = find(api, reference).await? else {
        return forward_unless_bridge(api, segments, reference, request).await;
    };
    match remove_cluster_network(api, &view).await {
        Ok(()) => Ok(response::no_content()),
        Err(error) => Err(removal_error(api, &view, error).await),
    }
}

/// Returns whether `reference` means a network of the local engine that is not a bridge. Its
/// removal needs no quorum.
async fn is_removed_by_engine(api: &Api, reference: &str) -> Result<bool, ApiError> {
    let Some(engine) = &api.engine else {
        return Ok(false);
    };
    if find(api, reference).await?.is_some() {
        return Ok(false);
    }

    let path = format!("/networks/{}", peer_api_types::percent_encode(reference));
    let found = engine.get_json::<RawObject>(&path).await;
    Ok(found.is_ok_and(|network| !bridges::is_bridge(&network)))
}

/// Removes a cluster network, and its bridge on this node.
pub(super) async fn remove_cluster_network(
    api: &Api,
    view: &NetworkView,
) -> Result<(), RequestError> {
    if view.is_ingress {
        api.agent.request(CoreRequest::RemoveIngress).await?;
        return Ok(());
    }

    let request = CoreRequest::RemoveObject {
        kind: ObjectKind::Network,
        id: view.object.id,
        created: Some(view.object.created),
    };
    api.agent.request(request).await?;

    if let Some(bridges) = &api.deps.bridges {
        bridges.remove_if_unused(&view.object.name).await;
    }
    Ok(())
}

/// Adds Swarm's text to the error for a network that is in use.
async fn removal_error(api: &Api, view: &NetworkView, error: RequestError) -> ApiError {
    let user = match &error {
        RequestError::ObjectInUse { services, .. } => describe_first_service(api, services).await,
        // Swarm represents a standalone container as a task.
        RequestError::NetworkInUse { container, .. } => format!("task {container}"),
        _ => return error.into(),
    };

    ApiError::from(error).with_swarm_prefix(&format!(
        "{FAILED_PRECONDITION}network {} is in use by {user}",
        view.object.public_id()
    ))
}

/// Returns `service ID` for one of the services with these names.
async fn describe_first_service(api: &Api, names: &[String]) -> String {
    let snapshot = api.agent.snapshot(SnapshotScope::SERVICES).await;
    let services = snapshot.map(|all| all.services).unwrap_or_default();

    match services
        .iter()
        .find(|view| names.contains(&view.service.name))
    {
        Some(view) => format!("service {}", view.service.public_id()),
        None => "service".to_owned(),
    }
}

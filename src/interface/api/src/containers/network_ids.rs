//! The ids of cluster networks in an engine's description of containers.

use crate::Api;
use crate::render::raw_object::RawObject;
use crate::response::{ApiError, ApiResult};
use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::Response;
use peer_core::view::ObjectView;
use peer_engine::docker::networks::name_beside_swarm;
use peer_model::secrets::ObjectKind;

/// Maximum size of the engine's container list, which includes all labels and ports.
const MAX_CONTAINERS_BYTES: usize = 64 * 1024 * 1024;

/// Replaces bridge ids with cluster network ids in an engine's description of containers. Compose
/// compares these ids and recreates a container if they differ.
pub async fn with_cluster_network_ids(api: &Api, response: Response) -> ApiResult {
    let cluster_networks = api
        .agent
        .query(move |core| core.query().objects(ObjectKind::Network))
        .await?;
    if cluster_networks.is_empty() || response.status() != StatusCode::OK {
        return Ok(response);
    }

    let (mut parts, body) = response.into_parts();
    let bytes = axum::body::to_bytes(body, MAX_CONTAINERS_BYTES).await;
    let bytes = bytes.map_err(|error| {
        ApiError::unavailable(format!("cannot read the Docker Engine's response: {error}"))
    })?;

    let rewritten = rewrite_document(&bytes, &cluster_networks);

    // The body has changed, so these headers are no longer valid.
    parts.headers.remove(header::CONTENT_LENGTH);
    parts.headers.remove(header::TRANSFER_ENCODING);
    Ok(Response::from_parts(
        parts,
        rewritten.map_or(Body::from(bytes), Body::from),
    ))
}

/// Replaces the ids in a list of containers, or in the description of one container.
fn rewrite_document(json: &[u8], cluster_networks: &[ObjectView]) -> serde_json::Result<Vec<u8>> {
    if let Ok(mut containers) = serde_json::from_slice::<Vec<RawObject>>(json) {
        for container in &mut containers {
            rewrite_container(container, cluster_networks);
        }
        return serde_json::to_vec(&containers);
    }

    let mut container = serde_json::from_slice(json)?;
    rewrite_container(&mut container, cluster_networks);
    serde_json::to_vec(&container)
}

/// Sets `NetworkSettings.Networks.NAME.NetworkID` for each cluster network that a container uses.
fn rewrite_container(container: &mut RawObject, cluster_networks: &[ObjectView]) {
    container.edit_object("NetworkSettings", |settings| {
        settings.edit_object("Networks", |networks| {
            for ObjectView { object, .. } in cluster_networks {
                for name in [&object.name, &name_beside_swarm(&object.name)] {
                    networks.edit_object(name, |network| {
                        network.set("NetworkID", &object.public_id().to_string())
                    });
                }
            }
        });
    });
}

//! The ids of cluster networks in an engine's description of containers.

use crate::Api;
use crate::render::raw_object::RawObject;
use crate::response::{ApiError, ApiResult};
use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::Response;
use peer_core::view::ObjectView;
use peer_engine::docker::networks::name_beside_swarm;
use peer_model::object::ObjectKind;

/// Maximum size of the engine's container list, which includes all labels and ports.
const MAX_CONTAINERS_BYTES: usize = 64 * 1024 * 1024;

/// Replaces bridge ids with cluster network ids in an engine's description of containers. Compose
/// compares these ids and recreates a container if they differ.
pub async fn with_cluster_network_ids(api: &Api, response: Response) -> ApiResult {
    let cluster_networks = api.backend.objects(ObjectKind::Network).await?;
    if cluster_networks.is_empty() || response.status() != StatusCode::OK {
        return Ok(response);
    }
    let (mut parts, body) = response.into_parts();
    let bytes = axum::body::to_bytes(body, MAX_CONTAINERS_BYTES).await;
    let bytes = bytes.map_err(|error| {
        ApiError::unavailable(format!("cannot read the Docker Engine's response: {error}"))
    })?;
    let rewrite_ids = |container: &mut RawObject| {
        container.edit_object("NetworkSettings", |settings| {
            settings.edit_object("Networks", |networks| {
                for ObjectView { object, .. } in &cluster_networks {
                    for name in [&object.name, &name_beside_swarm(&object.name)] {
                        networks.edit_object(name, |network| {
                            network.set("NetworkID", &object.public_id().to_string())
                        });
                    }
                }
            });
        });
    };
    let rewritten = match serde_json::from_slice::<Vec<RawObject>>(&bytes) {
        Ok(mut containers) => {
            containers.iter_mut().for_each(rewrite_ids);
            serde_json::to_vec(&containers)
        }
        Err(_) => serde_json::from_slice::<RawObject>(&bytes).and_then(|mut container| {
            rewrite_ids(&mut container);
            serde_json::to_vec(&container)
        }),
    };
    // The body has changed, so these headers are no longer valid.
    parts.headers.remove(header::CONTENT_LENGTH);
    parts.headers.remove(header::TRANSFER_ENCODING);
    Ok(Response::from_parts(
        parts,
        rewritten.map_or(Body::from(bytes), Body::from),
    ))
}

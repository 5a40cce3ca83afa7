//! Handlers with which `peer migrate` finds and adopts the anonymous volumes of Swarm's tasks.
//!
//! To *adopt* a volume is to let a name of the cluster stand for the engine's random name.

use crate::request::ParsedRequest;
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, lookup};
use peer_api_types::AnonymousVolumes;
use peer_engine::docker::is_random_name;
use peer_model::volumes::names::is_anonymous_volume;
use peer_operations::SnapshotScope;
use peer_operations::volumes::{Endpoint, transfer};

/// Handles `GET /peer/nodes/ID/anonymous-volumes`.
pub async fn list(api: &Api, node: &str) -> ApiResult {
    response::ok(&of_node(api, node).await?)
}

/// Handles `POST /peer/nodes/ID/anonymous-volumes/NAME?from=ENGINE_NAME`.
pub async fn adopt(api: &Api, node: &str, name: &str, call: &ParsedRequest) -> ApiResult {
    let engine_name = call.query.text("from").unwrap_or_default();
    if !is_anonymous_volume(name) || !is_random_name(engine_name) {
        return Err(ApiError::invalid(
            "expected a name of the form SERVICE.anonymous.PATH, and the engine's random name in \
             the parameter from",
        ));
    }

    let endpoint = endpoint(api, node).await?;
    transfer::adopt(&api.deps.volumes, &endpoint, name, engine_name).await?;
    Ok(response::no_content())
}

/// Returns the anonymous volumes of the node with this name or id.
pub(crate) async fn of_node(api: &Api, node: &str) -> Result<AnonymousVolumes, ApiError> {
    let endpoint = endpoint(api, node).await?;
    Ok(transfer::anonymous_volumes(&api.deps.volumes, &endpoint).await?)
}

async fn endpoint(api: &Api, node: &str) -> Result<Endpoint, ApiError> {
    let snapshot = api.agent.snapshot(SnapshotScope::NODES).await?;
    Endpoint::of(lookup::node(&snapshot, node)?)
        .ok_or_else(|| ApiError::unavailable(format!("node {node} is down: see peer node ls")))
}

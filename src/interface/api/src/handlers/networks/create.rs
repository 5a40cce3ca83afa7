//! Handler for `POST /networks/create`, which creates either a cluster network or a network of the
//! local engine.

use super::{bridges, forward, list_cluster_networks};
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, consistency};
use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use peer_api_types::{ErrorBody, ErrorCode, NetworkCreateRequest, ResourceKind};
use peer_core::io::{Request as CoreRequest, RequestError};
use peer_core::view::NetworkView;
use peer_model::ids::ObjectId;
use peer_model::networks::OVERLAY;
use peer_model::networks::request::is_for_cluster;
use peer_model::secrets::ObjectKind;
use peer_operations::agent_handle::current_limits;
use serde_json::json;
use std::time::Duration;

/// How long a create request waits for the leader to allocate the subnet.
const SUBNET_TIMEOUT: Duration = Duration::from_secs(2);
const SUBNET_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Creates a cluster network, or forwards the request if the network is for the engine.
pub async fn create(api: &Api, segments: &[&str], request: Request) -> ApiResult {
    let (parts, body) = request.into_parts();
    // The API version is not checked here. The engine checks it for forwarded requests.
    let call = ParsedRequest::read(Request::from_parts(parts.clone(), body)).await?;
    let mut spec: NetworkCreateRequest = request::json(&call.body)?;
    drop_unknown_keys(&mut spec).map_err(request::wrong_type)?;

    if is_for_cluster(&spec) {
        return create_in_cluster(api, &spec).await;
    }

    if current_limits().is_some() {
        let reason =
            "only an administrator may create a network of one node: use the overlay driver";
        return Err(ApiError::new(StatusCode::FORBIDDEN, reason));
    }

    let name = spec.name.as_deref().unwrap_or_default();
    let request = Request::from_parts(parts, Body::from(call.body));
    create_in_engine(api, segments, name, request).await
}

/// Forwards the request to the local engine, unless a cluster network has the name.
async fn create_in_engine(api: &Api, segments: &[&str], name: &str, request: Request) -> ApiResult {
    let existing = list_cluster_networks(api).await?;
    if existing.iter().any(|view| view.object.name == name) {
        let reason = format!("network with name {name} already exists: it is a cluster network");
        return Err(name_conflict(name, reason));
    }

    // The bridge of a removed cluster network may still have the name.
    if let Some(local) = &api.deps.bridges
        && bridges::names_bridge(api, name).await
    {
        local.remove_if_unused(name).await;
    }

    forward(api, segments, request).await
}

/// Stores a new cluster network, and waits for its subnet.
async fn create_in_cluster(api: &Api, spec: &NetworkCreateRequest) -> ApiResult {
    consistency::before_command(api).await?;

    let spec_json = json!(spec).to_string();
    let checked = spec_json.clone();
    let checking = api
        .agent
        .query(move |core| core.query().check_network_for_older_leader(&checked));
    let omitted_warnings = checking.await??;

    let request = if spec.ingress == Some(true) {
        CoreRequest::CreateIngress { spec_json }
    } else {
        CoreRequest::CreateObject {
            kind: ObjectKind::Network,
            spec_json,
            data: Vec::new(),
        }
    };
    let mut receipt = match api.agent.request(request).await {
        Ok(receipt) => receipt,
        Err(error) => return Err(with_swarm_wording(api, error).await),
    };

    // After a timeout the network exists anyway, and gets its subnet when there is a leader.
    let is_overlay = spec.driver.as_deref() == Some(OVERLAY);
    if is_overlay && let Ok(id) = receipt.id.parse() {
        let _ = tokio::time::timeout(SUBNET_TIMEOUT, wait_for_subnet(api, id)).await;
    }

    receipt.warnings.extend(omitted_warnings);
    response::network_created(receipt)
}

/// Converts the refusal of a network, and adds the text on which Swarm's clients match.
async fn with_swarm_wording(api: &Api, error: RequestError) -> ApiError {
    if error.field() == Some("Driver") {
        let swarm_text = "rpc error: code = InvalidArgument desc = driver name: if driver is \
            specified name is required";
        return ApiError::from(error).with_swarm_prefix(swarm_text);
    }

    if error == RequestError::IngressExists
        && let Ok(networks) = list_cluster_networks(api).await
        && let Some(ingress) = networks.iter().find(|view| view.is_ingress)
    {
        let id = ingress.object.public_id();
        let swarm_text = format!(
            "rpc error: code = AlreadyExists desc = ingress network ({id}) is already present"
        );
        return ApiError::from(error).with_swarm_prefix(&swarm_text);
    }
    error.into()
}

fn name_conflict(name: &str, reason: String) -> ApiError {
    let body =
        ErrorBody::new(ErrorCode::AlreadyExists, reason).with_resource(ResourceKind::Network, name);
    ApiError::with_body(StatusCode::CONFLICT, body)
}

/// Waits until a network has its subnet, cannot get one, or no longer exists.
async fn wait_for_subnet(api: &Api, id: ObjectId) {
    let is_waiting = |view: &NetworkView| {
        view.object.id == id && view.subnet.is_none() && view.subnet_error.is_none()
    };
    while list_cluster_networks(api)
        .await
        .is_ok_and(|networks| networks.iter().any(is_waiting))
    {
        tokio::time::sleep(SUBNET_POLL_INTERVAL).await;
    }
}

/// Removes unknown keys. Returns the key of a field whose value has the wrong type.
pub fn drop_unknown_keys(spec: &mut NetworkCreateRequest) -> Result<(), &'static str> {
    spec.drop_unknown_keys()?;
    let Some(ipam) = &mut spec.ipam else {
        return Ok(());
    };
    ipam.drop_unknown_keys().map_err(|_| "IPAM")?;
    for config in ipam.config.iter_mut().flatten() {
        config.drop_unknown_keys().map_err(|_| "IPAM.Config")?;
        config.extra.clear();
    }
    Ok(())
}

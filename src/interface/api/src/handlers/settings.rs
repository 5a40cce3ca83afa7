//! Handlers for `/peer/settings`: the cluster's rebalance policy, its autolock setting and the port
//! of its TCP API.

use crate::Api;
use crate::handlers::trust::autolock;
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use peer_api_types::{ClusterSettings, UpdateResponse};
use peer_core::io::Request;
use peer_model::services::rebalance::RebalancePolicy;
use peer_operations::SnapshotScope;

/// Handles `GET /peer/settings`.
pub async fn settings(api: &Api) -> ApiResult {
    let snapshot = api.agent.snapshot(SnapshotScope::CLUSTER).await?;
    let rebalance = Some(snapshot.cluster.rebalance_policy.as_str().to_owned());
    let api_port = api.agent.query(|core| core.query().api_port()).await?;
    response::ok(&ClusterSettings {
        api_port: Some(api_port.unwrap_or(0)),
        rebalance,
        autolock: Some(snapshot.cluster.autolock.is_on()),
    })
}

/// Handles `POST /peer/settings`.
pub async fn update_settings(api: &Api, call: &ParsedRequest) -> ApiResult {
    let body: ClusterSettings = request::json(&call.json_object()?)?;

    let mut parts = Vec::new();
    if let Some(text) = body.rebalance {
        let policy: RebalancePolicy = text
            .parse()
            .map_err(|error| ApiError::invalid_field("Rebalance", error))?;
        parts.push(Request::SetRebalancePolicy(policy));
    }
    if let Some(on) = body.autolock {
        let current = autolock::current(api).await?;
        parts.extend(autolock::change(&current, on)?);
    }
    if let Some(port) = body.api_port {
        parts.push(Request::SetApiPort(Some(port).filter(|port| *port != 0)));
    }

    if parts.is_empty() {
        return response::ok(&UpdateResponse::default());
    }
    response::updated(api.agent.request(Request::batch(parts)).await?)
}

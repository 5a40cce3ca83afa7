//! Handlers for `/peer/network`: the cluster's network settings and the connectivity check.

use crate::backend::SnapshotScope;
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiResult};
use crate::{Api, network_check};
use peer_api_types::ClusterNetworkSettings;
use peer_core::io::Request as CoreRequest;
use peer_model::network::NetworkSettingsChange;

/// Handles `GET /peer/network/settings`.
pub async fn settings(api: &Api) -> ApiResult {
    let snapshot = api.backend.snapshot(SnapshotScope::CLUSTER).await?;
    let settings = snapshot.network_status.settings;

    let pools = settings.address_pools.iter().map(ToString::to_string);
    response::ok(&ClusterNetworkSettings {
        default_addr_pool: Some(pools.collect()),
        subnet_size: Some(settings.subnet_prefix_len.into()),
        encrypted: Some(settings.encrypted),
        direct_ports: Some(settings.direct_ports),
    })
}

/// Handles `POST /peer/network/settings`. Existing networks keep their subnets.
pub async fn update_settings(api: &Api, call: &ParsedRequest) -> ApiResult {
    let change = NetworkSettingsChange::parse(&request::json(&call.body)?)?;

    let request = CoreRequest::SetNetworkSettings(change);
    response::updated(api.backend.request(request).await?)
}

/// Handles `GET /peer/network/check`: makes every node probe all others.
pub async fn check(api: &Api) -> ApiResult {
    let snapshot = api.backend.snapshot(SnapshotScope::NODES).await?;
    response::ok(&network_check::probe_all(api, &snapshot).await)
}

//! Handlers for `/peer/network`: the cluster's network settings and the connectivity check.

use crate::Api;
use crate::request::{self, ParsedRequest};
use crate::response::{self, ApiError, ApiResult};
use peer_api_types::{ClusterNetworkSettings, NetworkCreateRequest};
use peer_core::io::Request as CoreRequest;
use peer_model::networks::NetworkSettingsChange;
use peer_operations::{SnapshotScope, networks};

/// Handles `GET /peer/network/settings`.
pub async fn settings(api: &Api) -> ApiResult {
    let snapshot = api.agent.snapshot(SnapshotScope::CLUSTER).await?;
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
    if change.encrypted == Some(false) {
        check_no_network_requires_encryption(api).await?;
    }

    let request = CoreRequest::SetNetworkSettings(change);
    response::updated(api.agent.request(request).await?)
}

/// Fails if encryption is on, and a network was created with the option `encrypted`.
async fn check_no_network_requires_encryption(api: &Api) -> Result<(), ApiError> {
    let snapshot = api.agent.snapshot(SnapshotScope::NETWORKS).await?;
    if !snapshot.network_status.settings.encrypted {
        return Ok(());
    }

    for view in &snapshot.networks {
        let spec = serde_json::from_str::<NetworkCreateRequest>(&view.object.spec_json);
        let options = spec.ok().and_then(|spec| spec.options);
        if options.is_some_and(|options| options.contains_key("encrypted")) {
            return Err(ApiError::invalid(format!(
                "network {} has the option encrypted, so encryption stays on: create that network \
                 again without the option",
                view.object.name
            )));
        }
    }
    Ok(())
}

/// Handles `GET /peer/network/check`: makes every node probe all others.
pub async fn check(api: &Api) -> ApiResult {
    let snapshot = api.agent.snapshot(SnapshotScope::NODES).await?;
    response::ok(&networks::check::probe_all(&*api.deps.routers, &snapshot).await)
}

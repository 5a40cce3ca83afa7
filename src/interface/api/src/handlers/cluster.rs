//! Handlers for the state of the cluster and of its agent: `/peer/status`, `recover` and `stop`.

use crate::response::{self, ApiResult};
use crate::{Api, render};
use peer_core::io::Request;
use peer_operations::SnapshotScope;

/// Handles `GET /peer/status`.
pub async fn status(api: &Api) -> ApiResult {
    let snapshot = api.agent.snapshot(SnapshotScope::STATUS).await?;
    let mut status =
        render::cluster::status(&snapshot, &api.agent_version, &api.deps.mesh_description);
    let router = api.deps.routers.local_stats().await;
    status.network.tunnel = router.map(|stats| stats.tunnel).unwrap_or_default();

    response::ok(&status)
}

/// Handles `POST /peer/recover`: makes this node the only voter, unless there is a quorum. The
/// client is responsible for warning the operator first.
pub async fn recover(api: &Api) -> ApiResult {
    response::updated(api.agent.request(Request::Recover).await?)
}

/// Handles `POST /peer/stop`: stops the agent.
pub async fn stop(api: &Api) -> ApiResult {
    response::updated(api.agent.request(Request::Stop).await?)
}

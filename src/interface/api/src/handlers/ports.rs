//! Handler for the published ports.

use crate::response::{self, ApiResult};
use crate::{Api, render};
use peer_operations::SnapshotScope;

/// Handles `GET /peer/mesh`: returns the published ports as this node's data plane reports them.
pub async fn mesh(api: &Api) -> ApiResult {
    let snapshot = api.agent.snapshot(SnapshotScope::ALL).await?;
    response::ok(&render::ports::mesh(&api.deps.mesh.view(), &snapshot))
}

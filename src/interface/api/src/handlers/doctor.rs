//! Handler for `/peer/doctor`.

use crate::Api;
use crate::response::{self, ApiResult};
use peer_operations::doctor;

/// Handles `GET /peer/doctor`.
pub async fn diagnose(api: &Api) -> ApiResult {
    let deps = &api.deps;
    response::ok(&doctor::diagnose(&*deps.doctor, &*deps.routers, &deps.volumes).await?)
}

//! The handler for the crashes of a service.

use crate::response::{self, ApiResult};
use crate::{Api, lookup};
use peer_core::io::RequestError;
use peer_operations::{Selection, SnapshotScope};

/// Handles `GET /peer/services/ID/crashes`.
pub async fn list(api: &Api, reference: &str) -> ApiResult {
    let selection = Selection::service(reference);
    let snapshot = api.agent.select(SnapshotScope::SERVICES, selection).await?;
    let id = lookup::service(&snapshot, reference)?.service.public_id();

    let crashes = api.deps.crashes.as_ref().ok_or(RequestError::Stopping)?;
    response::ok(&crashes.list(id).await?)
}

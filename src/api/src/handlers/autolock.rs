//! Handlers for autolock on a node that is not locked. `standby` serves a locked node.

use crate::Api;
use crate::backend::SnapshotScope;
use crate::response::{self, ApiError, ApiResult};
use axum::http::StatusCode;
use peer_api_types::UnlockKeyResponse;
use peer_core::Autolock;
use peer_core::io::{Request, WriteReceipt};
use peer_identity::random;

/// Handles `GET /swarm/unlockkey`.
pub async fn unlock_key(api: &Api) -> ApiResult {
    let unlock_key = match api
        .backend
        .snapshot(SnapshotScope::CLUSTER)
        .await?
        .cluster
        .autolock
    {
        Autolock::On(Some(key)) => key.to_text(),
        Autolock::On(None) => {
            return Err(ApiError::unavailable(
                "this node has not received the cluster key yet: try again in a moment",
            ));
        }
        Autolock::Unset | Autolock::Off => String::new(),
    };
    response::ok(&UnlockKeyResponse { unlock_key })
}

/// Handles `POST /swarm/unlock`.
pub fn unlock() -> ApiResult {
    Err(not_locked())
}

/// Returns Docker's error for an attempt to unlock a node that is not locked.
pub fn not_locked() -> ApiError {
    ApiError::new(StatusCode::CONFLICT, "swarm is not locked")
}

/// Handles `POST /peer/unlock-key/rotate`.
pub async fn rotate(api: &Api) -> ApiResult {
    let current = api
        .backend
        .snapshot(SnapshotScope::CLUSTER)
        .await?
        .cluster
        .autolock;
    let receipt = set(api, &current, current.is_on(), true).await?;
    response::updated(receipt.ok_or_else(|| {
        let reason = "cannot rotate because autolock is not turned on: run `peer cluster settings --autolock on`";
        ApiError::new(StatusCode::CONFLICT, reason)
    })?)
}

/// Turns autolock on or off. An existing key is replaced only with `rotate`. Returns `None` if
/// nothing changes.
pub async fn set(
    api: &Api,
    current: &Autolock,
    on: bool,
    rotate: bool,
) -> Result<Option<WriteReceipt>, ApiError> {
    if on == current.is_on() && !(on && rotate) {
        return Ok(None);
    }
    let key = on
        .then(random::unlock_key)
        .transpose()
        .map_err(|error| ApiError::unavailable(error.to_string()))?;
    Ok(Some(api.backend.request(Request::SetUnlockKey(key)).await?))
}

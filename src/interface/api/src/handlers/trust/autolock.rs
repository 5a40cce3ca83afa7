//! Handlers for autolock, which encrypts the keys of full nodes on disk.
//!
//! With autolock, a restarted node is locked until it receives the unlock key. These handlers serve
//! a node that is not locked, and `standby` serves a locked one.

use crate::Api;
use crate::response::{self, ApiError, ApiResult};
use axum::http::StatusCode;
use peer_api_types::UnlockKeyResponse;
use peer_core::Autolock;
use peer_core::io::Request;
use peer_identity::random;
use peer_operations::SnapshotScope;

/// Handles `GET /swarm/unlockkey`.
pub async fn unlock_key(api: &Api) -> ApiResult {
    let unlock_key = match current(api).await? {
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
    if !current(api).await?.is_on() {
        let reason = "cannot rotate because autolock is not turned on: run `peer cluster settings \
            --autolock on`";
        return Err(ApiError::new(StatusCode::CONFLICT, reason));
    }

    response::updated(api.agent.request(replace_key()?).await?)
}

/// Returns the cluster's autolock setting.
pub async fn current(api: &Api) -> Result<Autolock, ApiError> {
    let snapshot = api.agent.snapshot(SnapshotScope::CLUSTER).await?;
    Ok(snapshot.cluster.autolock)
}

/// Returns the request that turns autolock on or off, or `None` if nothing changes. An existing key
/// is kept.
pub fn change(current: &Autolock, on: bool) -> Result<Option<Request>, ApiError> {
    if on == current.is_on() {
        return Ok(None);
    }

    if on {
        replace_key().map(Some)
    } else {
        Ok(Some(Request::SetUnlockKey(None)))
    }
}

/// Returns the request that stores a new unlock key, which also turns autolock on.
pub fn replace_key() -> Result<Request, ApiError> {
    let key = random::unlock_key().map_err(|error| ApiError::unavailable(error.to_string()))?;
    Ok(Request::SetUnlockKey(Some(key)))
}

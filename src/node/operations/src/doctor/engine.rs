//! The requests of the checks to the local Docker Engine.

use crate::engine_proxy::{EngineProxy, FetchError, empty_request};
use hyper::Method;
use serde::de::DeserializeOwned;
use std::time::Duration;

/// Timeout for each request to the engine.
pub(super) const ENGINE_TIMEOUT: Duration = Duration::from_secs(8);

/// Sends a GET request to the engine, and parses the response.
pub(super) async fn get<T: DeserializeOwned>(
    engine: &EngineProxy,
    path: &str,
) -> Result<T, FetchError> {
    let request = empty_request(Method::GET, path);
    let body = engine.fetch_body(request, ENGINE_TIMEOUT).await?;
    Ok(serde_json::from_slice(&body)?)
}

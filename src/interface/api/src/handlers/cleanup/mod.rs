//! Handlers for the requests that make the local engine delete something.
//!
//! The engine deletes whatever no container uses. The cluster also needs the data of tasks that do
//! not run now, such as a job between two runs. A prune therefore skips that data, and a removal by
//! name is refused.

pub mod images;
pub mod volumes;

use crate::passthrough;
use crate::response::ApiError;
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use peer_operations::engine_proxy::{self, EngineProxy, FetchError};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use std::time::Duration;

/// Timeout for a description from the engine, which may have to measure all volumes.
const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the engine's JSON at `path`, or `None` if it has no such object.
async fn read<T: DeserializeOwned>(
    engine: &EngineProxy,
    path: &str,
) -> Result<Option<T>, ApiError> {
    let request = engine_proxy::empty_request(Method::GET, path);
    let failure = |error: FetchError| {
        ApiError::unavailable(format!(
            "cannot check what the engine would delete: {error}"
        ))
    };

    match engine.fetch_body(request, READ_TIMEOUT).await {
        Ok(body) => serde_json::from_slice(&body).map_err(|error| failure(error.into())),
        Err(FetchError::Status(StatusCode::NOT_FOUND)) => Ok(None),
        Err(error) => Err(failure(error)),
    }
}

/// Sends a request without a body, and returns true if the engine has carried it out.
async fn send(engine: &EngineProxy, method: Method, path: &str) -> Result<bool, ApiError> {
    let request: Request = passthrough::empty_request(method, path);
    let response = passthrough::forward(engine, request).await?;
    Ok(response.status().is_success())
}

/// Encodes a segment of a path, or the value of a parameter.
fn encode(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

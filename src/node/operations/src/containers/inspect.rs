//! Reads the description of a container or an exec instance from the local engine.

use crate::engine_proxy::{self, EngineProxy, FetchError};
use hyper::Method;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::time::Duration;

/// Timeout for the response headers of an engine, except after an upload.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The fields of `GET /containers/{id}/json` that identify a task.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct InspectedContainer {
    config: ContainerConfig,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerConfig {
    labels: Option<BTreeMap<String, String>>,
}

impl InspectedContainer {
    /// Returns the value of a label.
    pub fn label(&self, key: &str) -> Option<&str> {
        self.config.labels.as_ref()?.get(key).map(String::as_str)
    }
}

/// Inspects a container or an exec instance.
pub async fn inspect<T: DeserializeOwned>(
    engine: &EngineProxy,
    kind: &str,
    reference: &str,
) -> Result<T, FetchError> {
    let path = format!("/{kind}/{reference}/json");
    let request = engine_proxy::empty_request(Method::GET, &path);

    let body = engine.fetch_body(request, RESPONSE_TIMEOUT).await?;
    Ok(serde_json::from_slice(&body)?)
}

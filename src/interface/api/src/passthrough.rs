//! Passes the requests of clients to the local Docker Engine.

use crate::response::{ApiError, ApiResult};
use axum::body::Body;
use axum::extract::Request;
use axum::http::Method;
use peer_operations::engine_proxy::{self, EngineProxy};

/// Forwards a request and streams the response back. After a protocol upgrade, relays data in both
/// directions.
pub async fn forward(engine: &EngineProxy, request: Request) -> ApiResult {
    let response = engine
        .forward(request.map(engine_proxy::body::boxed))
        .await?;
    Ok(response.map(Body::new))
}

/// Builds a request to the engine that has no body.
pub fn empty_request(method: Method, path: &str) -> Request {
    engine_proxy::empty_request(method, path).map(Body::new)
}

/// Returns the error for a passthrough request on a node that has no Docker Engine.
pub fn without_engine(method: &Method, segments: &[&str]) -> ApiResult {
    match segments {
        // On a 404 the docker CLI warns that it cannot pin the image digest, and continues.
        ["distribution", ..] => Err(ApiError::not_found(
            "cannot look up the image digest in the registry: this node has no Docker Engine",
        )),
        // `docker inspect` matches on "not supported" and then tries services and tasks.
        _ => Err(ApiError::unsupported(format!(
            "{method} /{} is not supported on this node: it needs a Docker Engine, but this node \
             has none; the node, service and task endpoints are available",
            segments.join("/")
        ))),
    }
}

//! Handlers for the routes of the local engine.
//!
//! Requests that create, start or describe a container may refer to cluster networks, which the
//! engine knows under other ids.

use crate::handlers::images;
use crate::handlers::networks::{attach, standalone};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, passthrough, request};
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::IntoResponse;
use peer_model::images::ImageRef;
use peer_operations::agent_handle::current_limits;

const REGISTRY_AUTH: &str = "x-registry-auth";

/// Forwards a request unchanged.
pub async fn forward(api: &Api, segments: &[&str], request: Request) -> ApiResult {
    match &api.engine {
        Some(engine) => passthrough::forward(engine, request).await,
        None => without_engine(api, segments, request).await,
    }
}

/// Handles `POST /containers/create`.
pub async fn create_container(api: &Api, segments: &[&str], request: Request) -> ApiResult {
    match &api.engine {
        Some(engine) => standalone::create_container(api, engine, request).await,
        None => without_engine(api, segments, request).await,
    }
}

/// Handles `GET /containers/json` and `GET /containers/{reference}/json`.
pub async fn query_containers(api: &Api, segments: &[&str], request: Request) -> ApiResult {
    match &api.engine {
        Some(engine) => standalone::forward_container_query(api, engine, request).await,
        None => without_engine(api, segments, request).await,
    }
}

/// Handles `POST /containers/{reference}/start` and `restart`.
pub async fn start_container(
    api: &Api,
    segments: &[&str],
    reference: &str,
    request: Request,
) -> ApiResult {
    let Some(engine) = &api.engine else {
        return without_engine(api, segments, request).await;
    };

    standalone::check_static_addresses(api, engine, reference).await?;
    attach::start_container(api, engine, reference, request).await
}

/// Handles `GET /distribution/{name}/json`. The agent describes an image that was pushed to the
/// cluster, and the engine looks up any other.
pub async fn look_up_image(api: &Api, segments: &[&str], request: Request) -> ApiResult {
    let name = segments[1..segments.len() - 1].join("/");
    if let Some(pushed) = images::inspect_pushed(api, &name).await {
        return Ok(api.with_server_headers(response::json(StatusCode::OK, &pushed)));
    }
    if current_limits().is_none() {
        return forward(api, segments, request).await;
    }

    // The engine receives nothing but a valid name and the registry's credentials.
    ImageRef::parse(&name)
        .validate()
        .map_err(|error| ApiError::invalid_field("name", error))?;
    let mut lookup = passthrough::empty_request(Method::GET, &format!("/distribution/{name}/json"));
    if let Some(auth) = request.headers().get(REGISTRY_AUTH) {
        lookup.headers_mut().insert(REGISTRY_AUTH, auth.clone());
    }
    forward(api, segments, lookup).await
}

/// Responds in place of the engine that this node lacks.
pub(super) async fn without_engine(api: &Api, segments: &[&str], request: Request) -> ApiResult {
    let method = request.method().clone();
    request::discard(request.into_body()).await;

    let result = passthrough::without_engine(&method, segments);
    Ok(api.with_server_headers(result.into_response()))
}

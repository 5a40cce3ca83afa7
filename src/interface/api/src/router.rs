//! The path of each request on a node that is a member of a cluster.
//!
//! `access` checks the request first. If it concerns a task's container on another node,
//! `containers` forwards it there. Any other request goes to the handler of its route.

use super::containers::{self, Dispatched};
use super::handlers::networks;
use super::request::{self, ParsedRequest};
use super::response::{ApiError, ApiResult};
use super::routes::{Handler, Route, Scope};
use super::{Api, access, request_id};
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;
use peer_operations::engine_proxy::{API_VERSION, ApiVersion, MIN_API_VERSION};
use std::sync::Arc;
use tracing::Instrument;

/// Handles one request inside a tracing span and adds the request id to the response.
pub async fn handle_request(State(api): State<Arc<Api>>, request: Request) -> Response {
    let path = request.uri().path();
    let id = request_id::from_headers(request.headers());
    let span = request_id::span(&id, request.method(), path);

    let responding = async {
        let response = access::check_and_route(api, request, respond).await;
        tracing::debug!(status = response.status().as_u16(), "api");
        response
    };
    let mut response = responding.instrument(span).await;

    request_id::set_header(&id, response.headers_mut());
    response
}

/// Routes a request that has passed the permission check.
///
/// The box hides the handlers' types. The compiler would otherwise reach its recursion limit while
/// it checks that the futures of the callers are `Send`.
pub(super) fn respond(
    api: Arc<Api>,
    route: Route,
    request: Request,
) -> BoxFuture<'static, Response> {
    Box::pin(dispatch(api, route, request))
}

async fn dispatch(api: Arc<Api>, route: Route, request: Request) -> Response {
    let segments = request::segments(request.uri());
    let segments: Vec<&str> = segments.iter().map(String::as_str).collect();

    let result = match containers::dispatch(&api, &segments, request).await {
        Dispatched::Response(result) => result,
        Dispatched::Local(request) => respond_locally(&api, route, &segments, request).await,
    };
    result.into_response()
}

/// Calls the route's handler. The agent's responses get its server headers, and those that are only
/// passed on keep the engine's.
async fn respond_locally(
    api: &Arc<Api>,
    route: Route,
    segments: &[&str],
    request: Request,
) -> ApiResult {
    // A worker shows only its engine's events and networks.
    if route.scope == Scope::ClusterAndEngine && api.agent.is_worker() {
        return networks::forward(api, segments, request).await;
    }

    let result = match route.handler {
        Handler::Engine(handler) => return handler(api, segments, request).await,
        Handler::Raw(handler) => handler(api, segments, request).await,
        Handler::Parsed(handler) => match parse(api, request).await {
            Ok(call) => handler(api, segments, &call).await,
            Err(error) => Err(error),
        },
        Handler::NotFound => not_found(api, segments, request).await,
    };
    Ok(api.with_server_headers(result.into_response()))
}

/// Reads a request and checks its API version. The whole body is read even if it is unused, because
/// responding while the client is still sending breaks its connection.
async fn parse(api: &Api, request: Request) -> Result<ParsedRequest, ApiError> {
    let call = ParsedRequest::read(request).await?;
    check_version(&call, api.api_version())?;
    Ok(call)
}

async fn not_found(api: &Api, segments: &[&str], request: Request) -> ApiResult {
    let method = request.method().clone();
    parse(api, request).await?;

    let path = segments.join("/");
    Err(ApiError::not_found(format!(
        "page not found: {method} /{path}"
    )))
}

/// Rejects unsupported API versions with Docker's error texts. The engine checks passthrough
/// requests itself. Some clients retry with the version in the error, so it is the `advertised`
/// one.
pub(super) fn check_version(call: &ParsedRequest, advertised: ApiVersion) -> Result<(), ApiError> {
    match call.version {
        Some(version) if version > API_VERSION => Err(ApiError::invalid(format!(
            "client version {version} is too new. Maximum supported API version is {advertised}"
        ))),
        Some(version) if version < MIN_API_VERSION => Err(ApiError::invalid(format!(
            "client version {version} is too old. Minimum supported API version is \
             {MIN_API_VERSION}, please upgrade your client to a newer version"
        ))),
        _ => Ok(()),
    }
}

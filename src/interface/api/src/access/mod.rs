//! The permission check that every request passes before it is routed.
//!
//! A request passes these steps:
//!
//! 1. The [`Permission`] and the [`Scope`] of its route are checked. A *relayed* request, which a
//!    worker has passed on from its TCP API, may use fewer routes.
//! 2. It waits for the route's *barrier*, if any: until this node has applied the committed
//!    changes. Those may revoke the client's certificate, so that is checked again.
//! 3. The router receives the request with the same [`Route`].
//! 4. If the client is read-only, sensitive fields are removed from the response.
//!
//! A *worker* is a node that cannot view or change the cluster. The *engine* is this node's Docker
//! Engine.

mod redact;

use crate::caller::Caller;
use crate::consistency::{self, Admitted};
use crate::handlers::trust::clients;
use crate::response::ApiError;
use crate::routes::{self, Permission, Route, Scope};
use crate::{Api, containers, request};
use axum::body::Body;
use axum::extract::{ConnectInfo, Request};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use peer_model::audit::Actor;
use peer_model::trust::access::ClientRole;
use peer_operations::agent_handle::{ACTOR, RELAY};
use std::sync::Arc;
use tokio::time::Instant;

/// Docker's exact text. Scripts match on it.
const NOT_A_MANAGER: &str = "This node is not a swarm manager. Worker nodes can't be used to view \
    or modify cluster state. Please run this command on a manager node or promote the current node \
    to a manager.";

/// Returns Swarm's error for a cluster operation on a worker.
pub fn not_a_manager() -> ApiError {
    ApiError::unavailable(NOT_A_MANAGER)
}

/// Checks a request's permissions, waits for its barrier, passes it to `respond`, and removes from
/// the response what the caller may not read.
pub async fn check_and_route<F: Future<Output = Response>>(
    api: Arc<Api>,
    request: Request,
    respond: impl FnOnce(Arc<Api>, Route, Request) -> F,
) -> Response {
    let Some(ConnectInfo(caller)) = request.extensions().get::<ConnectInfo<Caller>>().cloned()
    else {
        return ApiError::new(StatusCode::FORBIDDEN, "the client is not authenticated")
            .into_response();
    };

    let segments = request::segments(request.uri());
    let segments: Vec<&str> = segments.iter().map(String::as_str).collect();

    let method = request.method().clone();
    let route = routes::find(method.as_str(), &segments);
    let admitting = admit(
        &api,
        &caller,
        route,
        method.as_str(),
        &segments,
        request.headers(),
    );
    let (filter, admitted) = match admitting.await {
        Ok(permitted) => permitted,
        Err(error) => {
            request::discard(request.into_body()).await;
            return api.with_server_headers(error.into_response());
        }
    };

    // A relayed client must not reach this node's engine in place of the worker's.
    let api = if caller.relay.is_some() && route.scope != Scope::Registry {
        api.without_engine()
    } else {
        api
    };

    let request = if caller.role == ClientRole::Read {
        request_line_only(&request)
    } else {
        request
    };

    // The handler's future is large, and each scope would hold a copy of it.
    let responding = admitted.run(&api, Box::pin(respond(api.clone(), route, request)));
    // These task-local values give the handler the client's identity and the relaying worker.
    let response = ACTOR
        .scope(caller.actor, RELAY.scope(caller.relay, responding))
        .await;

    match filter {
        Filter::None => response,
        Filter::Redact => redact::response(response)
            .await
            .unwrap_or_else(ApiError::into_response),
    }
}

/// Checks a request's permissions before and after its barrier.
async fn admit<'a>(
    api: &Api,
    caller: &Caller,
    route: Route,
    method: &str,
    segments: &'a [&'a str],
    headers: &HeaderMap,
) -> Result<(Filter, Admitted<'a>), ApiError> {
    let log = |error: &ApiError| log_refusal(api, &caller.actor, error);

    let filter =
        authorize(caller, api.agent.is_worker(), route, method, segments).inspect_err(log)?;
    let admitted = consistency::admit(api, route.consistency, method, segments, headers).await?;

    // The barrier may have applied a revocation.
    if admitted.has_waited()
        && let Some(certificate) = &caller.certificate
    {
        clients::role_of(api, certificate).await.inspect_err(log)?;
    }

    Ok((filter, admitted))
}

/// Logs a refused request. Repeated refusals are logged only at the debug level.
fn log_refusal(api: &Api, Actor { client, source }: &Actor, error: &ApiError) {
    let status = error.status.as_u16();
    let is_due = api.refusal_log.lock().allow(Instant::now());

    if is_due {
        tracing::warn!(client, source, status, "refused an API request");
    } else {
        tracing::debug!(client, source, status, "refused an API request");
    }
}

/// Drops the headers and the body, so that the engine can neither upgrade the connection nor read a
/// second request from it.
fn request_line_only(request: &Request) -> Request {
    let mut plain = Request::new(Body::empty());
    request.method().clone_into(plain.method_mut());
    request.uri().clone_into(plain.uri_mut());
    plain
        .headers_mut()
        .insert(header::HOST, HeaderValue::from_static("docker"));
    plain
}

/// How the response to a permitted request is changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Filter {
    None,
    /// The response is one JSON value, from which sensitive fields are removed.
    Redact,
}

/// Checks the caller's role, this node's role, and whether a relayed request can be served here.
/// Returns the filter for the response.
fn authorize(
    caller: &Caller,
    is_worker: bool,
    route: Route,
    method: &str,
    segments: &[&str],
) -> Result<Filter, ApiError> {
    let request_line = || format!("{method} /{}", segments.join("/"));

    let filter = match caller.role {
        ClientRole::Admin => Some(Filter::None),
        ClientRole::Read => read_filter(route.permission, segments),
    };
    let Some(filter) = filter else {
        let reason = format!(
            "{} is not permitted: this client has read-only access",
            request_line()
        );
        return Err(ApiError::new(StatusCode::FORBIDDEN, reason));
    };

    if route.permission == Permission::AdminOnSocket && !caller.is_on_socket() {
        let reason = format!("{} is only permitted on the agent's socket", request_line());
        return Err(ApiError::new(StatusCode::FORBIDDEN, reason));
    }

    if is_worker && !route.scope.is_open_on_worker() {
        return Err(not_a_manager());
    }

    // A request for a task's container has the same meaning on every node, so it may be relayed.
    let may_reach_task = caller.role == ClientRole::Admin && containers::is_route(method, segments);
    if caller.relay.is_some() && !route.scope.is_relayable() && !may_reach_task {
        // `docker inspect` matches on "not supported" and then tries services and tasks.
        return Err(ApiError::unsupported(format!(
            "{} is not supported on the TCP API of a worker, which serves only cluster commands: \
             use the worker's socket",
            request_line()
        )));
    }

    Ok(filter)
}

/// Returns the filter for a route that read-only clients may use, or `None` for any other route.
fn read_filter(permission: Permission, segments: &[&str]) -> Option<Filter> {
    // The engine could turn any other path into a route with another permission.
    if !segments.iter().all(|segment| request::is_plain(segment)) {
        return None;
    }

    match permission {
        Permission::AllUnredacted => Some(Filter::None),
        Permission::AllRedacted => Some(Filter::Redact),
        Permission::Admin | Permission::AdminOnSocket => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_access_refuses_paths_that_the_engine_would_rewrite() {
        let is_readable = |path: &str| {
            let segments = request::segments(&path.parse().unwrap());
            let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
            read_filter(routes::find("GET", &segments).permission, &segments).is_some()
        };
        for path in [
            "/v1.47/containers/web.1.abc/json",
            "/containers/json?all=1",
            "/%73ervices",
        ] {
            assert!(is_readable(path), "{path}");
        }
        for path in [
            "/containers/x%2Flogs%3F/json",
            "/containers/x%2Fexport%2F..%2Fx/stats",
            "/containers/../json",
            "/containers/%2E%2E/stats",
            "/containers/x/json/../logs",
            "/containers/x/json%2F..%2Flogs",
            "/networks/..%2Fcontainers%2Fx%2Flogs",
            "/v1.47/v1.47/containers/json",
            "/containers/x/attach/ws",
            "/",
        ] {
            assert!(!is_readable(path), "{path}");
        }
    }
}

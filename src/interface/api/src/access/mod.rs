//! The permission check that every request passes before it is routed.
//!
//! A request is refused unless a table in this module allows it. A new route is therefore closed to
//! read-only clients and to the socket of a worker until it is added here. The check uses the same
//! decoded path segments as the router.

mod redact;

use crate::agent_handle::ACTOR;
use crate::caller::{Caller, RELAY};
use crate::consistency::{self, Admitted};
use crate::handlers::trust::clients;
use crate::response::ApiError;
use crate::{Api, containers, request};
use axum::body::Body;
use axum::extract::{ConnectInfo, Request};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use peer_model::audit::Actor;
use peer_model::trust::access::ClientRole;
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

/// Checks a request's permissions, waits for its barrier, passes it to `route`, and removes from
/// the response what the caller may not read.
pub async fn check_and_route<F: Future<Output = Response>>(
    api: Arc<Api>,
    request: Request,
    route: impl FnOnce(Arc<Api>, Request) -> F,
) -> Response {
    let Some(ConnectInfo(caller)) = request.extensions().get::<ConnectInfo<Caller>>().cloned()
    else {
        return ApiError::new(StatusCode::FORBIDDEN, "the client is not authenticated")
            .into_response();
    };

    let segments = request::segments(request.uri());
    let segments: Vec<&str> = segments.iter().map(String::as_str).collect();

    let method = request.method().clone();
    let admitting = admit(&api, &caller, method.as_str(), &segments, request.headers());
    let (filter, admitted) = match admitting.await {
        Ok(permitted) => permitted,
        Err(error) => {
            request::discard(request.into_body()).await;
            return api.with_server_headers(error.into_response());
        }
    };

    // A relayed client must not reach this node's engine in place of the worker's. A lookup in a
    // registry is the only use of the engine that is the same on every machine.
    let is_registry_lookup = segments.first() == Some(&"distribution");
    let api = if caller.relay.is_some() && !is_registry_lookup {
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
    let responding = admitted.run(&api, Box::pin(route(api.clone(), request)));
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
    method: &'a str,
    segments: &'a [&'a str],
    headers: &HeaderMap,
) -> Result<(Filter, Admitted<'a>), ApiError> {
    let log = |error: &ApiError| log_refusal(api, &caller.actor, error);

    let filter = authorize(caller, api.backend.is_worker(), method, segments).inspect_err(log)?;
    let admitted = consistency::admit(api, method, segments, headers).await?;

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
    method: &str,
    segments: &[&str],
) -> Result<Filter, ApiError> {
    let route = || format!("{method} /{}", segments.join("/"));

    let filter = match caller.role {
        ClientRole::Admin => Some(Filter::None),
        ClientRole::Read => read_filter(method, segments),
    };
    let Some(filter) = filter else {
        let reason = format!(
            "{} is not permitted: this client has read-only access",
            route()
        );
        return Err(ApiError::new(StatusCode::FORBIDDEN, reason));
    };

    // A client on another machine could present the proof as its own.
    if matches!(segments, ["peer", "identity", "proof"]) && !caller.is_on_socket() {
        let reason = format!("{} is only permitted on the agent's socket", route());
        return Err(ApiError::new(StatusCode::FORBIDDEN, reason));
    }

    if is_worker && !is_open_on_worker(method, segments) {
        return Err(not_a_manager());
    }

    let may_reach_task = caller.role == ClientRole::Admin && containers::is_route(method, segments);
    if caller.relay.is_some() && !is_relayable(segments) && !may_reach_task {
        // `docker inspect` matches on "not supported" and then tries services and tasks.
        return Err(ApiError::unsupported(format!(
            "{} is not supported on the TCP API of a worker, which serves only cluster commands: \
             use the worker's socket",
            route()
        )));
    }

    Ok(filter)
}

/// Returns the filter for a route that read-only clients may use, or `None` for any other route.
fn read_filter(method: &str, segments: &[&str]) -> Option<Filter> {
    // The engine could turn any other path into a route that is not listed here.
    if !segments.iter().all(|segment| request::is_plain(segment)) {
        return None;
    }

    match (method, segments) {
        ("GET" | "HEAD", ["_ping"]) | ("GET", ["events"] | ["containers", _, "stats"]) => {
            Some(Filter::None)
        }
        (
            "GET",
            ["version" | "info" | "swarm"]
            | ["nodes" | "services" | "tasks" | "networks" | "secrets" | "configs"]
            | [
                "nodes" | "services" | "tasks" | "networks" | "secrets" | "configs",
                _,
            ]
            | ["containers" | "images", "json"]
            | ["containers", _, "json"]
            | [
                "peer",
                "status" | "mesh" | "settings" | "volumes" | "images" | "audit",
            ]
            | ["peer", "network", "settings"]
            | ["peer", "routes" | "alerts"]
            | ["peer", "tls", "certificates" | "settings"]
            | ["peer", "volumes", _]
            | ["peer", "services", _, "history" | "canary" | "runs"],
        ) => Some(Filter::Redact),
        _ => None,
    }
}

/// Returns whether a worker serves a route itself. These routes concern only the worker's machine.
fn is_open_on_worker(method: &str, segments: &[&str]) -> bool {
    if !request::is_agent_path(segments) {
        return true;
    }

    matches!(
        (method, segments),
        ("GET" | "HEAD", ["_ping"])
            | (
                "GET",
                ["version" | "info"] | ["peer", "status" | "dashboard" | "doctor"]
            )
            | (
                "POST",
                ["swarm", "init" | "join" | "leave" | "unlock"] | ["peer", "stop"]
            )
            | ("POST", ["peer", "identity", "proof"])
    )
}

/// Returns whether a route has the same meaning on this node as on the worker that relays it.
fn is_relayable(segments: &[&str]) -> bool {
    match segments {
        ["swarm", "leave" | "unlock"] | ["peer", "stop" | "dashboard" | "mesh"] => false,
        ["networks" | "events" | "distribution", ..] => true,
        _ => request::is_agent_path(segments),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_access_refuses_paths_that_the_engine_would_rewrite() {
        let is_readable = |path: &str| {
            let segments = request::segments(&path.parse().unwrap());
            read_filter(
                "GET",
                &segments.iter().map(String::as_str).collect::<Vec<_>>(),
            )
            .is_some()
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

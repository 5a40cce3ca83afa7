//! The permission check that every request passes before it is routed.
//!
//! A request passes these steps:
//!
//! 1. The [`Permission`] and the [`Scope`] of its route are checked. A *relayed* request, which a
//!    worker has passed on from its TCP API, may use fewer routes.
//! 2. It waits for the route's barrier, if any. The changes that this node applies meanwhile may
//!    revoke the client's certificate, so that is checked again.
//! 3. The router receives the request with the same [`Route`]. Unless the client is an
//!    administrator, its limits accompany the handler: the cluster's state then shows only its
//!    stacks, and the leader checks its commands.
//! 4. Sensitive fields are removed from the response, unless the client may read them.

mod redact;
mod rules;

use crate::caller::Caller;
use crate::consistency::{self, Admitted};
use crate::handlers::trust::clients;
use crate::handlers::volumes::provenance;
use crate::response::ApiError;
use crate::routes::{self, Permission, Reach, Route, Scope};
use crate::{Api, containers, request};
use axum::body::Body;
use axum::extract::{ConnectInfo, Request};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use peer_model::audit::Actor;
use peer_model::trust::access::ClientRole;
use peer_operations::agent_handle::{ACTOR, LIMITS, RELAY};
use rules::Filter;
use std::collections::BTreeSet;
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

    let route = routes::find(request.method().as_str(), &segments);
    let responding = check_and_respond(api, &caller, route, &segments, request, respond);

    // These task-local values give the handler the client's identity and the relaying worker.
    let responding = LIMITS.scope(
        caller.limits(),
        RELAY.scope(caller.relay, Box::pin(responding)),
    );
    ACTOR.scope(caller.actor.clone(), responding).await
}

async fn check_and_respond<F: Future<Output = Response>>(
    api: Arc<Api>,
    caller: &Caller,
    route: Route,
    segments: &[&str],
    request: Request,
    respond: impl FnOnce(Arc<Api>, Route, Request) -> F,
) -> Response {
    let method = request.method().clone();
    let admitting = admit(
        &api,
        caller,
        route,
        method.as_str(),
        segments,
        request.headers(),
    );
    let (filter, admitted) = match admitting.await {
        Ok(permitted) => permitted,
        Err(error) => {
            request::discard(request.into_body()).await;
            return api.with_server_headers(error.into_response());
        }
    };

    let api = if may_use_engine(caller, route) {
        api
    } else {
        api.without_engine()
    };

    let only_reads = route.permission.role() == ClientRole::Read;
    let request = if only_reads && caller.grant.role != ClientRole::Admin {
        request_line_only(&request, caller)
    } else {
        request
    };

    // The handler's future is large, and each scope would hold a copy of it.
    let response = admitted
        .run(&api, Box::pin(respond(api.clone(), route, request)))
        .await;

    match filter {
        Filter::None => response,
        Filter::RedactEvents => redact::event_stream(response),
        Filter::Redact => redact::response(response)
            .await
            .unwrap_or_else(ApiError::into_response),
    }
}

/// Returns false if the handler must act as if this node had no engine.
fn may_use_engine(caller: &Caller, route: Route) -> bool {
    if route.scope == Scope::Registry {
        return true;
    }
    // A relayed client must not reach this node's engine in place of the worker's.
    if caller.relay.is_some() {
        return false;
    }
    if caller.grant.role == ClientRole::Admin {
        return true;
    }

    // The engine has the objects of all stacks, and a change through it would bypass the leader.
    !caller.grant.is_limited() && route.permission.role() == ClientRole::Read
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
        clients::grant_of(api, certificate).await.inspect_err(log)?;
    }

    if route.permission.reach() == Some(Reach::Volume) {
        let volume = BTreeSet::from([rules::named_object(segments).to_owned()]);
        provenance::check_volumes(api, volume).await?;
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
fn request_line_only(request: &Request, caller: &Caller) -> Request {
    let mut plain = Request::new(Body::empty());
    request.method().clone_into(plain.method_mut());
    request.uri().clone_into(plain.uri_mut());
    plain
        .headers_mut()
        .insert(header::HOST, HeaderValue::from_static("docker"));
    plain.extensions_mut().insert(ConnectInfo(caller.clone()));
    plain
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

    let filter = rules::check(&caller.grant, route.permission, method, segments)?;

    if route.permission == Permission::AdminOnSocket && !caller.is_on_socket() {
        let reason = format!("{} is only permitted on the agent's socket", request_line());
        return Err(ApiError::new(StatusCode::FORBIDDEN, reason));
    }

    if is_worker && !route.scope.is_open_on_worker() {
        return Err(not_a_manager());
    }

    // A request for a task's container has the same meaning on every node, so it may be relayed.
    let may_reach_task = caller.reaches_tasks() && containers::is_route(method, segments);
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

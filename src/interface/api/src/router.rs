//! Route table of the API.

use super::containers::{self, Dispatched};
use super::handlers::{audit, canary, events, logs, peer, queue, swarm, system};
use super::passthrough::{EngineProxy, without_engine};
use super::request::{self, ParsedRequest};
use super::request_id;
use super::response::{self, ApiError, ApiResult};
use super::{API_VERSION, Api, ApiVersion, MIN_API_VERSION, access};
use crate::handlers::networks::attach;
use crate::handlers::networks::{cluster_network, standalone};
use crate::handlers::services::rebalance;
use crate::handlers::trust::identity;
use crate::handlers::trust::{autolock, clients, tokens};
use crate::handlers::{alerts, backups, images};
use crate::handlers::{
    cluster_backup, https, jobs, networks, nodes, secrets, services, tasks, volumes,
};
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse, Response};
use futures_util::future::BoxFuture;
use peer_model::secrets::ObjectKind;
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
pub(super) fn respond(api: Arc<Api>, request: Request) -> BoxFuture<'static, Response> {
    Box::pin(dispatch(api, request))
}

async fn dispatch(api: Arc<Api>, request: Request) -> Response {
    let segments = request::segments(request.uri());
    let segments: Vec<&str> = segments.iter().map(String::as_str).collect();

    let result = match containers::dispatch(&api, &segments, request).await {
        Dispatched::Response(result) => result,
        Dispatched::Local(request) => respond_locally(&api, &segments, request).await,
    };
    result.into_response()
}

/// Passes a request to one of the agent's handlers, or to the local engine. The agent's responses
/// get its server headers, and those that are only passed on keep the engine's.
async fn respond_locally(api: &Arc<Api>, segments: &[&str], request: Request) -> ApiResult {
    let method = request.method().clone();
    let is_engine_only = api.backend.is_worker() && is_engine_only_on_worker(segments);

    if method == Method::GET
        && let Some(pushed) = images::inspect_pushed(api, segments).await
    {
        return Ok(api.with_server_headers(response::json(StatusCode::OK, &pushed)));
    }

    if is_engine_only {
        return networks::forward(api, segments, request).await;
    }

    let result = if segments.first() == Some(&"networks") {
        // A network belongs either to the cluster or to the engine, so the handler decides.
        networks::route(api, segments, request).await
    } else if method == Method::GET && segments == ["events"] {
        events::stream(api, request).await
    } else if request::is_agent_path(segments) {
        handle_agent_path(api, segments, request).await
    } else if let Some(engine) = &api.engine {
        return forward_to_engine(api, engine, segments, request).await;
    } else {
        request::discard(request.into_body()).await;
        without_engine(&method, segments)
    };

    Ok(api.with_server_headers(result.into_response()))
}

/// Returns whether a worker passes a path to its engine although a full node handles it. A worker
/// shows only its engine's events and networks, but its containers can join cluster networks.
fn is_engine_only_on_worker(segments: &[&str]) -> bool {
    match segments {
        ["networks", _, "connect" | "disconnect"] => false,
        ["events" | "networks", ..] => true,
        _ => false,
    }
}

/// Forwards a request to the engine. Those that create, start or describe a container may refer to
/// cluster networks, which the engine knows under other ids.
async fn forward_to_engine(
    api: &Api,
    engine: &EngineProxy,
    segments: &[&str],
    request: Request,
) -> ApiResult {
    match segments {
        ["containers", "create"] if request.method() == Method::POST => {
            standalone::create_container(api, engine, request).await
        }
        ["containers", "json"] | ["containers", _, "json"] if request.method() == Method::GET => {
            standalone::forward_container_query(api, engine, request).await
        }
        ["containers", reference, "start" | "restart"] if request.method() == Method::POST => {
            standalone::check_static_addresses(api, engine, reference).await?;
            attach::start_container(api, engine, reference, request).await
        }
        ["volumes", name] if request.method() == Method::DELETE => {
            volumes::remove_from_engine(api, engine, name, request).await
        }
        _ => engine.forward(request).await,
    }
}

/// Handles a path that belongs to the agent.
async fn handle_agent_path(api: &Arc<Api>, segments: &[&str], request: Request) -> ApiResult {
    let method = request.method().clone();

    // These handlers stream a body of any size.
    if let ("POST", ["peer", "volumes", name, "import"]) = (method.as_str(), segments) {
        return volumes::import(api, name, request).await;
    }
    if let ("POST", ["peer", "images", "upload"]) = (method.as_str(), segments) {
        return images::upload(api, request).await;
    }

    // This handler takes over the connection.
    if let ("POST", ["peer", "forward", target]) = (method.as_str(), segments) {
        return Box::pin(containers::forward::connect(api, target, request)).await;
    }

    // Read the whole body even if it is unused. Responding while the client is still sending breaks
    // its connection.
    let call = ParsedRequest::read(request).await?;
    check_version(&call, api.api_version())?;
    route(api, method.as_str(), segments, &call).await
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

/// The table of the agent's routes.
async fn route(api: &Arc<Api>, method: &str, segments: &[&str], call: &ParsedRequest) -> ApiResult {
    match (method, segments) {
        ("GET" | "HEAD", ["_ping"]) => {
            let swarm = if api.backend.is_worker() {
                "active/worker"
            } else {
                "active/manager"
            };
            system::ping(api.engine.as_ref(), swarm).await
        }
        ("GET", ["version"]) => {
            system::version(api.engine.as_ref(), &api.agent_version, || {
                api.api_version()
            })
            .await
        }
        ("GET", ["info"]) => system::info(api).await,

        ("GET", ["nodes"]) => nodes::list(api, call).await,
        ("GET", ["nodes", node]) => nodes::inspect(api, node).await,
        ("POST", ["nodes", node, "update"]) => nodes::update(api, node, call).await,
        ("DELETE", ["nodes", node]) => nodes::remove(api, node, call).await,

        ("GET", ["services"]) => services::list(api, call).await,
        ("POST", ["services", "create"]) => services::create(api, call).await,
        ("GET", ["services", service]) => services::inspect(api, service, call).await,
        ("POST", ["services", service, "update"]) => services::update(api, service, call).await,
        ("DELETE", ["services", service]) => services::remove(api, service).await,
        ("GET", ["services", service, "logs"]) => logs::service_logs(api, service, call).await,
        ("GET", ["tasks", task, "logs"]) => logs::task_logs(api, task, call).await,

        ("GET", ["tasks"]) => tasks::list(api, call).await,
        ("GET", ["tasks", task]) => tasks::inspect(api, task).await,

        ("GET", ["swarm"]) => swarm::inspect(api).await,
        ("POST", ["swarm", "update"]) => swarm::update(api, call).await,
        ("POST", ["swarm", "init" | "join"]) => swarm::reject_already_member(api, call).await,
        ("POST", ["swarm", "leave"]) => swarm::leave(api, call).await,
        ("GET", ["swarm", "unlockkey"]) => autolock::unlock_key(api).await,
        ("POST", ["swarm", "unlock"]) => autolock::unlock(),
        ("POST", ["peer", "unlock-key", "rotate"]) => autolock::rotate(api).await,

        (_, ["secrets", rest @ ..]) => {
            secrets::route(api, ObjectKind::Secret, method, rest, call).await
        }
        (_, ["configs", rest @ ..]) => {
            secrets::route(api, ObjectKind::Config, method, rest, call).await
        }

        ("GET", ["peer", "status"]) => peer::status(api).await,
        ("GET", ["peer", "doctor"]) => crate::doctor::diagnose(api).await,
        ("POST", ["peer", "identity", "proof"]) => identity::prove(api, call),
        ("GET", ["peer", "dashboard"]) => peer::dashboard(api),
        ("GET", ["peer", "forward", target]) => containers::forward::check(api, target).await,
        ("GET", ["peer", "mesh"]) => peer::mesh(api).await,
        ("GET", ["peer", "network", "check"]) => cluster_network::check(api).await,
        ("GET", ["peer", "network", "settings"]) => cluster_network::settings(api).await,
        ("POST", ["peer", "network", "settings"]) => {
            cluster_network::update_settings(api, call).await
        }
        ("GET", ["peer", "routes"]) => https::routes(api, call).await,
        ("GET", ["peer", "tls", "certificates"]) => https::certificates(api).await,
        ("PUT", ["peer", "tls", "certificates", name]) => https::add(api, name, call).await,
        ("DELETE", ["peer", "tls", "certificates", name]) => https::remove(api, name).await,
        ("POST", ["peer", "tls", "renew"]) => https::renew(api, call).await,
        ("GET", ["peer", "tls", "settings"]) => https::settings(api).await,
        ("POST", ["peer", "tls", "settings"]) => https::update_settings(api, call).await,
        ("GET", ["peer", "tokens"]) => tokens::list(api).await,
        ("POST", ["peer", "tokens"]) => tokens::issue(api, call).await,
        ("POST", ["peer", "tokens", "rotate"]) => tokens::rotate(api, call).await,
        ("POST", ["peer", "tokens", id, "revoke"]) => tokens::revoke(api, id).await,
        ("GET", ["peer", "metrics", "token"]) => peer::metrics_token(api).await,
        ("POST", ["peer", "metrics", "token", "rotate"]) => peer::rotate_metrics_token(api).await,
        ("GET", ["peer", "services", service, "history"]) => peer::history(api, service).await,
        ("POST", ["peer", "services", service, "rollback"]) => {
            peer::rollback(api, service, call).await
        }
        ("GET", ["peer", "services", service, "canary"]) => canary::inspect(api, service).await,
        ("POST", ["peer", "services", service, "promote"]) => {
            canary::promote(api, service, call).await
        }
        ("POST", ["peer", "services", service, "abort"]) => canary::abort(api, service, call).await,
        ("GET", ["peer", "services", service, "runs"]) => jobs::list(api, service).await,
        ("POST", ["peer", "services", service, "trigger"]) => jobs::trigger(api, service).await,
        ("POST", ["peer", "services", service, "run"]) => {
            jobs::run_command(api, service, call).await
        }
        ("POST", ["peer", "services", job, "signal"]) => jobs::signal(api, job, call).await,
        ("POST", ["peer", "services", job, "runs", number, "cancel"]) => {
            jobs::cancel(api, job, number).await
        }
        ("POST", ["peer", "secrets", reference, "renew"]) => {
            secrets::renew(api, ObjectKind::Secret, reference, call).await
        }
        ("POST", ["peer", "secrets", reference, "compare"]) => {
            secrets::compare(api, ObjectKind::Secret, reference, call).await
        }
        ("POST", ["peer", "configs", reference, "renew"]) => {
            secrets::renew(api, ObjectKind::Config, reference, call).await
        }
        ("GET", ["peer", "nodes", id, "volume-moves"]) => volumes::plan_drain(api, id).await,
        ("GET", ["peer", "volumes"]) => volumes::list(api, call).await,
        ("GET", ["peer", "volumes", name]) => volumes::inspect(api, name).await,
        ("POST", ["peer", "volumes", name, "release"]) => volumes::release(api, name, call).await,
        ("POST", ["peer", "volumes", name, "move"]) => volumes::move_to_node(api, name, call).await,
        ("POST", ["peer", "volumes", name, "export"]) => volumes::export(api, name, call).await,
        ("GET", ["peer", "images"]) => images::list(api).await,
        ("POST", ["peer", "images", "push"]) => images::push(api, call).await,
        ("POST", ["peer", "images", "layers"]) => images::known_layers(api, call).await,
        ("DELETE", ["peer", "images", name @ ..]) => images::remove(api, &name.join("/")).await,
        ("GET", ["peer", "certs"]) => clients::list(api).await,
        ("POST", ["peer", "certs"]) => clients::issue(api, call).await,
        ("POST", ["peer", "certs", name, "revoke"]) => clients::revoke(api, name).await,
        ("POST", ["peer", "rotate-keys"]) => clients::rotate(api).await,
        ("POST", ["peer", "rebalance"]) => rebalance::rebalance(api, call).await,
        ("GET", ["peer", "settings"]) => rebalance::settings(api).await,
        ("POST", ["peer", "settings"]) => rebalance::update_settings(api, call).await,
        ("GET", ["peer", "audit"]) => audit::list(api, call).await,
        ("GET", ["peer", "queue"]) => queue::list(api).await,
        ("DELETE", ["peer", "queue", id]) => queue::remove(api, id).await,
        ("POST", ["peer", "backup"]) => cluster_backup::create(api, call).await,
        ("POST", ["peer", "recover"]) => peer::recover(api).await,
        ("POST", ["peer", "stop"]) => peer::stop(api).await,

        ("GET", ["peer", "repos"]) => backups::list(api).await,
        ("PUT", ["peer", "repos", name]) => backups::add(api, name, call).await,
        ("DELETE", ["peer", "repos", name]) => backups::remove(api, name).await,
        ("POST", ["peer", "repos", name, "check"]) => backups::check(api, name, call).await,
        ("POST", ["peer", "repos", name, "backup"]) => backups::back_up_cluster(api, name).await,
        ("POST", ["peer", "repos", name, "cluster-policy"]) => {
            backups::schedule_cluster(api, name, call).await
        }
        ("GET", ["peer", "repo-operations", id]) => backups::operation(api, id).await,
        ("POST", ["peer", "repo-operations", id, "cancel"]) => backups::cancel(api, id).await,
        ("POST", ["peer", "volumes", name, "backup"]) => {
            backups::back_up_volume(api, name, call).await
        }
        ("GET", ["peer", "snapshots"]) => backups::snapshots(api, call).await,
        ("POST", ["peer", "snapshots", id, "export"]) => backups::export(api, id, call).await,
        ("GET", ["peer", "restore-plan"]) => backups::plan_restore(api, call).await,
        ("POST", ["peer", "restore"]) => backups::restore(api, call).await,

        ("GET", ["peer", "alerts"]) => alerts::active(api).await,
        ("GET", ["peer", "receivers"]) => alerts::list(api).await,
        ("PUT", ["peer", "receivers", name]) => alerts::add(api, name, call).await,
        ("DELETE", ["peer", "receivers", name]) => alerts::remove(api, name).await,
        ("POST", ["peer", "receivers", name, "test"]) => alerts::test(api, name).await,

        _ => Err(ApiError::not_found(format!(
            "page not found: {method} /{}",
            segments.join("/")
        ))),
    }
}

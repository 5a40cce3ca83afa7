//! Access to the container of any task from any full node: `docker exec`, `attach`, `logs`, `cp`
//! and `inspect`.
//!
//! `resolve` finds the task that a reference means, and `audit` records the access. `forward` has
//! the routes of `peer port-forward`. [`peer_operations::containers`] connects to the task's node.
//!
//! Invariants:
//!
//! - Only an administrator on a full node reaches another node. All other requests go to the local
//!   engine unchanged.
//! - A container of the local engine takes precedence over a task with the same name.
//! - The task's node may be a hostile worker. It receives no credentials of the client, and cannot
//!   redirect the client.

mod audit;
pub(crate) mod forward;
mod network_ids;
mod resolve;

pub(crate) use audit::RecentReads;
pub(crate) use network_ids::with_cluster_network_ids;

use crate::caller::Caller;
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, request};
use axum::body::Body;
use axum::extract::{ConnectInfo, Request};
use axum::http::StatusCode;
use axum::response::Response;
use peer_model::engine::LABEL_TASK;
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use peer_model::trust::access::ClientRole;
use peer_operations::agent_handle::relaying_worker;
use peer_operations::containers::route::{self, Operation, Route};
use peer_operations::containers::{
    ConnectError, EngineConnection, InspectedContainer, RESPONSE_TIMEOUT, inspect,
};
use peer_operations::engine_proxy::{self, EngineResponse, FetchError};
use peer_operations::{OperationError, Selection, SnapshotScope};
use serde::{Deserialize, Serialize};
use std::fmt::Display;
use std::time::Duration;
use tokio::time::timeout;

const MAX_CREATED_EXEC_BYTES: usize = 4096;
const TASK_NAME_LABEL: &str = "com.docker.swarm.task.name";

/// The response to `POST /containers/{id}/exec`.
#[derive(Serialize, Deserialize)]
struct CreatedExec {
    #[serde(rename = "Id")]
    id: String,
}

/// The result of [`dispatch`].
pub(crate) enum Dispatched {
    /// The response of a task's node, or an error.
    Response(ApiResult),
    /// The request is for the local engine or for the agent.
    Local(Request),
}

/// Where a request is sent.
struct Destination {
    node: NodeId,
    /// The id of the container or the exec instance in that node's engine.
    id: String,
    /// The task's name for the audit log. `None` for an exec instance, whose creation has an entry.
    task_name: Option<String>,
}

/// Returns whether a route can concern a container on another node.
pub(crate) fn is_route(method: &str, segments: &[&str]) -> bool {
    Route::parse(method, segments).is_some()
}

/// Audits a request for a task's container, and forwards it unless the local engine has that
/// container.
pub(crate) async fn dispatch(api: &Api, segments: &[&str], mut request: Request) -> Dispatched {
    let caller = request.extensions().get::<ConnectInfo<Caller>>();
    let is_admin = caller.is_some_and(|caller| caller.role == ClientRole::Admin);
    if !is_admin || api.agent.is_worker() {
        return Dispatched::Local(request);
    }
    let Some(route) = Route::parse(request.method().as_str(), segments) else {
        return Dispatched::Local(request);
    };

    let detail = match audit::read_detail(route.operation, &mut request).await {
        Ok(detail) => detail,
        Err(error) => return Dispatched::Response(Err(error)),
    };

    let error = match locate(api, route, &detail).await {
        Ok(Some(destination)) => {
            let response = forward(api, route, destination, &detail, request).await;
            return Dispatched::Response(response);
        }
        Ok(None) if relaying_worker().is_none() => return Dispatched::Local(request),
        // A relayed client has no access to this node's engine.
        Ok(None) => route.not_found().into(),
        Err(error) => error,
    };

    request::discard(request.into_body()).await;
    Dispatched::Response(Err(error))
}

/// Returns the destination of a request, or `None` if it is for the local engine. An access to a
/// local task's container is audited here, with the `detail` from `audit::read_detail`.
async fn locate(
    api: &Api,
    route: Route<'_>,
    detail: &str,
) -> Result<Option<Destination>, ApiError> {
    if route.is_exec_instance() {
        return Ok(locate_exec_instance(route.reference));
    }

    if let Some(engine) = &api.engine {
        match inspect::<InspectedContainer>(engine, "containers", route.reference).await {
            Ok(container) => {
                audit_local_access(api, route, &container, detail).await;
                return Ok(None);
            }
            Err(error @ FetchError::Timeout(_)) => {
                return Err(ApiError::unavailable(error.to_string()));
            }
            // The engine has no such container or is not running. Other nodes are still reachable.
            Err(_) => {}
        }
    }

    resolve::find(api, route).await
}

/// Parses `ID-NODE`, the id that [`forward()`] gives to an exec instance of another node.
fn locate_exec_instance(reference: &str) -> Option<Destination> {
    let (id, node) = reference.split_once('-')?;
    Some(Destination {
        node: node.parse().ok()?,
        id: id.to_owned(),
        task_name: None,
    })
}

/// Records the access to a container of the local engine, if it belongs to a task.
async fn audit_local_access(
    api: &Api,
    route: Route<'_>,
    container: &InspectedContainer,
    detail: &str,
) {
    if container.label(LABEL_TASK).is_none() {
        return;
    }
    let Some(name) = container.label(TASK_NAME_LABEL) else {
        return;
    };

    // A failing disk must not prevent the repair of this machine.
    if let Err(error) = audit::record(api, route.operation, name, detail).await {
        tracing::warn!(task = name, "{}", error.body.message);
    }
}

/// Sends a request to the engine of the task's node, and adapts the response for the client.
async fn forward(
    api: &Api,
    route: Route<'_>,
    destination: Destination,
    detail: &str,
    request: Request,
) -> ApiResult {
    let (hostname, connection) = match connect(api, route, &destination, detail).await {
        Ok(connected) => connected,
        Err(error) => {
            request::discard(request.into_body()).await;
            return Err(error);
        }
    };

    let version = request::version_prefix(request.uri());
    let remote_route = Route {
        reference: &destination.id,
        ..route
    };
    let mut request = request.map(engine_proxy::body::boxed);
    remote_route.rewrite(version, &mut request)?;

    let send = |request| send_to_node(connection, request, route.operation, &hostname);
    let response = engine_proxy::proxy(request, &api.stop, send).await?;
    let response = response.map(Body::new);

    match route.operation {
        Operation::Inspect => with_cluster_network_ids(api, response).await,
        Operation::CreateExec if response.status().is_success() => {
            let Some(id) = read_exec_id(response).await else {
                return Err(node_failed(&hostname, "it returned no valid exec id").into());
            };

            // The id names its node, so any full node can route the next requests without state.
            let id = format!("{id}-{}", destination.node);
            Ok(response::json(StatusCode::CREATED, &CreatedExec { id }))
        }
        _ => Ok(response),
    }
}

/// Sends a request to the node `hostname`, and returns its response unless that is unsafe to pass
/// on.
async fn send_to_node(
    connection: EngineConnection,
    request: engine_proxy::Request,
    operation: Operation,
    hostname: &str,
) -> Result<EngineResponse, OperationError> {
    // The response to an upload comes only after the whole archive.
    let limit = if operation == Operation::CopyIn {
        Duration::MAX
    } else {
        RESPONSE_TIMEOUT
    };
    let response = timeout(limit, engine_proxy::send_on(connection, request))
        .await
        .map_err(|_| node_failed(hostname, FetchError::Timeout(limit)))?
        .map_err(|error| node_failed(hostname, error))?;

    // A hostile node must not redirect the client, or upgrade a connection that needs no upgrade.
    let status = response.status();
    let is_unexpected_upgrade = status.is_informational() && !operation.may_upgrade();
    if status.is_redirection() || is_unexpected_upgrade {
        return Err(node_failed(hostname, FetchError::Status(status)));
    }

    Ok(response)
}

fn node_failed(hostname: &str, error: impl Display) -> OperationError {
    OperationError::Unavailable(format!("node {hostname} failed: {error}"))
}

/// Connects to the destination and audits the access. Also returns the node's hostname.
async fn connect(
    api: &Api,
    route: Route<'_>,
    destination: &Destination,
    detail: &str,
) -> Result<(String, EngineConnection), ApiError> {
    let node = destination.node;

    // Only a name contains a dot. It is useful in an error, but an id may be one that the user has
    // never seen.
    let reference = if route.reference.contains('.') {
        route.reference
    } else {
        "the container"
    };

    let snapshot = api
        .agent
        .select(SnapshotScope::NODES, Selection::node(&node.to_string()))
        .await?;
    let hostname = snapshot.hostname(node);
    let message =
        |reason: &dyn Display| format!("{reference} is on node {hostname}, which {reason}");

    let view = snapshot.node(node);
    let Some(description) = view.and_then(|view| view.description.as_ref()) else {
        let reason = "is not a member of the cluster";
        return Err(ApiError::not_found(message(&reason)));
    };
    if view.is_some_and(|view| view.liveness == Liveness::Down) {
        return Err(ApiError::unavailable(message(&"is down: see peer node ls")));
    }

    let connected = api.deps.containers.connect(node, description.addr).await;
    let connection = connected.map_err(|error| match error {
        // `docker inspect` matches on "not supported" and then tries services and tasks.
        ConnectError::NoEngine => ApiError::unsupported(message(&error)),
        ConnectError::Busy | ConnectError::Closed | ConnectError::Unreachable(_) => {
            ApiError::unavailable(message(&error))
        }
    })?;

    if let Some(name) = &destination.task_name {
        audit::record(api, route.operation, name, detail).await?;
    }

    Ok((hostname, connection))
}

/// Returns the id in the response to a created exec instance, if it has the engine's form.
async fn read_exec_id(response: Response) -> Option<String> {
    let body: Body = response.into_body();
    let reading = axum::body::to_bytes(body, MAX_CREATED_EXEC_BYTES);
    let bytes = timeout(RESPONSE_TIMEOUT, reading).await.ok()?.ok()?;

    let CreatedExec { id } = serde_json::from_slice(&bytes).ok()?;
    route::is_hex(&id).then_some(id)
}

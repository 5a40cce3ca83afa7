//! Sends a request for a task's container to the engine of the task's node.
//!
//! That node may be a hostile worker. Its response is checked before the client receives it.

use super::{Destination, audit, limits, with_cluster_network_ids};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, request};
use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::Response;
use peer_model::nodes::Liveness;
use peer_operations::containers::route::{self, Operation, Route};
use peer_operations::containers::{ConnectError, EngineConnection, RESPONSE_TIMEOUT};
use peer_operations::engine_proxy::{self, EngineResponse, FetchError};
use peer_operations::{OperationError, Selection, SnapshotScope};
use serde::{Deserialize, Serialize};
use std::fmt::Display;
use std::time::Duration;
use tokio::time::timeout;

const MAX_CREATED_EXEC_BYTES: usize = 4096;

/// The response to `POST /containers/{id}/exec`.
#[derive(Serialize, Deserialize)]
struct CreatedExec {
    #[serde(rename = "Id")]
    id: String,
}

/// Sends a request to the engine of the task's node, and adapts the response for the client.
/// `detail` is for the audit log: the program of an exec, or the path of a copy.
pub(super) async fn proxy_to_node(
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
            let tag = limits::exec_tag(api, &id).await?;
            let id = format!("{id}-{}{tag}", destination.node);
            Ok(response::json(StatusCode::CREATED, &CreatedExec { id }))
        }
        _ => Ok(response),
    }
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

    if let Some(task) = &destination.task {
        audit::record(api, route.operation, &task.name, detail).await?;
    }

    Ok((hostname, connection))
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

/// Returns the id in the response to a created exec instance, if it has the engine's form.
async fn read_exec_id(response: Response) -> Option<String> {
    let body: Body = response.into_body();
    let reading = axum::body::to_bytes(body, MAX_CREATED_EXEC_BYTES);
    let bytes = timeout(RESPONSE_TIMEOUT, reading).await.ok()?.ok()?;

    let CreatedExec { id } = serde_json::from_slice(&bytes).ok()?;
    route::is_hex(&id).then_some(id)
}

fn node_failed(hostname: &str, error: impl Display) -> OperationError {
    OperationError::Unavailable(format!("node {hostname} failed: {error}"))
}

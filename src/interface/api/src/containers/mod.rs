//! Access to the container of any task from any full node: `docker exec`, `attach`, `logs`, `cp`
//! and `inspect`.
//!
//! `resolve` finds the task that a reference means, `audit` records the access, and `proxy` sends
//! the request to the task's node. `forward` has the routes of `peer port-forward`.
//!
//! Invariants:
//!
//! - Only an administrator on a full node reaches another node. All other requests go to the local
//!   engine unchanged.
//! - A container of the local engine takes precedence over a task with the same name.
//! - The task's node may be a hostile worker. It receives no credentials of the client, and cannot
//!   redirect the client.
//!
//! A *full node* is Swarm's manager: unlike a *worker*, it may view and change the cluster. An
//! *exec instance* is the engine's object for one `docker exec`.

mod audit;
pub(crate) mod forward;
mod network_ids;
mod proxy;
mod resolve;

pub(crate) use audit::RecentReads;
pub(crate) use network_ids::with_cluster_network_ids;

use crate::caller::Caller;
use crate::response::{ApiError, ApiResult};
use crate::{Api, request};
use axum::extract::{ConnectInfo, Request};
use peer_model::engine::LABEL_TASK;
use peer_model::ids::NodeId;
use peer_model::trust::access::ClientRole;
use peer_operations::agent_handle::relaying_worker;
use peer_operations::containers::route::Route;
use peer_operations::containers::{InspectedContainer, inspect};
use peer_operations::engine_proxy::FetchError;
use proxy::proxy_to_node;

const TASK_NAME_LABEL: &str = "com.docker.swarm.task.name";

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
    /// The task's name for the audit log. `None` for an exec instance, which was audited when it
    /// was created.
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
            let response = proxy_to_node(api, route, destination, &detail, request).await;
            return Dispatched::Response(response);
        }
        Ok(None) if relaying_worker().is_none() => return Dispatched::Local(request),
        // The client has connected to a worker, which relays it. It has no access to this node's
        // engine.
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

/// Parses `ID-NODE`, the id that `proxy_to_node` gives to an exec instance of another node.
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

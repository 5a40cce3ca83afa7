//! Access to the container of any task from any full node: `docker exec`, `attach`, `logs`, `cp`
//! and `inspect`.
//!
//! `resolve` finds the task that a reference means, `audit` records the access, and `proxy` sends
//! the request to the task's node. `marker` ties an exec to its client. `forward` has the routes of
//! `peer port-forward`.
//!
//! Invariants:
//!
//! - Only a client of a full node reaches another node. All other requests go to the local engine
//!   unchanged.
//! - A client that is no administrator enters only the containers of tasks, after the checks in
//!   `limits`.
//! - A container of the local engine takes precedence over a task with the same name.
//! - The task's node may be a hostile worker. It receives no credentials of the client, and cannot
//!   redirect the client.
//!
//! An *exec instance* is the engine's object for one `docker exec`.

mod audit;
pub(crate) mod forward;
mod limits;
mod marker;
mod network_ids;
mod proxy;
mod resolve;

pub(crate) use audit::RecentReads;
pub(crate) use network_ids::with_cluster_network_ids;

use crate::caller::Caller;
use crate::response::{ApiError, ApiResult};
use crate::{Api, request};
use axum::extract::{ConnectInfo, Request};
use peer_core::view::TaskView;
use peer_model::engine::LABEL_TASK;
use peer_model::ids::NodeId;
use peer_model::record::RevisionId;
use peer_model::spec::ServiceSpec;
use peer_operations::agent_handle::{current_limits, relaying_worker};
use peer_operations::containers::route::{Operation, Route};
use peer_operations::containers::{InspectedContainer, inspect};
use peer_operations::engine_proxy::FetchError;
use proxy::proxy_to_node;
use std::sync::Arc;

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
    /// `None` for an exec instance, which was checked and audited when it was created.
    task: Option<TaskOfContainer>,
}

/// The task that a container belongs to.
struct TaskOfContainer {
    /// The service, the slot and the id.
    name: String,
    revision: RevisionId,
    spec: Option<Arc<ServiceSpec>>,
}

impl TaskOfContainer {
    fn new(name: String, view: &TaskView) -> Self {
        Self {
            name,
            revision: view.task.revision,
            spec: view.spec.clone(),
        }
    }
}

/// Returns whether a route can concern a container on another node.
pub(crate) fn is_route(method: &str, segments: &[&str]) -> bool {
    Route::parse(method, segments).is_some()
}

/// Audits a request for a task's container, and forwards it unless the local engine has that
/// container.
pub(crate) async fn dispatch(api: &Api, segments: &[&str], mut request: Request) -> Dispatched {
    let caller = request.extensions().get::<ConnectInfo<Caller>>();
    if !caller.is_some_and(|caller| caller.reaches_tasks()) || api.agent.is_worker() {
        return Dispatched::Local(request);
    }
    let certificate = caller.and_then(|caller| caller.certificate.clone());
    let Some(route) = Route::parse(request.method().as_str(), segments) else {
        return Dispatched::Local(request);
    };

    let detail = match audit::read_detail(route.operation, &mut request).await {
        Ok(detail) => detail,
        Err(error) => return Dispatched::Response(Err(error)),
    };

    let is_restricted = current_limits().is_some();
    if is_restricted
        && let Err(error) = limits::restrict_request(route.operation, &mut request).await
    {
        return Dispatched::Response(Err(error));
    }

    if route.operation == Operation::CreateExec
        && let Some(client) = certificate
        && let Err(error) = marker::add(&client.name, &mut request).await
    {
        return Dispatched::Response(Err(error));
    }

    // A relayed client has no access to this node's engine, and a restricted one may have none.
    let lacks_access = relaying_worker().is_some() || (is_restricted && api.engine.is_none());
    let error = match locate(api, route, &detail).await {
        Ok(Some(destination)) => {
            let response = proxy_to_node(api, route, destination, &detail, request).await;
            return Dispatched::Response(response);
        }
        Ok(None) if lacks_access => route.not_found().into(),
        Ok(None) => return Dispatched::Local(request),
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
        return locate_exec_instance(api, route.reference).await;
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

    let destination = resolve::find(api, route).await?;
    if let Some(task) = destination.as_ref().and_then(|it| it.task.as_ref())
        && !limits::only_observes(route.operation)
    {
        limits::check_entry(api, task).await?;
    }
    Ok(destination)
}

/// Parses `ID-NODE` and the client's tag, which `proxy_to_node` has made of an exec instance's id.
async fn locate_exec_instance(api: &Api, reference: &str) -> Result<Option<Destination>, ApiError> {
    let Some((id, rest)) = reference.split_once('-') else {
        return Ok(None);
    };

    let node = rest.strip_suffix(&limits::exec_tag(api, id).await?);
    Ok(node
        .and_then(|node| node.parse().ok())
        .map(|node| Destination {
            node,
            id: id.to_owned(),
            task: None,
        }))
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

//! The routes of `peer port-forward`: `GET` and `POST /peer/forward/{target}`.
//!
//! Each connection selects its own task, so a client that reconnects follows an update. The routes
//! need no quorum.

use super::resolve::MAX_SERVICE_NAME_DOTS;
use super::{TaskOfContainer, audit, limits};
use crate::request::ParsedRequest;
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, lookup};
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use peer_core::io::ContainerAccess;
use peer_core::view::TaskView;
use peer_io_util::task;
use peer_model::ids::{NodeId, TaskId};
use peer_model::tasks::{Slot, TaskPhase};
use peer_operations::containers::{Duplex, MAX_FORWARDS, TaskPort, copy_both_ways};
use peer_operations::engine_proxy::UpgradeTracker;
use peer_operations::{Selection, Snapshot, SnapshotScope};
use std::io;
use std::net::SocketAddr;
use std::num::NonZeroU16;

const SCOPE: SnapshotScope = SnapshotScope {
    services: true,
    tasks: true,
    ..SnapshotScope::NODES
};

/// The task that receives a connection.
struct SelectedTask {
    id: TaskId,
    /// The service, the slot and the id.
    name: String,
    node: NodeId,
    hostname: String,
    addr: SocketAddr,
}

/// Handles `GET /peer/forward/{target}`, which checks that the target has a running task.
pub async fn check(api: &Api, target: &str) -> ApiResult {
    select(api, target).await?;
    Ok(response::no_content())
}

/// Handles `POST /peer/forward/{target}?port=PORT`, which upgrades to a connection to that port.
pub async fn connect(api: &Api, target: &str, mut request: Request) -> ApiResult {
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    let tracker = request.extensions_mut().remove::<UpgradeTracker>();
    let call = ParsedRequest::read(request).await?;

    let port = parse_port(call.query.text("port").unwrap_or_default())?;
    let Some(upgrade) = upgrade else {
        return Err(ApiError::invalid(
            "this route needs the headers `Connection: Upgrade` and `Upgrade: tcp`",
        ));
    };
    let Some(forwards) = &api.deps.forwards else {
        return Err(ApiError::unsupported("this agent forwards no ports"));
    };
    let Some(permit) = forwards.reserve() else {
        return Err(ApiError::unavailable(format!(
            "this node already forwards {MAX_FORWARDS} connections (MAX_FORWARDS): close some, or \
             use another node"
        )));
    };

    // The audit entry comes first, so that an attempt on a closed port has one too.
    let task = select(api, target).await?;
    let access = ContainerAccess::PortForward;
    audit::record_access(api, access, &task.name, &port.to_string()).await?;

    let task_port = TaskPort {
        task: task.id,
        port,
    };
    let connected = forwards.connect(task.node, task.addr, task_port).await;
    let connection = connected.map_err(|error| {
        ApiError::unavailable(format!(
            "cannot connect to port {port} of {} on {}: {error}",
            audit::slot_name(&task.name),
            task.hostname
        ))
    })?;

    let stop = api.stop.clone();
    task::spawn(async move {
        let _permit = permit;
        stop.run_until_cancelled(relay(upgrade, connection, tracker))
            .await;
    });

    let headers = [(header::CONNECTION, "Upgrade"), (header::UPGRADE, "tcp")];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

fn parse_port(text: &str) -> Result<u16, ApiError> {
    text.parse().map(NonZeroU16::get).map_err(|_| {
        ApiError::invalid(format!(
            "invalid port {text:?}: expected a number from 1 to 65535"
        ))
    })
}

/// Copies data until the connection has ended, or until the client's certificate is revoked.
async fn relay(client: OnUpgrade, task: Box<dyn Duplex>, tracker: Option<UpgradeTracker>) {
    let revoked = tracker
        .as_ref()
        .map(|tracker| tracker.cancel.clone())
        .unwrap_or_default();

    let copying = async {
        let client = TokioIo::new(client.await.map_err(io::Error::other)?);
        copy_both_ways(client, task).await
    };
    if let Some(Err(error)) = revoked.run_until_cancelled(copying).await {
        tracing::debug!(%error, "forwarded connection failed");
    }
}

/// Selects a task of `SERVICE`, `SERVICE.SLOT` or `SERVICE.NODE`.
async fn select(api: &Api, target: &str) -> Result<SelectedTask, ApiError> {
    // The names of services and nodes may contain dots, so the longest name of a service wins.
    let splits = target
        .match_indices('.')
        .take(MAX_SERVICE_NAME_DOTS)
        .map(|(end, _)| target[..end].to_owned());
    let names: Vec<String> = splits.chain([target.to_owned()]).collect();
    let selection = Selection::Services(names.clone());
    let snapshot = api.agent.select(SCOPE, selection).await?;

    let name = names
        .iter()
        .rfind(|name| lookup::service(&snapshot, name).is_ok())
        .map_or(target, String::as_str);
    let service = &lookup::service(&snapshot, name)?.service;
    // The `SLOT` or `NODE` after the service's name, if the target has one.
    let suffix = target.get(name.len() + 1..);

    // Prefer a task that is not being stopped, then a running one, and then the lowest slot.
    let best = snapshot
        .tasks
        .iter()
        .filter(|view| view.task.service == service.id && can_accept(view))
        .filter(|view| suffix.is_none_or(|suffix| is_in_place(&snapshot, view, suffix)))
        .min_by_key(|view| (view.task.must_stop(), !view.is_running(), view.task.slot));

    if let Some(view) = best {
        let name = view.task.name(&view.service_name);
        limits::check_entry(api, &TaskOfContainer::new(name, view)).await?;
    }

    best.and_then(|view| locate(&snapshot, view))
        .ok_or_else(|| {
            ApiError::unavailable(format!(
                "{target} has no running task: see peer service ps {}",
                service.name
            ))
        })
}

/// Returns whether a task has a container that may accept connections. It may not be ready yet.
fn can_accept(view: &TaskView) -> bool {
    // A task with a `run` belongs to a job, such as a pre-start hook or a one-off command, and must
    // not receive the service's connections. A `stale_reason` means that the status may be
    // outdated, as on a node that is down.
    if view.task.run.is_some() || view.stale_reason.is_some() {
        return false;
    }

    let phase = view.status.as_ref().map(|status| status.phase);
    view.is_running() || phase == Some(TaskPhase::Starting)
}

/// Returns whether `place` is the number of the task's slot, or else names the task's node.
fn is_in_place(snapshot: &Snapshot, view: &TaskView, place: &str) -> bool {
    if let Ok(number) = place.parse() {
        return view.task.slot == Slot::Replica(number);
    }

    lookup::node(snapshot, place).is_ok_and(|node| view.task.node == Some(node.id))
}

fn locate(snapshot: &Snapshot, view: &TaskView) -> Option<SelectedTask> {
    let node = view.task.node?;
    let description = snapshot.node(node)?.description.as_ref()?;

    Some(SelectedTask {
        id: view.task.id,
        name: view.task.name(&view.service_name),
        node,
        hostname: description.hostname.clone(),
        addr: description.addr,
    })
}

//! Handlers for `/peer/volumes`. Docker's `/volumes` is forwarded to the local engine.
//!
//! A *transfer* moves, imports or exports a volume's data.
//!
//! This file has the handlers for transfers. `list` reads the volumes of all nodes, `unbind`
//! removes a binding, and `deletion` deletes the data too. `standby` describes standby volumes.
//! `anonymous` adopts the volumes of Swarm's tasks.

pub(crate) mod anonymous;
mod deletion;
pub(crate) mod export;
mod list;
pub(crate) mod provenance;
pub(super) mod standby;
mod unbind;

pub use deletion::{delete, list_deletions, plan_deletion};
pub use list::{inspect, list};
pub use unbind::unbind;

use crate::request::{ParsedRequest, Query};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, lookup};
use axum::extract::Request;
use axum::http::HeaderMap;
use axum::http::header::CONTENT_LENGTH;
use axum::response::Response;
use futures_util::stream;
use list::find_listed;
use peer_api_types::{TransferStage, VolumeProgress};
use peer_core::io::{RequestError, ResourceKind};
use peer_core::view::VolumeView;
use peer_io_util::task;
use peer_model::ids::NodeId;
use peer_model::volumes::is_valid_volume_name;
use peer_operations::volumes::VolumeError;
use peer_operations::volumes::transfer::{self, ExportItem, Transfer, TransferReport};
use peer_operations::{Snapshot, SnapshotScope};
use std::sync::Arc;
use tokio::sync::mpsc;

/// Handles `GET /peer/nodes/ID/volume-moves`.
pub async fn plan_drain(api: &Api, node: &str) -> ApiResult {
    let snapshot = api.agent.snapshot(SnapshotScope::ALL).await?;
    let node = lookup::node(&snapshot, node)?.id;
    response::ok(&transfer::plan_drain(&api.deps.volumes, &snapshot, node).await?)
}

/// Handles `POST /peer/volumes/NAME/move`.
pub async fn move_to_node(api: &Arc<Api>, name: &str, call: &ParsedRequest) -> ApiResult {
    let snapshot = api.agent.snapshot(SnapshotScope::ALL).await?;

    // With `from`, a volume that is no longer on that node needs no move.
    let from = node_parameter(&snapshot, &call.query, "from")?;
    let bound_to = snapshot.volume(name).map(|view| view.binding.node);
    if let (Some(from), Some(node)) = (from, bound_to)
        && from != node
    {
        return response::ok(&VolumeProgress {
            stage: TransferStage::Done,
            volume: name.to_owned(),
            hostname: snapshot.hostname(node),
            ..Default::default()
        });
    }

    // `no-copy` changes only the binding. It accepts an unbound volume, so that a release can be
    // undone.
    let no_copy = call.query.flag("no-copy");
    if !no_copy {
        binding(api, &snapshot, name).await?;
    }

    let replace = call.query.flag("replace");
    let node = node_parameter(&snapshot, &call.query, "node")?;
    if replace && no_copy {
        return Err(ApiError::invalid("replace and no-copy cannot be combined"));
    }
    if node.is_none() && (replace || no_copy) {
        return Err(ApiError::invalid(
            "replace and no-copy require the parameter node",
        ));
    }

    let transfer = match node {
        Some(node) if no_copy => {
            Transfer::plan_rebind(&api.deps.volumes, &snapshot, name, node).await?
        }
        node => Transfer::plan_move(&api.deps.volumes, &snapshot, name, node, replace).await?,
    };
    Ok(progress_response(
        transfer.start(api.deps.volumes.clone(), Vec::new()),
    ))
}

/// Handles `POST /peer/volumes/NAME/failover`.
pub async fn fail_over(api: &Arc<Api>, name: &str, call: &ParsedRequest) -> ApiResult {
    let snapshot = api.agent.snapshot(SnapshotScope::ALL).await?;
    binding(api, &snapshot, name).await?;

    let node = node_parameter(&snapshot, &call.query, "node")?;
    let force = call.query.flag("force");
    let transfer = Transfer::plan_failover(&api.deps.volumes, &snapshot, name, node, force).await?;
    Ok(progress_response(
        transfer.start(api.deps.volumes.clone(), Vec::new()),
    ))
}

/// Handles `POST /peer/volumes/NAME/import`. The body is a tar archive of any size.
pub async fn import(api: &Arc<Api>, name: &str, request: Request) -> ApiResult {
    let (parts, body) = request.into_parts();
    let mut upload = crate::request::upload(body);
    let planning = async {
        if !is_valid_volume_name(name) {
            return Err(ApiError::from(RequestError::InvalidVolumeName));
        }

        let query = Query::from_uri(&parts.uri)?;
        let snapshot = api.agent.snapshot(SnapshotScope::ALL).await?;
        let node = node_parameter(&snapshot, &query, "node")?;
        let replace = query.flag("replace");
        let bytes = archive_bytes(&query, &parts.headers)?;
        let transfer =
            Transfer::plan_import(&api.deps.volumes, &snapshot, name, node, replace, bytes).await?;
        transfer.check_upload(&mut upload).await?;
        Ok(transfer)
    };

    match planning.await {
        Ok(transfer) => {
            let reports = transfer.start(api.deps.volumes.clone(), vec![upload]);
            Ok(progress_response(reports))
        }
        Err(error) => {
            task::spawn(peer_operations::discard_upload(upload));
            Err(error)
        }
    }
}

/// Returns the size of an import's archive, or 0 if the client has not stated it.
fn archive_bytes(query: &Query, headers: &HeaderMap) -> Result<u64, ApiError> {
    let length = headers
        .get(CONTENT_LENGTH)
        .and_then(|value| value.to_str().ok());

    let text = query.text("size").or(length).unwrap_or("0");
    text.parse()
        .map_err(|_| ApiError::invalid("size: expected a number of bytes"))
}

/// Handles `POST /peer/volumes/NAME/export`.
pub async fn export(api: &Arc<Api>, name: &str, call: &ParsedRequest) -> ApiResult {
    let snapshot = api.agent.snapshot(SnapshotScope::ALL).await?;
    binding(api, &snapshot, name).await?;

    let mut items = transfer::start_export(
        api.deps.volumes.clone(),
        &snapshot,
        name,
        call.query.flag("live"),
    )
    .await?;

    let parts = stream::poll_fn(move |context| {
        items
            .poll_recv(context)
            .map(|item| or_stopped(item).transpose())
    });
    export::respond(call, "application/x-tar", parts).await
}

/// Converts the end of an export's channel to an error. A complete export ends with its own item.
fn or_stopped(item: Option<ExportItem>) -> ExportItem {
    item.unwrap_or(Err(VolumeError::Request(RequestError::Stopping)))
}

/// Builds the response that streams the reports of a transfer.
pub fn progress_response(reports: mpsc::Receiver<TransferReport>) -> Response {
    response::json_lines(reports, |report| VolumeProgress {
        error: report.error.map(|error| *ApiError::from(error).body),
        ..report.progress
    })
}

/// Resolves the query parameter `key` as a node, if it is present.
pub(super) fn node_parameter(
    snapshot: &Snapshot,
    query: &Query,
    key: &str,
) -> Result<Option<NodeId>, ApiError> {
    match query.text(key) {
        Some(reference) => Ok(Some(lookup::node(snapshot, reference)?.id)),
        None => Ok(None),
    }
}

/// Returns the binding of a volume. The error distinguishes an unbound volume from an unknown one.
pub(super) async fn binding<'a>(
    api: &Api,
    snapshot: &'a Snapshot,
    name: &str,
) -> Result<&'a VolumeView, ApiError> {
    if let Some(view) = snapshot.volume(name) {
        return Ok(view);
    }

    if find_listed(api, snapshot, name).await.is_some() {
        return Err(VolumeError::NotBound(name.to_owned()).into());
    }
    Err(RequestError::not_found(ResourceKind::Volume, name).into())
}

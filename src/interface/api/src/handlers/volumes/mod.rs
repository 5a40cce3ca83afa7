//! Handlers for `/peer/volumes`. Docker's `/volumes` is forwarded to the local engine.
//!
//! Each engine may have a *copy* of a volume. A *binding* is the cluster's record of the node that
//! has the volume's data, which keeps the volume's tasks on that node. To *release* a volume is to
//! remove its binding. A *transfer* moves or imports a volume's data.

pub(crate) mod export;

use crate::request::{ParsedRequest, Query};
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, lookup, passthrough};
use axum::extract::Request;
use axum::http::HeaderMap;
use axum::http::header::CONTENT_LENGTH;
use axum::response::Response;
use futures_util::{StreamExt, stream};
use peer_api_types::{
    TransferStage, Volume, VolumeCopy, VolumeList, VolumeProgress, VolumeState, Warning,
    WarningCode,
};
use peer_core::io::{Request as CoreRequest, RequestError, ResourceKind, VolumeChange};
use peer_core::view::{NodeView, VolumeView};
use peer_engine::volumes::{CopyState, LocalVolume};
use peer_io_util::task;
use peer_model::ids::NodeId;
use peer_model::nodes::Availability;
use peer_model::volumes::is_valid_volume_name;
use peer_operations::engine_proxy::EngineProxy;
use peer_operations::volumes::transfer::{self, ExportItem, Transfer, TransferReport};
use peer_operations::volumes::{Endpoint, VolumeError, mounted_names};
use peer_operations::{Snapshot, SnapshotScope};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

/// The number of nodes that are queried at the same time.
const MAX_CONCURRENT_QUERIES: usize = 64;
/// Nodes that have not responded after this time are reported as unreachable.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// Handles `GET /peer/volumes`. With `node`, lists only that node's bindings and queries no engine.
pub async fn list(api: &Api, call: &ParsedRequest) -> ApiResult {
    let snapshot = api.agent.snapshot(SnapshotScope::ALL).await?;
    let Some(node) = node_parameter(&snapshot, &call.query, "node")? else {
        let mut list = collect(api, &snapshot).await;
        list.volumes.retain(concerns_cluster);
        return response::ok(&list);
    };

    let bound = snapshot
        .volumes
        .iter()
        .filter(|view| view.binding.node == node);
    response::ok(&VolumeList {
        volumes: bound.map(render).collect(),
        unreachable: Vec::new(),
    })
}

/// Handles `GET /peer/volumes/NAME`.
pub async fn inspect(api: &Api, name: &str) -> ApiResult {
    let snapshot = api.agent.snapshot(SnapshotScope::ALL).await?;
    match find_listed(api, &snapshot, name).await {
        Some(volume) => response::ok(&volume),
        None => Err(RequestError::not_found(ResourceKind::Volume, name).into()),
    }
}

/// Returns the entry for the volume `name` in the list of all nodes' volumes.
async fn find_listed(api: &Api, snapshot: &Snapshot, name: &str) -> Option<Volume> {
    let list = collect(api, snapshot).await;
    list.volumes.into_iter().find(|volume| volume.name == name)
}

fn render(view: &VolumeView) -> Volume {
    let binding = &view.binding;
    let status = view.backup.as_ref();
    let failure = status.and_then(|status| status.failure.as_ref());

    Volume {
        name: binding.name.clone(),
        state: match binding.stopping_hold() {
            Some(_) => VolumeState::Held,
            None if !view.is_available => VolumeState::Unavailable,
            None if view.is_missing => VolumeState::Missing,
            None => VolumeState::Bound,
        },
        node_id: binding.node.to_string(),
        hostname: view.hostname.clone(),
        activity: binding
            .hold
            .map(|hold| hold.purpose.participle().to_owned())
            .unwrap_or_default(),
        services: view.services.iter().cloned().collect(),
        copies: Vec::new(),
        last_backup: status
            .and_then(|status| Some(status.success.as_ref()?.to_api(&status.target))),
        last_backup_error: failure
            .map(|failure| failure.reason.clone())
            .unwrap_or_default(),
    }
}

/// Combines the bindings with the volumes on all engines.
async fn collect(api: &Api, snapshot: &Snapshot) -> VolumeList {
    let mut volumes: BTreeMap<String, Volume> = snapshot
        .volumes
        .iter()
        .map(|view| (view.binding.name.clone(), render(view)))
        .collect();

    let deadline = Instant::now() + LIST_TIMEOUT;
    let queries: Vec<_> = snapshot
        .nodes
        .iter()
        .map(|node| async move { (node.id, list_node(api, snapshot, node, deadline).await) })
        .collect();
    let mut responses = stream::iter(queries).buffer_unordered(MAX_CONCURRENT_QUERIES);

    let mut unreachable = Vec::new();
    while let Some((node, listed)) = responses.next().await {
        let hostname = snapshot.hostname(node);
        let Some(listed) = listed else {
            unreachable.push(hostname);
            continue;
        };
        for local in listed.volumes {
            add_copy(&mut volumes, local, node, &hostname);
        }
        update_missing(&mut volumes, node, &listed.lost);
    }
    unreachable.sort();

    for service in snapshot.listed_services() {
        for name in mounted_names(service) {
            if let Some(volume) = volumes.get_mut(&name) {
                volume.services.push(service.service.name.clone());
            }
        }
    }

    let mut volumes: Vec<Volume> = volumes.into_values().collect();
    for volume in &mut volumes {
        volume.services.sort();
        volume.services.dedup();
        volume.copies.sort_by(|a, b| a.hostname.cmp(&b.hostname));
    }

    VolumeList {
        volumes,
        unreachable,
    }
}

/// The volumes on one node's engine.
struct NodeVolumes {
    volumes: Vec<LocalVolume>,
    /// The names of the volumes that are bound to the node, and whose data it no longer has.
    lost: Vec<String>,
}

/// Returns the volumes on a node's engine, or `None` if the node does not respond by `deadline`.
async fn list_node(
    api: &Api,
    snapshot: &Snapshot,
    node: &NodeView,
    deadline: Instant,
) -> Option<NodeVolumes> {
    let endpoint = Endpoint::of(node)?;
    let listing = transfer::list(&api.deps.volumes, &endpoint);
    let volumes = timeout_at(deadline, listing).await.ok()?.ok()?;

    let has_bindings = snapshot
        .volumes
        .iter()
        .any(|view| view.binding.node == node.id);
    let mut lost = Vec::new();
    if has_bindings {
        let checking = transfer::losses(&api.deps.volumes, &endpoint);
        lost.extend(timeout_at(deadline, checking).await.ok()?.ok()?.into_keys());
    }

    Some(NodeVolumes { volumes, lost })
}

/// Adds one node's copy of a volume, and the services whose containers run on it.
fn add_copy(
    volumes: &mut BTreeMap<String, Volume>,
    local: LocalVolume,
    node: NodeId,
    hostname: &str,
) {
    let volume = volumes.entry(local.name.clone()).or_insert_with(|| Volume {
        name: local.name,
        state: VolumeState::Unbound,
        ..Volume::default()
    });

    volume.copies.push(VolumeCopy {
        node_id: node.to_string(),
        hostname: hostname.to_owned(),
        driver: local.settings.driver,
        in_use: local.users.iter().any(|user| user.is_running),
        incomplete: local.copy == Some(CopyState::Incomplete),
    });

    let running = local.users.into_iter().filter(|user| user.is_running);
    volume
        .services
        .extend(running.filter_map(|user| user.service));
}

/// Sets which of the volumes that are bound to `node` are missing. The node has just reported them
/// as `lost`, which is newer than its record. A held or unavailable volume keeps its state.
fn update_missing(volumes: &mut BTreeMap<String, Volume>, node: NodeId, lost: &[String]) {
    let node_id = node.to_string();
    for volume in volumes.values_mut() {
        let is_usable = matches!(volume.state, VolumeState::Bound | VolumeState::Missing);
        if is_usable && volume.node_id == node_id {
            volume.state = if lost.contains(&volume.name) {
                VolumeState::Missing
            } else {
                VolumeState::Bound
            };
        }
    }
}

/// Returns whether a volume is bound, is used by a service, or was left behind by a transfer.
fn concerns_cluster(volume: &Volume) -> bool {
    volume.state != VolumeState::Unbound
        || !volume.services.is_empty()
        || volume.copies.iter().any(|copy| copy.incomplete)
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

/// Checks that a release neither disturbs a working task nor lets it start on an old copy.
async fn check_release(
    api: &Api,
    snapshot: &Snapshot,
    view: &VolumeView,
) -> Result<(), VolumeError> {
    let volume = view.binding.name.clone();
    let node = view.binding.node;

    let is_not_drained = snapshot
        .node(node)
        .is_some_and(|node| node.spec.availability != Availability::Drain);
    let listed = find_listed(api, snapshot, &volume).await;
    let is_missing = listed
        .as_ref()
        .is_some_and(|listed| listed.state == VolumeState::Missing);
    if view.is_available && is_not_drained && !is_missing {
        return Err(VolumeError::ReleaseOfAvailable {
            volume,
            host: view.hostname.clone(),
        });
    }

    let other_hosts: Vec<String> = listed
        .into_iter()
        .flat_map(|listed| listed.copies)
        .filter(|copy| !copy.incomplete && copy.node_id != node.to_string())
        .map(|copy| copy.hostname)
        .collect();
    if !other_hosts.is_empty() {
        return Err(VolumeError::ReleaseWithCopies {
            volume,
            hosts: other_hosts.join(", "),
        });
    }

    Ok(())
}

/// Handles `POST /peer/volumes/NAME/release`.
pub async fn release(api: &Api, name: &str, call: &ParsedRequest) -> ApiResult {
    let snapshot = api.agent.snapshot(SnapshotScope::ALL).await?;
    let view = binding(api, &snapshot, name).await?;
    if !call.query.flag("force") {
        check_release(api, &snapshot, view).await?;
    }

    let mut receipt = api.agent.request(release_request(view)).await?;
    let warning = Warning::new(WarningCode::General, release_warning(view, &snapshot));
    receipt.warnings.push(warning);
    response::updated(receipt)
}

/// Describes the effect of a release, and how to undo it.
fn release_warning(view: &VolumeView, snapshot: &Snapshot) -> String {
    let name = &view.binding.name;
    let hostname = &view.hostname;
    let effect = format!(
        "a task may now get an empty volume {name}, and completed migrations do not run again by \
         themselves"
    );
    if view.is_missing || snapshot.node(view.binding.node).is_none() {
        return effect;
    }

    format!(
        "{effect}; the old data stays on {hostname}, and `peer volume move --no-copy {name} \
         {hostname}` returns to it"
    )
}

fn release_request(view: &VolumeView) -> CoreRequest {
    CoreRequest::UpdateVolumes {
        volumes: vec![(view.binding.name.clone(), Some(view.index))],
        change: VolumeChange::Release,
    }
}

/// Handles `DELETE /volumes/NAME`. An operator who removes an unused volume by its name gives up
/// the data, so its binding is released too.
pub async fn remove_from_engine(
    api: &Api,
    engine: &EngineProxy,
    name: &str,
    request: Request,
) -> ApiResult {
    let response = passthrough::forward(engine, request).await?;
    if !response.status().is_success() || api.agent.is_worker() {
        return Ok(response);
    }

    // The removal has succeeded either way. A binding that stays is reported as missing.
    if let Err(error) = release_if_unused(api, name).await {
        tracing::info!(volume = name, ?error, "the removed volume stays bound");
    }
    Ok(response)
}

/// Releases a volume if it is bound to this node, and no service uses it.
async fn release_if_unused(api: &Api, name: &str) -> Result<(), ApiError> {
    let snapshot = api.agent.snapshot(SnapshotScope::ALL).await?;
    let Some(view) = snapshot.volume(name) else {
        return Ok(());
    };
    if view.binding.node != snapshot.cluster.node {
        return Ok(());
    }

    // This includes a service that is scaled to zero.
    if !view.services.is_empty() {
        return Ok(());
    }

    check_release(api, &snapshot, view).await?;
    api.agent.request(release_request(view)).await?;
    Ok(())
}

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

    // `no-copy` accepts an unbound volume, so that a release can be undone.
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

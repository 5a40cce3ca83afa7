//! Handlers for `/peer/volumes`. Docker's `/volumes` is forwarded to the local engine.

use crate::backend::SnapshotScope;
use crate::request::{ParsedRequest, Query};
use crate::response::{self, ApiError, ApiResult};
use crate::volumes::transfer::{self, Transfer};
use crate::volumes::{Endpoint, VolumeError, mounted_names};
use crate::{Api, Snapshot, lookup};
use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use futures_util::{StreamExt, stream};
use peer_api_types::{TransferStage, Volume, VolumeCopy, VolumeList, VolumeProgress, VolumeState};
use peer_core::io::{Request as CoreRequest, RequestError, ResourceKind, VolumeChange};
use peer_core::view::{NodeView, VolumeView};
use peer_engine::volumes::CopyState;
use peer_model::ids::NodeId;
use peer_model::node::Availability;
use peer_model::volume::is_valid_volume_name;
use std::collections::{BTreeMap, BTreeSet};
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
    let snapshot = api.backend.snapshot(SnapshotScope::ALL).await?;
    let Some(node) = node_parameter(&snapshot, &call.query, "node")? else {
        return response::ok(&collect(api, &snapshot).await);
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
    let snapshot = api.backend.snapshot(SnapshotScope::ALL).await?;
    let volume = collect(api, &snapshot)
        .await
        .volumes
        .into_iter()
        .find(|volume| volume.name == name);
    response::ok(&volume.ok_or_else(|| RequestError::not_found(ResourceKind::Volume, name))?)
}

fn render(view: &VolumeView) -> Volume {
    let binding = &view.binding;
    Volume {
        name: binding.name.clone(),
        state: match binding.hold {
            Some(_) => VolumeState::Held,
            None if view.is_available => VolumeState::Bound,
            None => VolumeState::Unavailable,
        },
        node_id: binding.node.to_string(),
        hostname: view.hostname.clone(),
        activity: binding
            .hold
            .map(|hold| hold.purpose.participle().to_owned())
            .unwrap_or_default(),
        services: view.services.iter().cloned().collect(),
        copies: Vec::new(),
    }
}

/// Combines the bindings with the volumes on all engines. Omits volumes that no service uses.
async fn collect(api: &Api, snapshot: &Snapshot) -> VolumeList {
    let mut volumes: BTreeMap<String, Volume> = snapshot
        .volumes
        .iter()
        .map(|view| (view.binding.name.clone(), render(view)))
        .collect();
    let deadline = Instant::now() + LIST_TIMEOUT;
    let query = |node: &NodeView| {
        let (id, endpoint) = (node.id, Endpoint::of(node));
        async move {
            (
                id,
                async {
                    timeout_at(deadline, transfer::list(api, &endpoint?))
                        .await
                        .ok()?
                        .ok()
                }
                .await,
            )
        }
    };
    let queries: Vec<_> = snapshot.nodes.iter().map(query).collect();
    let mut responses = stream::iter(queries).buffer_unordered(MAX_CONCURRENT_QUERIES);
    let mut unreachable = Vec::new();
    while let Some((node, listed)) = responses.next().await {
        let hostname = snapshot.hostname(node);
        let Some(listed) = listed else {
            unreachable.push(hostname);
            continue;
        };
        for local in listed {
            let volume = volumes.entry(local.name.clone()).or_insert_with(|| Volume {
                name: local.name,
                state: VolumeState::Unbound,
                ..Volume::default()
            });
            volume.copies.push(VolumeCopy {
                node_id: node.to_string(),
                hostname: hostname.clone(),
                driver: local.settings.driver,
                in_use: local.users.iter().any(|user| user.is_running),
                incomplete: local.copy == Some(CopyState::Incomplete),
            });
            volume.services.extend(
                local
                    .users
                    .into_iter()
                    .filter(|user| user.is_running)
                    .filter_map(|user| user.service),
            );
        }
    }
    for service in &snapshot.services {
        for name in mounted_names(service) {
            volumes
                .entry(name.to_owned())
                .and_modify(|volume| volume.services.push(service.service.name.clone()));
        }
    }
    let mut volumes: Vec<Volume> = volumes.into_values().collect();
    volumes.retain(|volume| {
        volume.state != VolumeState::Unbound
            || !volume.services.is_empty()
            || volume.copies.iter().any(|copy| copy.incomplete)
    });
    for volume in &mut volumes {
        volume.services = BTreeSet::from_iter(volume.services.drain(..))
            .into_iter()
            .collect();
        volume.copies.sort_by(|a, b| a.hostname.cmp(&b.hostname));
    }
    unreachable.sort();
    VolumeList {
        volumes,
        unreachable,
    }
}

fn node_parameter(
    snapshot: &Snapshot,
    query: &Query,
    key: &str,
) -> Result<Option<NodeId>, ApiError> {
    query
        .text(key)
        .map(|reference| Ok(lookup::node(snapshot, reference)?.id))
        .transpose()
}

/// Returns the binding of a volume. The error distinguishes an unbound volume from an unknown one.
async fn binding<'a>(
    api: &Api,
    snapshot: &'a Snapshot,
    name: &str,
) -> Result<&'a VolumeView, ApiError> {
    if let Some(view) = snapshot.volume(name) {
        return Ok(view);
    }
    if collect(api, snapshot)
        .await
        .volumes
        .iter()
        .any(|volume| volume.name == name)
    {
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
    let (volume, node) = (view.binding.name.clone(), view.binding.node);
    if view.is_available
        && snapshot
            .node(node)
            .is_some_and(|node| node.spec.availability != Availability::Drain)
    {
        return Err(VolumeError::ReleaseOfAvailable {
            volume,
            host: view.hostname.clone(),
        });
    }
    let listed = collect(api, snapshot)
        .await
        .volumes
        .into_iter()
        .filter(|listed| listed.name == volume);
    let others = listed
        .flat_map(|listed| listed.copies)
        .filter(|copy| !copy.incomplete && copy.node_id != node.to_string());
    let hosts: Vec<String> = others.map(|copy| copy.hostname).collect();
    if hosts.is_empty() {
        Ok(())
    } else {
        Err(VolumeError::ReleaseWithCopies {
            volume,
            hosts: hosts.join(", "),
        })
    }
}

/// Handles `POST /peer/volumes/NAME/release`.
pub async fn release(api: &Api, name: &str, call: &ParsedRequest) -> ApiResult {
    let snapshot = api.backend.snapshot(SnapshotScope::ALL).await?;
    let view = binding(api, &snapshot, name).await?;
    if !call.query.flag("force") {
        check_release(api, &snapshot, view).await?;
    }
    let request = CoreRequest::UpdateVolumes {
        volumes: vec![(name.to_owned(), Some(view.index))],
        change: VolumeChange::Release,
    };
    response::updated(api.backend.request(request).await?)
}

/// Handles `POST /peer/volumes/NAME/move`.
pub async fn move_to_node(api: &Arc<Api>, name: &str, call: &ParsedRequest) -> ApiResult {
    let snapshot = api.backend.snapshot(SnapshotScope::ALL).await?;
    let bound_to = snapshot.volume(name).map(|view| view.binding.node);
    if let (Some(from), Some(node)) = (node_parameter(&snapshot, &call.query, "from")?, bound_to)
        && from != node
    {
        let (volume, hostname) = (name.to_owned(), snapshot.hostname(node));
        return response::ok(&VolumeProgress {
            stage: TransferStage::Done,
            volume,
            hostname,
            ..Default::default()
        });
    }
    let (replace, no_copy) = (call.query.flag("replace"), call.query.flag("no-copy"));
    // `no-copy` accepts an unbound volume, so that a release can be undone.
    if !no_copy {
        binding(api, &snapshot, name).await?;
    }
    let invalid = |message: &str| Err(ApiError::new(StatusCode::BAD_REQUEST, message.to_owned()));
    let transfer = match node_parameter(&snapshot, &call.query, "node")? {
        _ if replace && no_copy => return invalid("replace and no-copy cannot be combined"),
        None if replace || no_copy => {
            return invalid("replace and no-copy require the parameter node");
        }
        Some(node) if no_copy => Transfer::plan_rebind(api, &snapshot, name, node).await?,
        node => Transfer::plan_move(api, &snapshot, name, node, replace).await?,
    };
    stream_progress(transfer.start(api.clone(), None))
}

/// Handles `POST /peer/volumes/NAME/import`. The body is a tar archive of any size.
pub async fn import(api: &Arc<Api>, name: &str, request: Request) -> ApiResult {
    let (parts, body) = request.into_parts();
    let mut upload = body.into_data_stream();
    let planning = async {
        if !is_valid_volume_name(name) {
            return Err(ApiError::from(RequestError::InvalidVolumeName));
        }
        let query = Query::from_uri(&parts.uri)?;
        let snapshot = api.backend.snapshot(SnapshotScope::ALL).await?;
        let node = node_parameter(&snapshot, &query, "node")?;
        let transfer =
            Transfer::plan_import(api, &snapshot, name, node, query.flag("replace")).await?;
        transfer.check_upload(&mut upload).await?;
        Ok(transfer)
    };
    match planning.await {
        Ok(transfer) => stream_progress(transfer.start(api.clone(), Some(upload))),
        Err(error) => {
            tokio::spawn(transfer::discard_upload(upload));
            Err(error)
        }
    }
}

/// Builds a response with one JSON object per line.
fn stream_progress(mut reports: mpsc::Receiver<VolumeProgress>) -> ApiResult {
    let lines = stream::poll_fn(move |context| reports.poll_recv(context));
    let lines = lines.map(|progress| serde_json::to_string(&progress).map(|line| line + "\n"));
    Ok((
        [(CONTENT_TYPE, "application/x-ndjson")],
        Body::from_stream(lines),
    )
        .into_response())
}

/// Handles `POST /peer/volumes/NAME/export`. After a failure, the response ends with an error of
/// the connection, so that a client cannot mistake it for a complete archive.
pub async fn export(api: &Arc<Api>, name: &str, call: &ParsedRequest) -> ApiResult {
    let snapshot = api.backend.snapshot(SnapshotScope::ALL).await?;
    binding(api, &snapshot, name).await?;
    let mut items =
        transfer::start_export(api.clone(), &snapshot, name, call.query.flag("live")).await?;
    let or_stopped =
        |item: Option<_>| item.unwrap_or(Err(VolumeError::Request(RequestError::Stopping)));
    // An error before the first part can still become an error response.
    let first = or_stopped(items.recv().await)?;
    let rest = stream::poll_fn(move |context| {
        items
            .poll_recv(context)
            .map(|item| or_stopped(item).transpose())
    });
    let parts = stream::iter(first.map(Ok)).chain(rest);
    Ok((
        [(CONTENT_TYPE, "application/x-tar")],
        Body::from_stream(parts),
    )
        .into_response())
}

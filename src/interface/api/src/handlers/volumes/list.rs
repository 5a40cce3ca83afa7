//! Handlers that list and inspect the volumes of all nodes.
//!
//! Each engine may have a *copy* of a volume. The list combines the bindings with the copies that
//! the engines report. A volume is *held* while an operation, such as a move, keeps its tasks
//! stopped.

use super::node_parameter;
use super::standby::{self, EngineName};
use crate::Api;
use crate::request::ParsedRequest;
use crate::response::{self, ApiResult};
use futures_util::{StreamExt, stream};
use peer_api_types::{Volume, VolumeCopy, VolumeList, VolumeState};
use peer_core::io::{RequestError, ResourceKind};
use peer_core::view::{NodeView, VolumeView};
use peer_engine::volumes::{CopyState, LocalVolume};
use peer_model::ids::NodeId;
use peer_operations::volumes::{Endpoint, mounted_names, transfer};
use peer_operations::{Snapshot, SnapshotScope};
use std::collections::BTreeMap;
use std::time::Duration;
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
pub(super) async fn find_listed(api: &Api, snapshot: &Snapshot, name: &str) -> Option<Volume> {
    let list = collect(api, snapshot).await;
    list.volumes.into_iter().find(|volume| volume.name == name)
}

/// Returns whether a volume is bound, is used by a service, or has a copy that was left behind.
fn concerns_cluster(volume: &Volume) -> bool {
    volume.state != VolumeState::Unbound
        || !volume.services.is_empty()
        || volume
            .copies
            .iter()
            .any(|copy| copy.incomplete || copy.kept)
}

/// Combines the bindings with the volumes on all engines.
async fn collect(api: &Api, snapshot: &Snapshot) -> VolumeList {
    let mut volumes: BTreeMap<String, Volume> = snapshot
        .volumes
        .iter()
        .map(|view| (view.binding.name.clone(), render(view)))
        .collect();

    let mut unreachable = Vec::new();
    for (node, listed) in list_nodes(api, snapshot).await {
        let Some(listed) = listed else {
            unreachable.push(snapshot.hostname(node));
            continue;
        };
        for local in listed.volumes {
            add_copy(&mut volumes, local, node, snapshot);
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

    // The engines list the volumes of all stacks. Without an answer, the agent has stopped.
    match api.agent.territory().await {
        Ok(None) => {}
        Ok(Some(territory)) => volumes.retain(|volume| territory.sees_volume(&volume.name)),
        Err(_) => volumes.clear(),
    }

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
pub(super) struct NodeVolumes {
    pub volumes: Vec<LocalVolume>,
    /// The names of the volumes that are bound to the node, and whose data it no longer has.
    lost: Vec<String>,
}

/// Returns the volumes on the engine of each node, or `None` for one that does not respond.
pub(super) async fn list_nodes(
    api: &Api,
    snapshot: &Snapshot,
) -> Vec<(NodeId, Option<NodeVolumes>)> {
    let deadline = Instant::now() + LIST_TIMEOUT;
    let queries: Vec<_> = snapshot
        .nodes
        .iter()
        .map(|node| async move { (node.id, list_node(api, snapshot, node, deadline).await) })
        .collect();

    let responses = stream::iter(queries).buffer_unordered(MAX_CONCURRENT_QUERIES);
    responses.collect().await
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
    snapshot: &Snapshot,
) {
    let engine_name = EngineName::parse(&local.name);
    let name = engine_name.volume;
    let binding = snapshot.volume(name).map(|view| &view.binding);

    let volume = volumes.entry(name.to_owned()).or_insert_with(|| Volume {
        name: name.to_owned(),
        state: VolumeState::Unbound,
        ..Volume::default()
    });

    volume.copies.push(VolumeCopy {
        node_id: node.to_string(),
        hostname: snapshot.hostname(node),
        driver: local.settings.driver,
        in_use: local.users.iter().any(|user| user.is_running),
        incomplete: local.copy == Some(CopyState::Incomplete),
        docker_volume: engine_name.in_docker(binding, node),
        kept: engine_name.is_kept(),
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
        standby: standby::render(view),
    }
}

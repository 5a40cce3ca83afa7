//! Selects the volumes that must move together, and the nodes that can take them.

use super::VolumeError;
use super::protocol::Endpoint;
use crate::Snapshot;
use peer_core::view::{NodeView, ServiceView, VolumeView};
use peer_model::ids::NodeId;
use peer_model::node::Liveness;
use peer_model::spec::MountKind;
use peer_model::task::Slot;
use peer_scheduler::{NodeInfo, PlacementRequest, Scheduler};
use std::collections::{BTreeMap, BTreeSet};

impl Endpoint {
    /// Returns the endpoint of a node, unless the node is down or has not described itself yet.
    pub fn of(node: &NodeView) -> Option<Self> {
        let description = node
            .description
            .as_ref()
            .filter(|_| node.liveness != Liveness::Down)?;
        Some(Self {
            node: node.id,
            addr: description.addr,
            host: description.hostname.clone(),
        })
    }

    /// Returns the endpoint of the node that `volume` is bound to.
    pub fn of_volume(snapshot: &Snapshot, volume: &str) -> Result<Self, VolumeError> {
        let view = snapshot
            .volume(volume)
            .ok_or_else(|| VolumeError::NotBound(volume.to_owned()))?;
        let (volume, host) = (volume.to_owned(), view.hostname.clone());
        match snapshot.node(view.binding.node) {
            Some(node) => Self::of(node).ok_or(VolumeError::SourceDown { volume, host }),
            None => Err(VolumeError::SourceRemoved { volume, host }),
        }
    }
}

/// Returns the names of the volumes in a service's spec. Their templates are not expanded.
pub fn mounted_names(service: &ServiceView) -> impl Iterator<Item = &str> {
    let mounts = service.spec.task.container.mounts.iter();
    mounts
        .filter(|mount| mount.kind == MountKind::Volume)
        .filter_map(|mount| mount.source.as_deref())
}

/// Returns the services that use a bound volume.
pub fn services_of<'a>(
    snapshot: &'a Snapshot,
    volume: &'a VolumeView,
) -> impl Iterator<Item = &'a ServiceView> {
    snapshot
        .services
        .iter()
        .filter(|service| volume.services.contains(&service.service.name))
}

/// Returns `volume` and the bound volumes that must be on the same node, because a task mounts
/// both.
pub fn group<'a>(snapshot: &'a Snapshot, volume: &'a VolumeView) -> Vec<&'a VolumeView> {
    let mut claims_by_slot = Vec::new();
    for ServiceView { service, spec, .. } in snapshot
        .services
        .iter()
        .filter(|view| view.spec.task.container.mounts.len() > 1)
    {
        // The first slot stands for a service that is scaled to zero.
        let tasks = snapshot
            .tasks
            .iter()
            .filter(|view| view.task.service == service.id);
        let slots: BTreeSet<Slot> = tasks
            .map(|view| view.task.slot)
            .chain([Slot::Replica(1)])
            .collect();
        claims_by_slot.extend(
            slots
                .into_iter()
                .map(|slot| spec.volume_claims(spec, service.public_id(), slot)),
        );
    }
    let (mut group, mut next) = (vec![volume], 0);
    while let Some(member) = group.get(next).copied() {
        let shared = claims_by_slot
            .iter()
            .filter(|claims| claims.iter().any(|claim| claim.name == member.binding.name));
        for other in shared
            .flatten()
            .filter_map(|claim| snapshot.volume(&claim.name))
        {
            if group
                .iter()
                .all(|known| known.binding.name != other.binding.name)
            {
                group.push(other);
            }
        }
        next += 1;
    }
    group
}

/// Checks every node for the tasks that use `volumes`, and orders the nodes by their number of
/// tasks. Each node comes with its endpoint, or with the reason why it is not suitable.
pub fn rank_nodes(
    snapshot: &Snapshot,
    volumes: &[&VolumeView],
    name: &str,
) -> Vec<(NodeId, Result<Endpoint, VolumeError>)> {
    let has_workers = snapshot
        .nodes
        .iter()
        .any(|node| node.role == peer_model::trust::Role::Worker);
    let info = |node: &NodeView| {
        let (description, spec) = (node.description.clone()?, node.spec.clone());
        Some((
            node.id,
            NodeInfo {
                id: node.id,
                description,
                spec,
                liveness: node.liveness,
                role: has_workers.then_some(node.role),
                has_disk_pressure: node.disk_pressure.is_some(),
            },
        ))
    };
    let nodes: BTreeMap<NodeId, NodeInfo> = snapshot.nodes.iter().filter_map(info).collect();
    let mut scheduler = Scheduler::new(&nodes);
    let mut task_counts = BTreeMap::<NodeId, usize>::new();
    for view in snapshot
        .tasks
        .iter()
        .filter(|view| view.task.desired.is_live())
    {
        let is_moving = volumes
            .iter()
            .any(|volume| volume.tasks.contains(&view.task.id));
        if let (Some(node), Some(spec), false) = (view.task.node, &view.spec, is_moving) {
            scheduler.reserve(node, view.task.service, spec);
            *task_counts.entry(node).or_default() += 1;
        }
    }
    let services: Vec<&ServiceView> = volumes
        .iter()
        .flat_map(|volume| services_of(snapshot, volume))
        .collect();
    let no_failures = BTreeMap::new();
    let check = |node: &NodeInfo| {
        let host = &node.description.hostname;
        let unsuitable = |reason| VolumeError::Unsuitable {
            volume: name.to_owned(),
            host: host.clone(),
            reason,
        };
        for view in &services {
            let request = PlacementRequest {
                service: view.service.id,
                spec: &view.spec,
                recent_failures: &no_failures,
                replaces: None,
            };
            scheduler
                .check_new_task(node.id, &request)
                .map_err(|error| unsuitable(error.to_string()))?;
        }
        if !node.is_ready() {
            return Err(unsuitable("the node is not ready and active".to_owned()));
        }
        Ok(Endpoint {
            node: node.id,
            addr: node.description.addr,
            host: host.clone(),
        })
    };
    let mut ranked: Vec<_> = nodes.values().map(|node| (node.id, check(node))).collect();
    ranked.sort_by_key(|(node, _)| task_counts.get(node).copied());
    ranked
}

/// Returns the endpoint of `node`, if it can run the tasks that use `volumes`.
pub fn check_node(
    snapshot: &Snapshot,
    volumes: &[&VolumeView],
    name: &str,
    node: NodeId,
) -> Result<Endpoint, VolumeError> {
    let found = rank_nodes(snapshot, volumes, name)
        .into_iter()
        .find(|(id, _)| *id == node);
    found.map_or_else(
        || Err(VolumeError::NoDestination(name.to_owned())),
        |(_, endpoint)| endpoint,
    )
}

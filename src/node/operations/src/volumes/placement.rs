//! Selects the nodes that can take a set of volumes, together with the tasks that use them.
//!
//! The tasks of a bound volume can run only on its node, so a destination must pass the scheduler's
//! checks for all of them.

mod group;

pub use group::{group, same_set};

use super::VolumeError;
use super::protocol::Endpoint;
use crate::Snapshot;
use peer_core::view::{NodeView, ServiceView, VolumeView};
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use peer_model::spec::Mount;
use peer_model::trust::Role;
use peer_model::volumes::names::is_derived;
use peer_model::volumes::{DERIVED_VOLUMES_SINCE, UNSELECTED_NODE};
use peer_scheduler::{NodeInfo, PlacementRequest, Scheduler, UnsuitableNode};
use std::collections::BTreeMap;

/// A node that was checked as the destination of a transfer.
pub struct Candidate {
    pub node: NodeId,
    /// The node's endpoint, or the reason why the node is not suitable.
    pub endpoint: Result<Endpoint, VolumeError>,
}

/// A task that an earlier move of the same request will start.
pub struct PlannedTask<'a> {
    pub node: NodeId,
    pub service: &'a ServiceView,
}

/// Checks every node for the tasks that use `volumes`, and orders the nodes by their number of
/// tasks, fewest first.
///
/// `names` are the volumes that the client named, and errors refer to them. One that is not bound
/// yet is not among `volumes`, but the destination's agent must support it too.
pub fn rank_nodes(
    snapshot: &Snapshot,
    volumes: &[&VolumeView],
    names: &[&str],
    planned: &[PlannedTask<'_>],
) -> Vec<Candidate> {
    let nodes = scheduler_nodes(snapshot);
    let mut scheduler = Scheduler::new(&nodes);
    let task_counts = reserve_other_tasks(&mut scheduler, snapshot, volumes, planned);

    let services = services_of_all(snapshot, volumes);

    // A host directory or an anonymous volume has a derived name, which older agents cannot handle.
    let has_derived_name = names.iter().any(|name| is_derived(name))
        || volumes.iter().any(|view| is_derived(&view.binding.name));
    let name = &names.join(", ");

    let mut candidates = Vec::new();
    for node in nodes.values() {
        let host = node.description.hostname.clone();
        let endpoint = if !node.is_ready() {
            Err(VolumeError::DestinationUnavailable {
                volume: name.to_owned(),
                host,
            })
        } else if has_derived_name && node.description.protocol.max < DERIVED_VOLUMES_SINCE {
            Err(VolumeError::AgentTooOld {
                volume: name.to_owned(),
                host,
            })
        } else if let Err(error) = reserve_new_tasks(&mut scheduler, node, &services) {
            Err(VolumeError::Unsuitable {
                volume: name.to_owned(),
                host,
                reason: error.to_string(),
            })
        } else {
            Ok(Endpoint {
                node: node.id,
                addr: node.description.addr,
                host,
            })
        };
        candidates.push(Candidate {
            node: node.id,
            endpoint,
        });
    }

    candidates.sort_by_key(|candidate| task_counts.get(&candidate.node).copied());
    candidates
}

/// Returns the endpoint of `node`, if it can run the tasks that use `volumes`.
pub fn check_node(
    snapshot: &Snapshot,
    volumes: &[&VolumeView],
    name: &str,
    node: NodeId,
) -> Result<Endpoint, VolumeError> {
    let mut candidates = rank_nodes(snapshot, volumes, &[name], &[]).into_iter();

    match candidates.find(|candidate| candidate.node == node) {
        Some(candidate) => candidate.endpoint,
        None => Err(VolumeError::NoDestination(name.to_owned())),
    }
}

/// Reserves the resources of the `planned` tasks, and of the live tasks that do not move with
/// `volumes`. Returns the number of these tasks on each node.
fn reserve_other_tasks(
    scheduler: &mut Scheduler,
    snapshot: &Snapshot,
    volumes: &[&VolumeView],
    planned: &[PlannedTask<'_>],
) -> BTreeMap<NodeId, usize> {
    let mut task_counts = BTreeMap::<NodeId, usize>::new();
    for view in &snapshot.tasks {
        if !view.task.desired.is_live() {
            continue;
        }
        let is_moving = volumes
            .iter()
            .any(|volume| volume.tasks.contains(&view.task.id));
        if is_moving {
            continue;
        }

        if let (Some(node), Some(spec)) = (view.task.node, &view.spec) {
            scheduler.reserve(node, view.task.service, spec);
            *task_counts.entry(node).or_default() += 1;
        }
    }

    for PlannedTask { node, service } in planned {
        scheduler.reserve(*node, service.service.id, &service.spec);
        *task_counts.entry(*node).or_default() += 1;
    }

    task_counts
}

/// Reserves the resources for a new task of each of the `services` on `node`, so that the tasks fit
/// together. The error is the reason why the node cannot run one of them.
fn reserve_new_tasks(
    scheduler: &mut Scheduler,
    node: &NodeInfo,
    services: &[&ServiceView],
) -> Result<(), UnsuitableNode> {
    let no_failures = BTreeMap::new();
    for view in services {
        let request = PlacementRequest {
            service: view.service.id,
            spec: &view.spec,
            recent_failures: &no_failures,
            replaces: None,
        };
        scheduler.check_new_task(node.id, &request)?;
        scheduler.reserve(node.id, view.service.id, &view.spec);
    }

    Ok(())
}

/// Converts the nodes that have described themselves to the scheduler's input.
pub fn scheduler_nodes(snapshot: &Snapshot) -> BTreeMap<NodeId, NodeInfo> {
    let has_workers = snapshot.nodes.iter().any(|node| node.role == Role::Worker);

    let mut nodes = BTreeMap::new();
    for node in &snapshot.nodes {
        let Some(description) = node.description.clone() else {
            continue;
        };

        let info = NodeInfo {
            id: node.id,
            description,
            spec: node.spec.clone(),
            liveness: node.liveness,
            // The scheduler expects no role in a cluster without workers.
            role: has_workers.then_some(node.role),
            has_disk_pressure: node.disk_pressure.is_some(),
        };
        nodes.insert(node.id, info);
    }

    nodes
}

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

        let volume = volume.to_owned();
        // This placeholder means that an operator must still select the node with the data.
        if view.binding.node == UNSELECTED_NODE {
            return Err(VolumeError::Unselected(volume));
        }

        let host = view.hostname.clone();
        let endpoint = snapshot.node(view.binding.node).and_then(Self::of);
        let has_standby = view
            .standby
            .as_ref()
            .is_some_and(|standby| !standby.usable.is_empty());
        if endpoint.is_none() && has_standby {
            return Err(VolumeError::PrimaryDown { volume, host });
        }

        match snapshot.node(view.binding.node) {
            Some(node) => Self::of(node).ok_or(VolumeError::SourceDown { volume, host }),
            None => Err(VolumeError::SourceRemoved { volume, host }),
        }
    }
}

/// Returns the volume names of a service's mounts, except those with a template.
pub fn mounted_names(service: &ServiceView) -> impl Iterator<Item = String> {
    let mounts = service.spec.task.container.mounts.iter();
    mounts.filter_map(Mount::volume_name)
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

/// Returns the services that use any of `volumes`, each once.
pub fn services_of_all<'a>(
    snapshot: &'a Snapshot,
    volumes: &[&VolumeView],
) -> Vec<&'a ServiceView> {
    let is_user = |view: &&ServiceView| {
        let name = &view.service.name;
        volumes.iter().any(|volume| volume.services.contains(name))
    };
    snapshot.services.iter().filter(is_user).collect()
}

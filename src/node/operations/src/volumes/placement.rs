//! Selects the volumes that must move together, and the nodes that can take them.

use super::VolumeError;
use super::protocol::Endpoint;
use crate::Snapshot;
use peer_core::view::{NodeView, ServiceView, VolumeView};
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use peer_model::spec::Mount;
use peer_model::tasks::Slot;
use peer_model::trust::Role;
use peer_model::volumes::names::{are_nested, is_derived};
use peer_model::volumes::{DERIVED_VOLUMES_SINCE, UNSELECTED_NODE};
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

        let volume = volume.to_owned();
        if view.binding.node == UNSELECTED_NODE {
            return Err(VolumeError::Unselected(volume));
        }

        let host = view.hostname.clone();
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

/// Returns `volume` and the bound volumes that must be on the same node, because a task mounts
/// both, or because one directory is inside the other.
pub fn group<'a>(snapshot: &'a Snapshot, volume: &'a VolumeView) -> Vec<&'a VolumeView> {
    let mount_sets = volumes_by_slot(snapshot);

    // A breadth-first search, in which `group` is also the queue.
    let mut group = vec![volume];
    let mut next = 0;
    while let Some(member) = group.get(next).copied() {
        next += 1;

        let mounted_together = mount_sets
            .iter()
            .filter(|names| names.contains(&member.binding.name))
            .flatten();
        let nested = nested_directories(snapshot, member);
        for name in mounted_together.chain(nested) {
            let is_new = group.iter().all(|known| known.binding.name != *name);
            if is_new && let Some(other) = snapshot.volume(name) {
                group.push(other);
            }
        }
    }

    group
}

/// Returns the names of the bound directories on the node of `volume` that are inside it or that
/// contain it.
fn nested_directories<'a>(snapshot: &'a Snapshot, volume: &VolumeView) -> Vec<&'a String> {
    let binding = &volume.binding;
    snapshot
        .volumes
        .iter()
        .map(|view| &view.binding)
        .filter(|other| other.node == binding.node && are_nested(&other.name, &binding.name))
        .map(|other| &other.name)
        .collect()
}

/// Returns the names of the volumes that each slot claims, for the services with several.
fn volumes_by_slot(snapshot: &Snapshot) -> Vec<Vec<String>> {
    let mut mount_sets = Vec::new();
    let views = snapshot.volumes.iter();
    let bound: BTreeSet<String> = views.map(|view| view.binding.name.clone()).collect();

    for ServiceView { service, spec, .. } in snapshot.listed_services() {
        let max_volumes =
            spec.task.container.mounts.len() + spec.bound_anonymous_volumes(&bound).len();
        if max_volumes <= 1 {
            continue;
        }

        let tasks = snapshot
            .tasks
            .iter()
            .filter(|view| view.task.service == service.id);
        let mut slots: BTreeSet<Slot> = tasks.map(|view| view.task.slot).collect();
        // The first slot stands for a service that is scaled to zero.
        slots.insert(Slot::Replica(1));

        for slot in slots {
            let mut claims = spec.claims_of_slot(service.public_id(), slot, &bound);

            // A service can have other data under the name of a bound volume.
            claims.retain(|claim| {
                let view = snapshot.volume(&claim.name);
                view.is_none_or(|view| view.binding.applies_to(service.id))
            });
            mount_sets.push(claims.iter().map(|claim| claim.name.clone()).collect());
        }
    }

    mount_sets
}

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

/// Checks every node for the tasks that use `volumes`, and orders the nodes by their number of
/// tasks, fewest first. Errors refer to the volume `name`.
pub fn rank_nodes(
    snapshot: &Snapshot,
    volumes: &[&VolumeView],
    name: &str,
    planned: &[PlannedTask<'_>],
) -> Vec<Candidate> {
    let nodes = scheduler_nodes(snapshot);

    // Only the tasks that stay where they are use up a node's resources.
    let mut scheduler = Scheduler::new(&nodes);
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

    let services = services_of_all(snapshot, volumes);

    // A host directory or an anonymous volume has a derived name, which older agents cannot handle.
    let has_derived_name =
        is_derived(name) || volumes.iter().any(|view| is_derived(&view.binding.name));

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
        } else if let Some(reason) = unsuitable_reason(&mut scheduler, node, &services) {
            Err(VolumeError::Unsuitable {
                volume: name.to_owned(),
                host,
                reason,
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
            role: has_workers.then_some(node.role),
            has_disk_pressure: node.disk_pressure.is_some(),
        };
        nodes.insert(node.id, info);
    }

    nodes
}

/// Returns why `node` cannot run a new task of each of the `services`, or `None` if it can.
/// The tasks must fit together, so each one reserves its resources in `scheduler`.
fn unsuitable_reason(
    scheduler: &mut Scheduler,
    node: &NodeInfo,
    services: &[&ServiceView],
) -> Option<String> {
    let no_failures = BTreeMap::new();
    for view in services {
        let request = PlacementRequest {
            service: view.service.id,
            spec: &view.spec,
            recent_failures: &no_failures,
            replaces: None,
        };
        if let Err(error) = scheduler.check_new_task(node.id, &request) {
            return Some(error.to_string());
        }
        scheduler.reserve(node.id, view.service.id, &view.spec);
    }

    None
}

/// Returns the endpoint of `node`, if it can run the tasks that use `volumes`.
pub fn check_node(
    snapshot: &Snapshot,
    volumes: &[&VolumeView],
    name: &str,
    node: NodeId,
) -> Result<Endpoint, VolumeError> {
    let mut candidates = rank_nodes(snapshot, volumes, name, &[]).into_iter();

    match candidates.find(|candidate| candidate.node == node) {
        Some(candidate) => candidate.endpoint,
        None => Err(VolumeError::NoDestination(name.to_owned())),
    }
}

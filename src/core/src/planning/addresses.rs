//! The second step of a plan: runs the address allocator on the orchestrator's changes.

use crate::cluster::references::Resolver;
use crate::cluster::{ClusterState, StoreExt};
use peer_model::ids::{ObjectId, ServiceId, TaskId};
use peer_model::record::{Key, RevisionId, Value};
use peer_model::service::Service;
use peer_model::spec::EndpointMode;
use peer_model::task::Task;
use peer_model::time::WallTime;
use peer_network::allocator::{Allocator, PlannedTask, ServiceNeeds};
use peer_orchestrator::Change;
use std::borrow::Cow;
use std::collections::BTreeMap;

/// Adds addresses to the task assignments in `changes`, and returns the allocator's other writes.
pub fn allocate(
    allocator: &mut Allocator,
    cluster: &ClusterState,
    changes: &mut Vec<Change>,
    now: WallTime,
) -> Vec<(Key, Option<Value>)> {
    let store = &cluster.store;
    let mut changed: BTreeMap<TaskId, Option<Task>> = BTreeMap::new();
    for change in std::mem::take(changes) {
        match change {
            Change::PutTask(task) => drop(changed.insert(task.id, Some(task))),
            Change::RemoveTask(id) => {
                changed.insert(id, None);
                changes.push(change);
            }
            other => changes.push(other),
        }
    }
    let mut all: Vec<Cow<Task>> = store.tasks().filter(|t| !changed.contains_key(&t.id)).map(Cow::Borrowed).collect();
    all.extend(changed.into_values().flatten().map(Cow::Owned));
    let mut tasks: Vec<PlannedTask> = all.into_iter().map(|task| planned_task(task, cluster)).collect();
    let services: BTreeMap<ServiceId, _> = store.services().map(|s| (s.id, needs_of(s, cluster))).collect();

    let writes = allocator.allocate(&cluster.allocator_input(), &services, &mut tasks, now);
    for PlannedTask { task, .. } in tasks {
        // The allocator may have undone the orchestrator's only change.
        if let Cow::Owned(task) = task
            && store.task(task.id) != Some(&task)
        {
            changes.push(Change::PutTask(task));
        }
    }
    writes
}

fn planned_task<'a>(task: Cow<'a, Task>, cluster: &ClusterState) -> PlannedTask<'a> {
    let was_unassigned = || cluster.store.task(task.id).is_none_or(|old| old.node.is_none());
    let is_new = matches!(task, Cow::Owned(_)) && task.node.is_some() && was_unassigned();
    PlannedTask {
        is_finished: task.is_finished(cluster.store.status_of(&task)),
        new_networks: is_new.then(|| networks_of(task.revision, cluster)),
        task,
    }
}

fn networks_of(revision: RevisionId, cluster: &ClusterState) -> Vec<ObjectId> {
    let spec = cluster.specs.get(revision);
    spec.map(|spec| Resolver::new(cluster.id, &cluster.store).overlay_ids(spec)).unwrap_or_default()
}

fn needs_of(service: &Service, cluster: &ClusterState) -> Option<ServiceNeeds> {
    let revision = cluster.store.effective_revision(service);
    let spec = cluster.specs.get(revision)?;
    Some(ServiceNeeds {
        networks: networks_of(revision, cluster),
        needs_virtual_ips: spec.endpoint_mode == EndpointMode::Vip,
        publishes: service.ports.iter().any(peer_routing::is_routed),
    })
}

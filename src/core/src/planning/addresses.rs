//! The second step of a plan: runs the address allocator on the orchestrator's changes.

use crate::cluster::references::Resolver;
use crate::cluster::{ClusterState, StoreExt};
use peer_model::ids::{ObjectId, ServiceId, TaskId};
use peer_model::record::RevisionId;
use peer_model::service::Service;
use peer_model::spec::EndpointMode;
use peer_model::task::Task;
use peer_model::time::WallTime;
use peer_network::allocator::{Allocator, Changes, PlannedTask, ServiceNeeds, Writes};
use peer_orchestrator::Change;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// The tasks and services whose records have changed since the allocator last ran.
#[derive(Default)]
pub struct ChangedRecords {
    /// The tasks whose assignment or status has changed.
    pub tasks: BTreeSet<TaskId>,
    /// The services whose needs or virtual IPs may have changed.
    pub services: BTreeSet<ServiceId>,
}

/// Adds addresses to the task assignments in `changes`, and returns the allocator's other writes.
/// With `changed_records`, no other input of the allocator may have changed since it last ran.
pub fn allocate(
    allocator: &mut Allocator,
    cluster: &ClusterState,
    changed_records: Option<ChangedRecords>,
    changes: &mut Vec<Change>,
    now: WallTime,
) -> Writes {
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
    let updated = changed_records.and_then(
        |ChangedRecords {
             tasks: mut ids,
             mut services,
         }| {
            ids.extend(
                services
                    .iter()
                    .flat_map(|service| store.tasks_of(*service))
                    .map(|task| task.id),
            );
            let mut tasks = planned_tasks(
                ids.iter().filter_map(|id| store.task(*id)),
                &changed,
                cluster,
            );
            services.extend(tasks.iter().map(|planned| planned.task.service));
            let removed = changed
                .iter()
                .filter(|(_, task)| task.is_none())
                .map(|(id, _)| *id);
            let changes = Changes {
                services: services
                    .iter()
                    .map(|service| (*service, store.virtual_ips(*service)))
                    .collect(),
                deleted_tasks: ids
                    .into_iter()
                    .filter(|id| store.task(*id).is_none())
                    .chain(removed)
                    .collect(),
            };
            let needs = services
                .iter()
                .filter_map(|id| Some((*id, needs_of(store.service(*id)?, cluster))))
                .collect();
            Some((allocator.update(&changes, &needs, &mut tasks, now)?, tasks))
        },
    );
    let (writes, tasks) = updated.unwrap_or_else(|| {
        let mut tasks = planned_tasks(store.tasks(), &changed, cluster);
        let needs = store
            .services()
            .map(|service| (service.id, needs_of(service, cluster)))
            .collect();
        (
            allocator.allocate(&cluster.allocator_input(), &needs, &mut tasks, now),
            tasks,
        )
    });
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

/// Returns the tasks in `stored` that the plan has not changed, and those that it has written.
fn planned_tasks<'a>(
    stored: impl Iterator<Item = &'a Task>,
    changed: &BTreeMap<TaskId, Option<Task>>,
    cluster: &ClusterState,
) -> Vec<PlannedTask<'a>> {
    let unchanged = stored
        .filter(|task| !changed.contains_key(&task.id))
        .map(Cow::Borrowed);
    let written = changed.values().flatten().cloned().map(Cow::Owned);
    unchanged
        .chain(written)
        .map(|task| planned_task(task, cluster))
        .collect()
}

fn planned_task<'a>(task: Cow<'a, Task>, cluster: &ClusterState) -> PlannedTask<'a> {
    let was_unassigned = || {
        cluster
            .store
            .task(task.id)
            .is_none_or(|old| old.node.is_none())
    };
    let is_new = matches!(task, Cow::Owned(_)) && task.node.is_some() && was_unassigned();
    PlannedTask {
        is_finished: task.is_finished(cluster.store.status_of(&task)),
        new_networks: is_new.then(|| networks_of(task.revision, cluster)),
        task,
    }
}

fn networks_of(revision: RevisionId, cluster: &ClusterState) -> Vec<ObjectId> {
    let spec = cluster.specs.get(revision);
    spec.map(|spec| Resolver::new(cluster.id, &cluster.store).overlay_ids(spec))
        .unwrap_or_default()
}

fn needs_of(service: &Service, cluster: &ClusterState) -> Option<ServiceNeeds> {
    let revision = cluster.store.effective_revision(service);
    let spec = cluster.specs.get(revision)?;
    Some(ServiceNeeds {
        networks: networks_of(revision, cluster),
        needs_virtual_ips: spec.endpoint_mode == EndpointMode::Vip,
        publishes: cluster
            .specs
            .ports_of(service, revision)
            .iter()
            .any(peer_routing::is_routed),
    })
}

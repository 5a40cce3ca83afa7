//! The second step of a plan: runs the address allocator on the orchestrator's changes.
//!
//! The first step of a [plan](crate::machinery::planning), the orchestrator, decides the tasks and
//! their nodes. The *allocator* then gives out the networks' subnets, the nodes' address blocks,
//! the services' virtual IPs and the tasks' addresses.
//!
//! Invariant: the allocator sees the tasks as they will be after the plan. A task therefore gets
//! its addresses in the same write that assigns it to a node.

use crate::state::cluster::ClusterState;
use crate::state::cluster::references::Resolver;
use peer_model::ids::{ObjectId, ServiceId, TaskId};
use peer_model::networks::fixed_addresses;
use peer_model::record::RevisionId;
use peer_model::services::Service;
use peer_model::spec::EndpointMode;
use peer_model::tasks::Task;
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

/// The tasks that the orchestrator has changed. `None` stands for a deleted task.
type TaskChanges = BTreeMap<TaskId, Option<Task>>;

/// The result of one run of the allocator.
struct Allocation<'a> {
    /// The tasks that it has visited, with their addresses.
    tasks: Vec<PlannedTask<'a>>,
    /// Its changes of subnets, address blocks and virtual IPs.
    writes: Writes,
}

/// Adds addresses to the task assignments in `changes`, and returns the allocator's other writes.
///
/// If `changed_records` is `None`, the allocator visits everything. Pass `Some` only if nothing but
/// those tasks and services has changed since it last ran.
pub fn allocate(
    allocator: &mut Allocator,
    cluster: &ClusterState,
    changed_records: Option<ChangedRecords>,
    changes: &mut Vec<Change>,
    now: WallTime,
) -> Writes {
    let task_changes = take_task_changes(changes);

    let mut allocation = None;
    if let Some(changed_records) = changed_records {
        allocation = allocate_changed(allocator, cluster, changed_records, &task_changes, now);
    }
    let allocation = match allocation {
        Some(allocation) => allocation,
        None => allocate_all(allocator, cluster, &task_changes, now),
    };

    for PlannedTask { task, .. } in allocation.tasks {
        // `Cow::Owned` marks a task that this plan has changed. It is not written if the allocator
        // has undone that change.
        if let Cow::Owned(task) = task
            && cluster.store.task(task.id) != Some(&task)
        {
            changes.push(Change::PutTask(task));
        }
    }
    allocation.writes
}

/// Returns the changes of tasks. Removes the written tasks from `changes`, and keeps the deletions.
fn take_task_changes(changes: &mut Vec<Change>) -> TaskChanges {
    let mut task_changes = TaskChanges::new();
    for change in std::mem::take(changes) {
        match change {
            Change::PutTask(task) => {
                task_changes.insert(task.id, Some(task));
            }
            Change::RemoveTask(id) => {
                task_changes.insert(id, None);
                changes.push(change);
            }
            other => changes.push(other),
        }
    }
    task_changes
}

/// Runs the allocator on the changed tasks and services only. Returns `None` if the changes may
/// affect other records, so that it must visit everything.
fn allocate_changed<'a>(
    allocator: &mut Allocator,
    cluster: &'a ClusterState,
    changed_records: ChangedRecords,
    task_changes: &TaskChanges,
    now: WallTime,
) -> Option<Allocation<'a>> {
    let store = &cluster.store;
    let mut task_ids = changed_records.tasks;
    let mut services = changed_records.services;

    // The allocator needs all tasks of a changed service, and the service of every changed task.
    for service in &services {
        task_ids.extend(store.tasks_of(*service).map(|task| task.id));
    }
    let stored = task_ids.iter().filter_map(|id| store.task(*id));
    let mut tasks = planned_tasks(stored, task_changes, cluster);
    services.extend(tasks.iter().map(|planned| planned.task.service));

    let deleted_earlier = task_ids.into_iter().filter(|id| store.task(*id).is_none());
    let deleted_by_plan = task_changes
        .iter()
        .filter(|(_, task)| task.is_none())
        .map(|(id, _)| *id);
    let changes = Changes {
        services: services
            .iter()
            .map(|service| (*service, store.virtual_ips(*service)))
            .collect(),
        deleted_tasks: deleted_earlier.chain(deleted_by_plan).collect(),
    };
    let needs = services
        .iter()
        .filter_map(|id| store.service(*id))
        .map(|service| (service.id, needs_of(service, cluster)))
        .collect();

    let writes = allocator.update(&changes, &needs, &mut tasks, now)?;
    Some(Allocation { tasks, writes })
}

/// Runs the allocator on all tasks, services and networks.
fn allocate_all<'a>(
    allocator: &mut Allocator,
    cluster: &'a ClusterState,
    task_changes: &TaskChanges,
    now: WallTime,
) -> Allocation<'a> {
    let mut tasks = planned_tasks(cluster.store.tasks(), task_changes, cluster);
    let needs = cluster
        .store
        .services()
        .map(|service| (service.id, needs_of(service, cluster)))
        .collect();

    let writes = allocator.allocate(&cluster.allocator_input(), &needs, &mut tasks, now);
    Allocation { tasks, writes }
}

/// Returns the tasks in `stored` that the plan has not changed, and those that it has written.
fn planned_tasks<'a>(
    stored: impl Iterator<Item = &'a Task>,
    changed: &TaskChanges,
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

/// Returns the allocator's view of a task. `task` is owned if the plan has changed it.
fn planned_task<'a>(task: Cow<'a, Task>, cluster: &ClusterState) -> PlannedTask<'a> {
    let is_new = matches!(task, Cow::Owned(_)) && is_newly_assigned(&task, cluster);

    // A container keeps its addresses until it has exited.
    let status = cluster.store.status_of(&task);

    PlannedTask {
        is_finished: task.is_finished(status),
        new_networks: is_new.then(|| networks_of(task.revision, cluster)),
        task,
    }
}

/// Returns true if the task has a node, and its stored record has none.
fn is_newly_assigned(task: &Task, cluster: &ClusterState) -> bool {
    let stored = cluster.store.task(task.id);
    task.node.is_some() && stored.is_none_or(|stored| stored.node.is_none())
}

/// Returns the overlay networks of a revision, or nothing while its spec is missing.
fn networks_of(revision: RevisionId, cluster: &ClusterState) -> Vec<ObjectId> {
    match cluster.specs.get(revision) {
        Some(spec) => Resolver::new(cluster.id, &cluster.store).overlay_ids(spec),
        None => Vec::new(),
    }
}

/// Returns which addresses a service needs, or `None` while its spec is missing. The spec is in a
/// *revision*, a separate record for each of its versions.
fn needs_of(service: &Service, cluster: &ClusterState) -> Option<ServiceNeeds> {
    let revision = service.current;
    let spec = cluster.specs.get(revision)?;
    let ports = cluster.specs.ports_of(service, revision);

    Some(ServiceNeeds {
        networks: networks_of(revision, cluster),
        needs_virtual_ips: spec.endpoint_mode == EndpointMode::Vip,
        publishes: ports.iter().any(peer_routing::is_routed),
        fixed_addresses: fixed_addresses(&spec.labels),
    })
}

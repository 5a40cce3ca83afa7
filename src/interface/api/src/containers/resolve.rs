//! Finds the task that a container reference means.
//!
//! A task's node reports the id of its container, and a worker may lie about it. A reference that
//! matches several tasks is therefore refused, and a name never depends on a reported id.
//!
//! A node restarts a crashed task in a new container. Each such attempt is a
//! [row](crate::handlers::tasks) of `service ps`.

use super::{Destination, TaskOfContainer};
use crate::render::tasks::{TaskRow, rows};
use crate::response::ApiError;
use crate::{Api, lookup};
use peer_core::view::TaskView;
use peer_model::tasks::{DesiredState, Slot};
use peer_operations::containers::route::{Operation, Route, is_hex};
use peer_operations::{Selection, Snapshot, SnapshotScope};

/// The length of the ids that Docker's lists show. A shorter prefix could equal the name of a
/// service, such as `db`, and `docker inspect db` would then return a container.
const MIN_PREFIX_LEN: usize = 12;
/// An upper bound for the dots in a service's name, which has at most 63 characters.
pub const MAX_SERVICE_NAME_DOTS: usize = 63;
const TASKS: SnapshotScope = SnapshotScope {
    tasks: true,
    ..SnapshotScope::CLUSTER
};

/// Returns the container that a route refers to, or `None` if no task has it.
pub async fn find(api: &Api, route: Route<'_>) -> Result<Option<Destination>, ApiError> {
    let reference = route.reference;
    if reference.contains('.') {
        return find_by_name(api, reference).await;
    }
    if reference.len() < MIN_PREFIX_LEN {
        return Ok(None);
    }

    if is_hex(reference) {
        return find_by_container_id(api, reference).await;
    }

    // `docker inspect TASK` tries containers first, and must return the task as it does in Swarm.
    if route.operation == Operation::Inspect {
        return Ok(None);
    }
    find_by_task_id(api, reference).await
}

async fn find_by_container_id(api: &Api, prefix: &str) -> Result<Option<Destination>, ApiError> {
    let selection = Selection::Container(prefix.to_owned());
    let snapshot = api.agent.select(TASKS, selection).await?;

    let has_prefix =
        |row: &TaskRow<'_>| row.container_id().is_some_and(|id| id.starts_with(prefix));
    let all_rows = snapshot.tasks.iter().flat_map(rows);
    only(prefix, all_rows.filter(has_prefix))
}

async fn find_by_task_id(api: &Api, prefix: &str) -> Result<Option<Destination>, ApiError> {
    let selection = Selection::Task(prefix.to_owned());
    let snapshot = api.agent.select(TASKS, selection).await?;

    let has_prefix = |row: &TaskRow<'_>| row.id.to_string().starts_with(prefix);
    let all_rows = snapshot.tasks.iter().flat_map(rows);
    only(prefix, all_rows.filter(has_prefix))
}

/// Resolves a reference that starts with the name of a service, which may itself contain dots.
async fn find_by_name(api: &Api, reference: &str) -> Result<Option<Destination>, ApiError> {
    // The service's name may end at any dot.
    let splits = reference
        .match_indices('.')
        .take(MAX_SERVICE_NAME_DOTS)
        .map(|(end, _)| &reference[..end]);
    let names: Vec<&str> = splits.chain([reference]).collect();

    let selection = Selection::Services(names.iter().map(|name| (*name).to_owned()).collect());
    let scope = SnapshotScope {
        nodes: true,
        ..TASKS
    };
    let snapshot = api.agent.select(scope, selection).await?;

    // The longest name that has tasks wins.
    let has_tasks = |name: &&str| snapshot.tasks.iter().any(|view| view.service_name == *name);
    let Some(service) = names.into_iter().rfind(has_tasks) else {
        return Ok(None);
    };

    // A service's own name is not the name of a container.
    let Some(rest) = reference.get(service.len() + 1..) else {
        return Ok(None);
    };

    let tasks = snapshot
        .tasks
        .iter()
        .filter(|view| view.service_name == service);
    match parse_slot(&snapshot, rest) {
        Some(slot) => Ok(current_in_slot(tasks.filter(|view| view.task.slot == slot))),
        None => only(
            reference,
            tasks.flat_map(rows).filter(|row| has_name(row, reference)),
        ),
    }
}

/// Parses the number of a replica, or the id or hostname of a global task's node.
fn parse_slot(snapshot: &Snapshot, text: &str) -> Option<Slot> {
    if let Ok(number) = text.parse() {
        return Some(Slot::Replica(number));
    }

    let node = lookup::node(snapshot, text).ok()?;
    Some(Slot::Node(node.id))
}

/// Returns the container of the task that fills a slot, or else of the last one that filled it.
fn current_in_slot<'a>(tasks: impl Iterator<Item = &'a TaskView>) -> Option<Destination> {
    let candidates =
        tasks.filter_map(|view| Some((view, rows(view).iter().find_map(destination)?)));

    let (_, destination) = candidates.max_by_key(|(view, _)| {
        let should_run = view.task.desired == DesiredState::Running;
        (should_run, view.is_running(), view.task.created)
    })?;
    Some(destination)
}

/// Matches `web.1.TASK`, where the id may be shortened, and `web.1.TASK.ATTEMPT`, which is the name
/// of a restarted task's container.
fn has_name(row: &TaskRow<'_>, reference: &str) -> bool {
    let has_long_id = reference
        .rsplit('.')
        .next()
        .is_some_and(|id| id.len() >= MIN_PREFIX_LEN);
    if has_long_id && row.name().starts_with(reference) {
        return true;
    }

    let task_name = row.view.task.name(&row.view.service_name);
    format!("{task_name}.{}", row.attempt_number()) == reference
}

/// Returns the container of the one row in `matches` that has one. Fails if several do.
fn only<'a>(
    reference: &str,
    matches: impl Iterator<Item = TaskRow<'a>>,
) -> Result<Option<Destination>, ApiError> {
    let mut destinations = matches.filter_map(|row| destination(&row));
    match (destinations.next(), destinations.next()) {
        (first, None) => Ok(first),
        _ => Err(ApiError::invalid(format!(
            "container {reference} is ambiguous: use SERVICE.SLOT or the task's name"
        ))),
    }
}

/// Returns the container of a row, if it was created.
fn destination(row: &TaskRow<'_>) -> Option<Destination> {
    Some(Destination {
        node: row.view.task.node?,
        id: row.container_id()?.to_owned(),
        task: Some(TaskOfContainer::new(row.name(), row.view)),
    })
}

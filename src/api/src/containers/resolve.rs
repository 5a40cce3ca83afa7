//! Finds the task that a container reference means.
//!
//! A task's node reports the id of its container, and a worker may lie about it. A reference that
//! matches several tasks is therefore refused, and a name never depends on a reported id.

use super::Destination;
use super::route::{Operation, Route, is_hex};
use crate::backend::{Selection, Snapshot, SnapshotScope};
use crate::render::task::{TaskRow, rows};
use crate::response::ApiError;
use crate::{Api, lookup};
use peer_core::view::TaskView;
use peer_model::task::{DesiredState, Slot};

/// The length of the ids that Docker's lists show. A shorter prefix could equal the name of a service,
/// such as `db`, and `docker inspect db` would then return a container.
const MIN_PREFIX_LEN: usize = 12;
/// A name has at most 63 characters.
const MAX_SERVICE_NAME_DOTS: usize = 63;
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
        let snapshot = api
            .backend
            .select(TASKS, Selection::Container(reference.to_owned()))
            .await?;
        let matches = |row: &TaskRow<'_>| {
            row.container_id()
                .is_some_and(|id| id.starts_with(reference))
        };
        return only(
            reference,
            snapshot.tasks.iter().flat_map(rows).filter(matches),
        );
    }
    // `docker inspect TASK` tries containers first, and must return the task as it does in Swarm.
    if route.operation == Operation::Inspect {
        return Ok(None);
    }
    let snapshot = api
        .backend
        .select(TASKS, Selection::Task(reference.to_owned()))
        .await?;
    only(
        reference,
        snapshot
            .tasks
            .iter()
            .flat_map(rows)
            .filter(|row| row.id.to_string().starts_with(reference)),
    )
}

/// Resolves a reference that starts with the name of a service, which may itself contain dots.
async fn find_by_name(api: &Api, reference: &str) -> Result<Option<Destination>, ApiError> {
    let splits = reference
        .match_indices('.')
        .take(MAX_SERVICE_NAME_DOTS)
        .map(|(end, _)| &reference[..end]);
    let names: Vec<&str> = splits.chain([reference]).collect();
    let selection = Selection::Services(names.iter().map(|name| (*name).to_owned()).collect());
    let snapshot = api
        .backend
        .select(
            SnapshotScope {
                nodes: true,
                ..TASKS
            },
            selection,
        )
        .await?;
    let service = names.iter().rev().find(|name| {
        snapshot
            .tasks
            .iter()
            .any(|view| view.service_name == **name)
    });
    let Some(service) = service.copied() else {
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
    text.parse().map(Slot::Replica).ok().or_else(|| {
        lookup::node(snapshot, text)
            .ok()
            .map(|node| Slot::Node(node.id))
    })
}

/// Returns the container of the task that fills a slot, or else of the last one that filled it.
fn current_in_slot<'a>(tasks: impl Iterator<Item = &'a TaskView>) -> Option<Destination> {
    let candidates =
        tasks.filter_map(|view| Some((view, rows(view).iter().find_map(destination)?)));
    let rank = |view: &TaskView| {
        (
            view.task.desired == DesiredState::Running,
            view.is_running(),
            view.task.created,
        )
    };
    candidates
        .max_by_key(|(view, _)| rank(view))
        .map(|(_, destination)| destination)
}

/// Matches `web.1.TASK`, where the id may be shortened, and `web.1.TASK.ATTEMPT`, which is the name
/// of a restarted task's container.
fn has_name(row: &TaskRow<'_>, reference: &str) -> bool {
    let has_long_id = reference
        .rsplit('.')
        .next()
        .is_some_and(|id| id.len() >= MIN_PREFIX_LEN);
    let container_name = || {
        format!(
            "{}.{}",
            row.view.task.name(&row.view.service_name),
            row.attempt_number()
        )
    };
    (has_long_id && row.name().starts_with(reference)) || container_name() == reference
}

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

fn destination(row: &TaskRow<'_>) -> Option<Destination> {
    Some(Destination {
        node: row.view.task.node?,
        id: row.container_id()?.to_owned(),
        task_name: Some(row.name()),
    })
}

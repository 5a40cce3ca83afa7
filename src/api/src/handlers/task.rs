//! Handlers for `/tasks`.

use crate::backend::{Selection, Snapshot, SnapshotScope};
use crate::filters::Filters;
use crate::handlers::service::invalid_parameter;
use crate::render::network::NetworkIndex;
use crate::render::task::{TaskRow, TemplateCache, rows, task};
use crate::request::ParsedRequest;
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, lookup};
use peer_api_types::{ResourceKind, TaskState};
use peer_core::view::TaskView;
use peer_model::ids::{NodeId, PublicId, TaskId};
use peer_model::node::Availability;
use peer_model::task::Slot;
use std::collections::{BTreeMap, BTreeSet};

const FILTERS: &[&str] = &[
    "_up-to-date",
    "desired-state",
    "id",
    "label",
    "name",
    "node",
    "runtime",
    "service",
];

/// Handles `GET /tasks`.
pub async fn list(api: &Api, call: &ParsedRequest) -> ApiResult {
    let filters = Filters::from_query(&call.query, FILTERS)?;
    // Docker's filter does not accept `allocated`.
    let states = TaskState::ALL
        .iter()
        .filter(|state| **state != TaskState::Allocated);
    let states: Vec<&str> = states.map(TaskState::as_str).collect();
    let is_unknown =
        |value: &&String| !states.iter().any(|state| value.eq_ignore_ascii_case(state));
    if let Some(value) = filters
        .values("desired-state")
        .into_iter()
        .flatten()
        .find(is_unknown)
    {
        let known = states.join(", ");
        return Err(invalid_parameter(format!(
            "Invalid desired-state filter: '{value}' (expected one of: {known})"
        )));
    }
    let snapshot = api
        .backend
        .select(required_scope(&filters), selection(&filters))
        .await?;
    let services = services(&filters, &snapshot)?;
    let nodes = nodes(&filters, &snapshot)?;
    let no_labels = BTreeMap::new();
    let up_to_date = filters.values("_up-to-date").is_some();
    let hidden = if up_to_date {
        &blocked_replacements(&snapshot) | &last_canary_tasks(&snapshot)
    } else {
        BTreeSet::new()
    };
    let (mut templates, mut networks) = (
        TemplateCache::default(),
        NetworkIndex::new(&snapshot.networks),
    );
    let mut listed = Vec::new();
    for view in &snapshot.tasks {
        let labels = view.spec.as_ref().map_or(&no_labels, |spec| &spec.labels);
        let included = services
            .as_ref()
            .is_none_or(|ids| ids.contains(&view.service_id))
            && nodes
                .as_ref()
                .is_none_or(|ids| view.task.node.is_some_and(|node| ids.contains(&node)))
            && (!up_to_date
                || view.up_to_date
                    && !is_retired_global_task(view)
                    && !hidden.contains(&view.task.id))
            && filters.matches_labels("label", labels)
            && filters.equals("runtime", "container");
        if included {
            let rows = rows(view);
            listed.extend(
                rows.iter()
                    .filter(|row| matches(&filters, row))
                    .map(|row| task(row, &mut templates, &mut networks)),
            );
        }
    }
    response::ok(&listed)
}

/// Returns whether this is a global service's task on a node that should no longer run it. The
/// docker CLI must not wait for it.
fn is_retired_global_task(view: &TaskView) -> bool {
    matches!(view.task.slot, Slot::Node(_)) && !view.task.desired.is_live()
}

/// Returns the unassigned replacements of up-to-date tasks that still run on a drained node. The
/// old task keeps serving until another node is available, so the docker CLI must not wait for the
/// replacement.
fn blocked_replacements(snapshot: &Snapshot) -> BTreeSet<TaskId> {
    let drained = snapshot
        .nodes
        .iter()
        .filter(|node| node.spec.availability == Availability::Drain);
    let drained: BTreeSet<NodeId> = drained.map(|node| node.id).collect();
    let serves = |view: &&TaskView| {
        view.up_to_date
            && view.task.desired.is_live()
            && view.task.node.is_some_and(|node| drained.contains(&node))
            && view.is_running()
    };
    let serving: BTreeSet<TaskId> = snapshot
        .tasks
        .iter()
        .filter(serves)
        .map(|view| view.task.id)
        .collect();
    let tasks = snapshot.tasks.iter().map(|view| &view.task);
    let blocked = tasks.filter(|task| {
        task.node.is_none() && task.replaces.is_some_and(|old| serving.contains(&old))
    });
    blocked.map(|task| task.id).collect()
}

/// Returns the running tasks that complete the replica count while a canary release is in progress.
/// The docker CLI stops waiting once that many up-to-date tasks run, so it must not see them yet.
fn last_canary_tasks(snapshot: &Snapshot) -> BTreeSet<TaskId> {
    let mut last_slots = BTreeSet::new();
    for view in &snapshot.services {
        let canary = view
            .rollout
            .as_ref()
            .and_then(|rollout| rollout.canary.as_ref());
        let slots = canary
            .filter(|canary| canary.phase.is_active())
            .into_iter()
            .flat_map(|canary| &canary.slots);
        let last = slots.skip((view.desired as usize).saturating_sub(1));
        last_slots.extend(last.map(|number| (view.service.id, Slot::Replica(*number))));
    }
    let is_last = |view: &&TaskView| {
        view.is_running() && last_slots.contains(&(view.task.service, view.task.slot))
    };
    snapshot
        .tasks
        .iter()
        .filter(is_last)
        .map(|view| view.task.id)
        .collect()
}

/// Returns the lists that are needed to evaluate the filters.
fn required_scope(filters: &Filters) -> SnapshotScope {
    let nodes = ["node", "_up-to-date"]
        .iter()
        .any(|filter| filters.values(filter).is_some());
    SnapshotScope {
        tasks: true,
        services: filters.values("service").is_some(),
        nodes,
        networks: true,
        volumes: false,
    }
}

/// Returns the objects that can pass the filters.
fn selection(filters: &Filters) -> Selection {
    let references = |key| {
        filters
            .values(key)
            .map(|values| values.iter().cloned().collect())
    };
    let by_node = || references("node").map(Selection::Nodes);
    references("service")
        .map(Selection::Services)
        .or_else(by_node)
        .unwrap_or(Selection::All)
}

fn matches(filters: &Filters, row: &TaskRow<'_>) -> bool {
    filters.equals("desired-state", row.desired().as_str())
        && filters.has_prefix("id", &row.id.to_string())
        && (filters.values("name").is_none() || filters.has_prefix("name", &row.name()))
}

/// Resolves the `service` filter. A full id need not exist, because the tasks of a removed service
/// remain for a while.
fn services(
    filters: &Filters,
    snapshot: &Snapshot,
) -> Result<Option<BTreeSet<PublicId>>, ApiError> {
    let Some(values) = filters.values("service") else {
        return Ok(None);
    };
    let resolve = |reference: &String| match lookup::service(snapshot, reference) {
        Ok(view) => Ok(view.service.public_id()),
        Err(failure) => reference.parse().map_err(|_| failure),
    };
    values
        .iter()
        .map(resolve)
        .collect::<Result<_, _>>()
        .map(Some)
}

fn nodes(filters: &Filters, snapshot: &Snapshot) -> Result<Option<BTreeSet<NodeId>>, ApiError> {
    let Some(values) = filters.values("node") else {
        return Ok(None);
    };
    let resolve = |reference: &String| match lookup::node(snapshot, reference) {
        Ok(view) => Ok(view.id),
        Err(failure) => reference.parse().map_err(|_| failure),
    };
    values
        .iter()
        .map(resolve)
        .collect::<Result<_, _>>()
        .map(Some)
}

/// Handles `GET /tasks/ID`.
pub async fn inspect(api: &Api, reference: &str) -> ApiResult {
    let scope = SnapshotScope {
        tasks: true,
        ..SnapshotScope::NETWORKS
    };
    let snapshot = api
        .backend
        .select(scope, Selection::Task(reference.to_owned()))
        .await?;
    let rows: Vec<TaskRow<'_>> = snapshot.tasks.iter().flat_map(rows).collect();
    let row = lookup::find(
        &rows,
        ResourceKind::Task,
        reference,
        |row| row.id.to_string(),
        |row| row.name() == reference,
    )?;
    response::ok(&task(
        row,
        &mut TemplateCache::default(),
        &mut NetworkIndex::new(&snapshot.networks),
    ))
}

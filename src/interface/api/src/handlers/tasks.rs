//! Handlers for `/tasks`.
//!
//! A task that its node has restarted has several *attempts*. Each is listed as one task, and is
//! called a *row* here.

mod up_to_date;

use crate::filters::Filters;
use crate::handlers::services::invalid_parameter;
use crate::render::networks::NetworkIndex;
use crate::render::tasks::{TaskRow, TemplateCache, rows, task};
use crate::request::ParsedRequest;
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, lookup};
use peer_api_types::{ResourceKind, TaskState};
use peer_core::view::TaskView;
use peer_model::ids::{NodeId, PublicId};
use peer_operations::{Selection, Snapshot, SnapshotScope};
use std::collections::{BTreeMap, BTreeSet};
use up_to_date::UpToDateFilter;

const FILTERS: &[&str] = &[
    // The docker CLI's internal filter for the tasks that have their service's current spec.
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
    validate_desired_state(&filters)?;

    let snapshot = api
        .agent
        .select(required_scope(&filters), selection(&filters))
        .await?;
    let task_filter = TaskFilter::new(&filters, &snapshot)?;

    let mut templates = TemplateCache::default();
    let mut networks = NetworkIndex::new(&snapshot.networks);
    let mut listed = Vec::new();
    for view in snapshot
        .tasks
        .iter()
        .filter(|view| task_filter.includes(view))
    {
        for row in rows(view) {
            if includes_attempt(&filters, &row) {
                listed.push(task(&row, &mut templates, &mut networks));
            }
        }
    }

    response::ok(&listed)
}

/// Handles `GET /tasks/ID`.
pub async fn inspect(api: &Api, reference: &str) -> ApiResult {
    let scope = SnapshotScope {
        tasks: true,
        ..SnapshotScope::NETWORKS
    };
    let snapshot = api
        .agent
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
        ..SnapshotScope::CLUSTER
    }
}

/// Returns the objects that can pass the filters.
fn selection(filters: &Filters) -> Selection {
    if let Some(services) = filters.values("service") {
        return Selection::Services(services.iter().cloned().collect());
    }
    if let Some(nodes) = filters.values("node") {
        return Selection::Nodes(nodes.iter().cloned().collect());
    }
    Selection::All
}

fn validate_desired_state(filters: &Filters) -> Result<(), ApiError> {
    // Docker's filter does not accept `allocated`.
    let states: Vec<&str> = TaskState::ALL
        .iter()
        .filter(|state| **state != TaskState::Allocated)
        .map(TaskState::as_str)
        .collect();

    for value in filters.values("desired-state").into_iter().flatten() {
        if !states.iter().any(|state| value.eq_ignore_ascii_case(state)) {
            let known = states.join(", ");
            return Err(invalid_parameter(format!(
                "Invalid desired-state filter: '{value}' (expected one of: {known})"
            )));
        }
    }

    Ok(())
}

/// The filters that apply to a task with all of its attempts, with their references resolved.
struct TaskFilter<'a> {
    filters: &'a Filters,
    /// The selected services, or `None` for all.
    services: Option<BTreeSet<PublicId>>,
    /// The selected nodes, or `None` for all.
    nodes: Option<BTreeSet<NodeId>>,
    /// Present if the request has the filter `_up-to-date`.
    up_to_date: Option<UpToDateFilter>,
}

impl<'a> TaskFilter<'a> {
    fn new(filters: &'a Filters, snapshot: &Snapshot) -> Result<Self, ApiError> {
        Ok(Self {
            filters,
            services: resolve_services(filters, snapshot)?,
            nodes: resolve_nodes(filters, snapshot)?,
            up_to_date: filters
                .values("_up-to-date")
                .map(|_| UpToDateFilter::new(snapshot)),
        })
    }

    fn includes(&self, view: &TaskView) -> bool {
        if let Some(services) = &self.services
            && !services.contains(&view.service_id)
        {
            return false;
        }

        if let Some(nodes) = &self.nodes
            && !view.task.node.is_some_and(|node| nodes.contains(&node))
        {
            return false;
        }

        if let Some(up_to_date) = &self.up_to_date
            && !up_to_date.includes(view)
        {
            return false;
        }

        let no_labels = BTreeMap::new();
        let labels = view.spec.as_ref().map_or(&no_labels, |spec| &spec.labels);
        // Every task has the runtime `container`, so that filter passes all tasks or none.
        self.filters.matches_labels("label", labels) && self.filters.equals("runtime", "container")
    }
}

/// Returns whether one attempt of a task passes the filters that differ between attempts.
fn includes_attempt(filters: &Filters, row: &TaskRow<'_>) -> bool {
    filters.equals("desired-state", row.desired().as_str())
        && filters.has_prefix("id", &row.id.to_string())
        // The name is built only if a filter needs it.
        && (filters.values("name").is_none() || filters.has_prefix("name", &row.name()))
}

/// Resolves the `service` filter. A full id need not exist, because the tasks of a removed service
/// remain for a while.
fn resolve_services(
    filters: &Filters,
    snapshot: &Snapshot,
) -> Result<Option<BTreeSet<PublicId>>, ApiError> {
    let Some(values) = filters.values("service") else {
        return Ok(None);
    };

    let mut ids = BTreeSet::new();
    for reference in values {
        let id = match lookup::service(snapshot, reference) {
            Ok(view) => view.service.public_id(),
            Err(failure) => reference.parse().map_err(|_| failure)?,
        };
        ids.insert(id);
    }
    Ok(Some(ids))
}

/// Resolves the `node` filter. As for services, a full id need not exist.
fn resolve_nodes(
    filters: &Filters,
    snapshot: &Snapshot,
) -> Result<Option<BTreeSet<NodeId>>, ApiError> {
    let Some(values) = filters.values("node") else {
        return Ok(None);
    };

    let mut ids = BTreeSet::new();
    for reference in values {
        let id = match lookup::node(snapshot, reference) {
            Ok(view) => view.id,
            Err(failure) => reference.parse().map_err(|_| failure)?,
        };
        ids.insert(id);
    }
    Ok(Some(ids))
}

//! Handlers for `/tasks`.
//!
//! A task that its node has restarted has several *attempts*, each of which is listed as one task.
//!
//! The docker CLI waits for a rollout by counting the tasks that pass the filter `_up-to-date`.
//! That filter therefore hides the tasks that would make the wait hang or end too early.

use crate::filters::Filters;
use crate::handlers::services::invalid_parameter;
use crate::render::networks::NetworkIndex;
use crate::render::tasks::{TaskRow, TemplateCache, rows, task};
use crate::request::ParsedRequest;
use crate::response::{self, ApiError, ApiResult};
use crate::{Api, lookup};
use peer_api_types::{ResourceKind, TaskState};
use peer_core::view::TaskView;
use peer_model::ids::{NodeId, PublicId, TaskId};
use peer_model::nodes::Availability;
use peer_model::tasks::Slot;
use peer_operations::{Selection, Snapshot, SnapshotScope};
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
            if matches(&filters, &row) {
                listed.push(task(&row, &mut templates, &mut networks));
            }
        }
    }

    response::ok(&listed)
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
    /// With the filter `_up-to-date`, the up-to-date tasks that the docker CLI must not see.
    hidden: Option<BTreeSet<TaskId>>,
}

impl<'a> TaskFilter<'a> {
    fn new(filters: &'a Filters, snapshot: &Snapshot) -> Result<Self, ApiError> {
        Ok(Self {
            filters,
            services: services(filters, snapshot)?,
            nodes: nodes(filters, snapshot)?,
            hidden: filters
                .values("_up-to-date")
                .map(|_| hidden_from_progress(snapshot)),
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

        if let Some(hidden) = &self.hidden {
            let is_hidden = is_retired_global_task(view) || hidden.contains(&view.task.id);
            if !view.up_to_date || is_hidden {
                return false;
            }
        }

        let no_labels = BTreeMap::new();
        let labels = view.spec.as_ref().map_or(&no_labels, |spec| &spec.labels);
        self.filters.matches_labels("label", labels) && self.filters.equals("runtime", "container")
    }
}

/// Returns the up-to-date tasks that would mislead the docker CLI while it waits for a rollout.
fn hidden_from_progress(snapshot: &Snapshot) -> BTreeSet<TaskId> {
    let mut hidden = blocked_replacements(snapshot);
    hidden.extend(last_canary_tasks(snapshot));
    hidden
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

    let serving: BTreeSet<TaskId> = snapshot
        .tasks
        .iter()
        .filter(|view| view.up_to_date && view.task.desired.is_live() && view.is_running())
        .filter(|view| view.task.node.is_some_and(|node| drained.contains(&node)))
        .map(|view| view.task.id)
        .collect();

    snapshot
        .tasks
        .iter()
        .map(|view| &view.task)
        .filter(|task| task.node.is_none())
        .filter(|task| task.replaces.is_some_and(|old| serving.contains(&old)))
        .map(|task| task.id)
        .collect()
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
        let Some(canary) = canary.filter(|canary| canary.phase.is_active()) else {
            continue;
        };

        // The CLI keeps waiting as long as it sees one task fewer than the service needs.
        let visible = (view.desired as usize).saturating_sub(1);
        for number in canary.slots.iter().skip(visible) {
            last_slots.insert((view.service.id, Slot::Replica(*number)));
        }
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

/// Returns whether one attempt of a task passes the filters that differ between attempts.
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
fn nodes(filters: &Filters, snapshot: &Snapshot) -> Result<Option<BTreeSet<NodeId>>, ApiError> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::views;

    #[test]
    fn replacement_is_blocked_only_while_old_task_is_on_drained_node() {
        let mut snapshot = views::snapshot();
        let id = TaskId::from_u128(99);
        let mut replacement = snapshot.tasks[0].clone();
        replacement.task.replaces = Some(replacement.task.id);
        replacement.task.id = id;
        replacement.task.node = None;
        replacement.status = None;
        snapshot.tasks.push(replacement);
        assert_eq!(blocked_replacements(&snapshot), BTreeSet::new());

        snapshot.nodes[0].spec.availability = Availability::Drain;
        assert_eq!(blocked_replacements(&snapshot), BTreeSet::from([id]));
    }
}

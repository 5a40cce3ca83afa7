//! Handlers for `/tasks`.

use crate::backend::{Snapshot, Want};
use crate::filters::Filters;
use crate::request::Call;
use crate::render::task::{Row, Templates, rows, task};
use crate::response::{self, Answer, Failure};
use crate::{Api, lookup};
use peer_core::view::TaskView;
use peer_model::ids::{NodeId, ServiceId, TaskId};
use peer_model::node::Availability;
use peer_model::task::{Desired, Slot};
use std::collections::{BTreeMap, BTreeSet};

const FILTERS: &[&str] = &["_up-to-date", "desired-state", "id", "label", "name", "node", "runtime", "service"];
/// Swarm's task states, which are the valid values of the `desired-state` filter.
const DESIRED: &[&str] = &[
    "new",
    "pending",
    "assigned",
    "accepted",
    "preparing",
    "ready",
    "starting",
    "running",
    "complete",
    "shutdown",
    "failed",
    "rejected",
    "remove",
    "orphaned",
];

/// Handles `GET /tasks`.
pub async fn list(api: &Api, call: &Call) -> Answer {
    let filters = Filters::of(&call.query, FILTERS)?;
    filters.check("desired-state", DESIRED)?;
    let snapshot = api.backend.snapshot(wanted(&filters)).await?;
    let services = services(&filters, &snapshot)?;
    let nodes = nodes(&filters, &snapshot)?;
    let no_labels = BTreeMap::new();
    let up_to_date = filters.values("_up-to-date").is_some();
    let in_vain = if up_to_date { successors_in_vain(&snapshot) } else { BTreeSet::new() };
    let mut templates = Templates::default();
    let mut shown = Vec::new();
    for view in &snapshot.tasks {
        let labels = view.spec.as_ref().map_or(&no_labels, |spec| &spec.labels);
        if is_of_an_earlier_life(view) {
            continue;
        }
        let in_it = services.as_ref().is_none_or(|ids| ids.contains(&view.task.service))
            && nodes.as_ref().is_none_or(|ids| view.task.node.is_some_and(|node| ids.contains(&node)))
            && (!up_to_date || view.up_to_date && !was_let_go(view) && !in_vain.contains(&view.task.id))
            && filters.labels("label", labels)
            && filters.equals("runtime", "container");
        if in_it {
            let rows = rows(view);
            shown.extend(rows.iter().filter(|row| matches(&filters, row)).map(|row| task(row, &mut templates)));
        }
    }
    response::ok(&shown)
}

/// Returns whether this is a global service's task on a node that should no longer run it. The
/// docker CLI must not wait for it.
fn was_let_go(view: &TaskView) -> bool {
    matches!(view.task.slot, Slot::Node(_)) && !view.task.desired.is_live()
}

/// Returns the unassigned replacements of up-to-date tasks that still run on a drained node. The
/// old task keeps serving until another node is available, so the docker CLI must not wait for the
/// replacement.
fn successors_in_vain(snapshot: &Snapshot) -> BTreeSet<TaskId> {
    let drained = snapshot.nodes.iter().filter(|node| node.policy.availability == Availability::Drain);
    let drained: BTreeSet<NodeId> = drained.map(|node| node.id).collect();
    let serves = |view: &&TaskView| {
        view.up_to_date
            && view.task.desired.is_live()
            && view.task.node.is_some_and(|node| drained.contains(&node))
            && view.runs()
    };
    let serving: BTreeSet<TaskId> = snapshot.tasks.iter().filter(serves).map(|view| view.task.id).collect();
    let tasks = snapshot.tasks.iter().map(|view| &view.task);
    let in_vain = tasks.filter(|task| task.node.is_none() && task.replaces.is_some_and(|old| serving.contains(&old)));
    in_vain.map(|task| task.id).collect()
}

/// Returns whether the task belongs to a removed service that was recreated with the same name, and
/// therefore the same id. Such a task is being removed, and its revision no longer exists.
fn is_of_an_earlier_life(view: &TaskView) -> bool {
    view.task.desired == Desired::Remove && view.spec_json.is_none()
}

/// Returns the lists that are needed to evaluate the filters.
fn wanted(filters: &Filters) -> Want {
    let nodes = ["node", "_up-to-date"].iter().any(|filter| filters.values(filter).is_some());
    Want { tasks: true, services: filters.values("service").is_some(), nodes }
}

fn matches(filters: &Filters, row: &Row<'_>) -> bool {
    filters.equals("desired-state", row.desired())
        && filters.begins("id", &row.id.to_string())
        && (filters.values("name").is_none() || filters.begins("name", &row.name()))
}

/// Resolves the `service` filter. A full id need not exist, because the tasks of a removed service
/// remain for a while.
fn services(filters: &Filters, snapshot: &Snapshot) -> Result<Option<BTreeSet<ServiceId>>, Failure> {
    let Some(values) = filters.values("service") else { return Ok(None) };
    let resolve = |text: &String| match lookup::service(snapshot, text) {
        Ok(view) => Ok(view.service.id),
        Err(failure) => text.parse().map_err(|_| failure),
    };
    values.iter().map(resolve).collect::<Result<_, _>>().map(Some)
}

fn nodes(filters: &Filters, snapshot: &Snapshot) -> Result<Option<BTreeSet<NodeId>>, Failure> {
    let Some(values) = filters.values("node") else { return Ok(None) };
    let resolve = |text: &String| match lookup::node(snapshot, text) {
        Ok(view) => Ok(view.id),
        Err(failure) => text.parse().map_err(|_| failure),
    };
    values.iter().map(resolve).collect::<Result<_, _>>().map(Some)
}

/// Handles `GET /tasks/ID`.
pub async fn inspect(api: &Api, text: &str) -> Answer {
    let snapshot = api.backend.snapshot(Want { tasks: true, ..Want::CLUSTER }).await?;
    let rows: Vec<Row<'_>> = snapshot.tasks.iter().flat_map(rows).collect();
    let row = lookup::find(&rows, "task", text, |row| row.id.to_string(), |row| row.name() == text)?;
    response::ok(&task(row, &mut Templates::default()))
}

//! Task table of `service ps` and `node ps`. Tasks are sorted by slot, and a slot's old tasks are
//! indented below its current task.

use super::client::{Client, with_query};
use super::console::Console;
use super::error::CliError;
use super::image::familiar_name;
use super::json::{array_at, items, str_at, u64_at};
use super::list::{self as listing, ListArgs, Row, short_id};
use super::table::natural_cmp;
use super::task_error;
use super::units::{capitalize, format_ago};
use clap::Args;
use jiff::Timestamp;
use serde_json::Value;
use std::collections::BTreeMap;

/// Options of the commands that list tasks.
#[derive(Debug, Args)]
pub struct TaskArgs {
    #[command(flatten)]
    list: ListArgs,
    /// Do not map IDs to names
    #[arg(long)]
    no_resolve: bool,
}

const HEADER: [&str; 8] = ["ID", "NAME", "IMAGE", "NODE", "DESIRED STATE", "CURRENT STATE", "ERROR", "PORTS"];
const FIELDS: [&str; 8] = ["ID", "Name", "Image", "Node", "DesiredState", "CurrentState", "Error", "Ports"];
/// Width of the error column. Docker's limit of 30 cuts off most errors before the cause.
const MAX_ERROR_CHARS: usize = 50;

/// Prints the tasks of the services or nodes in `ids`. `filter_key` is "service" or "node".
pub async fn print_tasks(
    args: &TaskArgs,
    filter_key: &str,
    ids: &[String],
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let mut pairs = args.list.filter.clone();
    pairs.extend(ids.iter().map(|id| (filter_key.to_owned(), id.clone())));
    let filters = listing::encode_filters(&pairs).unwrap_or_default();
    let tasks = client.get(&with_query("/tasks", &[("filters", &filters)])).await?;
    let (services, nodes) = if args.no_resolve {
        (BTreeMap::new(), BTreeMap::new())
    } else {
        let (services, nodes) = (client.get("/services").await?, client.get("/nodes").await?);
        (names_by_id(&services, "/Spec/Name"), names_by_id(&nodes, "/Description/Hostname"))
    };
    let rows = rows(items(&tasks), &services, &nodes, args.list.no_trunc, console.now());
    listing::print_rows(&args.list, &HEADER, rows, console)
}

fn names_by_id(objects: &Value, name_pointer: &str) -> BTreeMap<String, String> {
    let named = items(objects).iter().filter(|object| !str_at(object, name_pointer).is_empty());
    named.map(|object| (str_at(object, "/ID").to_owned(), str_at(object, name_pointer).to_owned())).collect()
}

type NamesById = BTreeMap<String, String>;

fn rows(tasks: &[Value], services: &NamesById, nodes: &NamesById, no_trunc: bool, now: Timestamp) -> Vec<Row> {
    let name_or_id = |names: &NamesById, id: &str| names.get(id).cloned().unwrap_or_else(|| id.to_owned());
    let name = |task: &Value| {
        let service = name_or_id(services, str_at(task, "/ServiceID"));
        match u64_at(task, "/Slot") {
            0 => format!("{service}.{}", str_at(task, "/NodeID")),
            slot => format!("{service}.{slot}"),
        }
    };
    let created = |task: &Value| str_at(task, "/CreatedAt").parse::<Timestamp>().unwrap_or_default();
    let mut named: Vec<(String, &Value)> = tasks.iter().map(|task| (name(task), task)).collect();
    // Within a slot, the task that should be running sorts first, then the newest. Creation time
    // alone is not reliable, because different leaders may have had different clocks.
    let is_stopped = |task: &Value| !matches!(str_at(task, "/DesiredState"), "running" | "ready");
    named.sort_by(|(a, x), (b, y)| {
        natural_cmp(a, b).then_with(|| is_stopped(x).cmp(&is_stopped(y))).then_with(|| created(y).cmp(&created(x)))
    });
    let mut rows = Vec::with_capacity(named.len());
    let mut previous_name = String::new();
    for (name, task) in named {
        let display_name = if name == previous_name { format!(" \\_ {name}") } else { name.clone() };
        previous_name.clone_from(&name);
        let mut row = row(task, display_name, name_or_id(nodes, str_at(task, "/NodeID")), no_trunc, now);
        row.fields.insert("Name".to_owned(), name.into());
        rows.push(row);
    }
    rows
}

fn row(task: &Value, name: String, node: String, no_trunc: bool, now: Timestamp) -> Row {
    let id = short_id(str_at(task, "/ID"), no_trunc);
    let image = str_at(task, "/Spec/ContainerSpec/Image");
    let image = if no_trunc { image.to_owned() } else { familiar_name(image) };
    let state = format!(
        "{} {}",
        capitalize(str_at(task, "/Status/State")),
        format_ago(str_at(task, "/Status/Timestamp"), now).to_lowercase()
    );
    let cells = vec![
        id,
        name,
        image,
        node,
        capitalize(str_at(task, "/DesiredState")),
        state,
        error_cell(task, no_trunc),
        ports_cell(task),
    ];
    // Docker's `ps -q` prints full ids, unlike its `ls -q`.
    Row::new(str_at(task, "/ID").to_owned(), &FIELDS, cells)
}

fn error_cell(task: &Value, no_trunc: bool) -> String {
    let message = task_error::shorten(str_at(task, "/Status/Err"), if no_trunc { usize::MAX } else { MAX_ERROR_CHARS });
    if message.is_empty() { message } else { format!("\"{message}\"") }
}

fn ports_cell(task: &Value) -> String {
    let port = |port: &Value| {
        format!("*:{}->{}/{}", u64_at(port, "/PublishedPort"), u64_at(port, "/TargetPort"), str_at(port, "/Protocol"))
    };
    array_at(task, "/Status/PortStatus/Ports").iter().map(port).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;

    fn table(tasks: &Value, no_trunc: bool, now: &str) -> String {
        let services = names_by_id(
            &serde_json::json!([fixtures::service_greeters(), { "ID": "phi04jbeyuf5ltw9k0im2l1zm", "Spec": { "Name": "rich" } }]),
            "/Spec/Name",
        );
        let nodes = names_by_id(&fixtures::nodes(), "/Description/Hostname");
        let rows = rows(items(tasks), &services, &nodes, no_trunc, now.parse().unwrap());
        super::super::table::format_table(&HEADER, &rows.into_iter().map(|row| row.cells).collect::<Vec<_>>())
    }

    #[test]
    fn five_replicas_match_docker_output() {
        assert_eq!(table(&fixtures::tasks_five(), false, "2026-11-22T20:35:47.6Z"), fixtures::SERVICE_PS_FIVE);
    }

    #[test]
    fn old_tasks_are_listed_below_current_task() {
        assert_eq!(table(&fixtures::tasks_on_node(), false, "2026-11-22T20:36:19.3Z"), fixtures::NODE_PS);
    }

    #[test]
    fn no_trunc_prints_full_values() {
        assert_eq!(table(&fixtures::tasks_rich(), true, "2026-11-22T20:37:34.5Z"), fixtures::SERVICE_PS_RICH);
    }

    #[test]
    fn long_errors_are_shortened_and_quoted() {
        let task = |err: &str| serde_json::json!({ "Status": { "Err": err } });
        assert_eq!(error_cell(&task(""), false), "");
        assert_eq!(error_cell(&task("no suitable node"), false), "\"no suitable node\"");
        let long = "pull access denied for shop/web, repository does not exist or may require 'docker login'";
        assert_eq!(error_cell(&task(long), false), "\"image not found or access denied\"");
        assert_eq!(error_cell(&task(long), true), format!("\"{long}\""));
    }
}

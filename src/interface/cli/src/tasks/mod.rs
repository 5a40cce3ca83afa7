//! Task table of `service ps` and `node ps`. Tasks are sorted by slot, and a slot's old tasks are
//! indented below its current task.

pub(crate) mod error;

use super::canary;
use super::client::{Client, with_query};
use super::console::Console;
use super::error::CliError;
use super::list::{self as listing, FilteredListArgs, Row, short_id};
use super::table::natural_cmp;
use super::units::{capitalize, format_ago};
use crate::images::reference::familiar_name;
use clap::Args;
use jiff::Timestamp;
use peer_api_types::{Node, PortConfig, Service, Task, TaskState};
use std::cmp::Ordering;
use std::collections::BTreeMap;

/// Options of the commands that list tasks.
#[derive(Debug, Args)]
pub struct TaskArgs {
    #[command(flatten)]
    list: FilteredListArgs,
    /// Do not map IDs to names
    #[arg(long)]
    no_resolve: bool,
}

const HEADER: [&str; 8] = [
    "ID",
    "NAME",
    "IMAGE",
    "NODE",
    "DESIRED STATE",
    "CURRENT STATE",
    "ERROR",
    "PORTS",
];
const FIELDS: [&str; 8] = [
    "ID",
    "Name",
    "Image",
    "Node",
    "DesiredState",
    "CurrentState",
    "Error",
    "Ports",
];
/// Width of the error column. Docker's limit of 30 cuts off most errors before the cause.
const MAX_ERROR_CHARS: usize = 50;

/// Whose tasks a command lists.
#[derive(Clone, Copy)]
pub enum Owners<'a> {
    Services(&'a [Service]),
    /// The ids of nodes.
    Nodes(&'a [String]),
}

/// Prints the tasks of some services or nodes.
pub async fn print_tasks(
    args: &TaskArgs,
    owners: Owners<'_>,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let (filter_key, ids) = match owners {
        Owners::Services(all) => ("service", Vec::from_iter(all.iter().map(|it| &it.id))),
        Owners::Nodes(ids) => ("node", Vec::from_iter(ids)),
    };

    let mut pairs = args.list.filter.clone();
    pairs.extend(ids.iter().map(|&id| (filter_key.to_owned(), id.clone())));
    let filters = listing::encode_filters(&pairs).unwrap_or_default();
    let tasks: Vec<Task> = client
        .get(&with_query("/tasks", &[("filters", &filters)]))
        .await?;

    // Without these lists, the table shows ids.
    let mut services: Vec<Service> = Vec::new();
    let mut nodes: Vec<Node> = Vec::new();
    if !args.no_resolve {
        services = match owners {
            Owners::Services(services) => services.to_vec(),
            Owners::Nodes(_) => client.get("/services").await?,
        };
        nodes = client.get("/nodes").await?;
    }

    let rows = rows(
        &tasks,
        &services,
        &nodes,
        args.list.output.no_trunc,
        console.now(),
    );
    listing::print_rows(&args.list.output, &HEADER, rows, console)?;

    // No task shows that a node cannot open a port of the routing mesh.
    if let Owners::Services(_) = owners {
        for service in &services {
            for warning in crate::ports::blocked_port_warnings(service, &nodes) {
                console.warn(&warning);
            }
        }
    }
    Ok(())
}

fn rows(
    tasks: &[Task],
    services: &[Service],
    nodes: &[Node],
    no_trunc: bool,
    now: Timestamp,
) -> Vec<Row> {
    let services: BTreeMap<&str, &Service> = services
        .iter()
        .map(|service| (service.id.as_str(), service))
        .collect();
    let hostnames: BTreeMap<&str, &str> = nodes
        .iter()
        .map(|node| (node.id.as_str(), node.hostname()))
        .collect();

    let mut listed = Vec::with_capacity(tasks.len());
    for task in tasks {
        let service = services.get(task.service_id.as_str()).copied();
        let hostname = hostnames.get(task.node_id.as_str()).copied();
        listed.push(ListedTask {
            task,
            name: task_name(task, service),
            node: name_or_id(hostname, &task.node_id),
            is_canary: service.is_some_and(|service| is_canary(task, service)),
        });
    }
    listed.sort_by(display_order);

    let mut rows = Vec::with_capacity(listed.len());
    let mut previous_name = "";
    for entry in &listed {
        let display_name = if entry.name == previous_name {
            format!(" \\_ {}", entry.name)
        } else {
            entry.name.clone()
        };
        rows.push(row(entry, display_name, no_trunc, now));
        previous_name = &entry.name;
    }

    rows
}

/// A task, with the details that come from its service and its node.
struct ListedTask<'a> {
    task: &'a Task,
    /// `SERVICE.SLOT`, or `SERVICE.NODE_ID` for a task without a slot.
    name: String,
    /// The hostname of the task's node, or its id.
    node: &'a str,
    is_canary: bool,
}

fn name_or_id<'a>(name: Option<&'a str>, id: &'a str) -> &'a str {
    name.filter(|name| !name.is_empty()).unwrap_or(id)
}

fn task_name(task: &Task, service: Option<&Service>) -> String {
    let service = name_or_id(service.map(Service::name), &task.service_id);
    match task.slot {
        None | Some(0) => format!("{service}.{}", task.node_id),
        Some(slot) => format!("{service}.{slot}"),
    }
}

/// Returns true if the task fills a canary slot of the release that is in progress.
fn is_canary(task: &Task, service: &Service) -> bool {
    if task.desired_state.is_terminal() {
        return false;
    }

    canary::active(service).is_some_and(|release| canary::has_slot_of(release, task))
}

/// Orders tasks by name. Within a slot, the task that should be running sorts first, then the
/// newest. Creation time alone is not reliable, because different leaders may have had different
/// clocks.
fn display_order(a: &ListedTask, b: &ListedTask) -> Ordering {
    natural_cmp(&a.name, &b.name)
        .then_with(|| should_stop(a.task).cmp(&should_stop(b.task)))
        .then_with(|| created_at(b.task).cmp(&created_at(a.task)))
}

fn should_stop(task: &Task) -> bool {
    !matches!(task.desired_state, TaskState::Running | TaskState::Ready)
}

fn created_at(task: &Task) -> Timestamp {
    task.created_at.parse().unwrap_or_default()
}

/// Returns the row of a task. `display_name` is its name as the table shows it.
fn row(listed: &ListedTask, display_name: String, no_trunc: bool, now: Timestamp) -> Row {
    let task = listed.task;
    let image = task.spec.image();
    let image = if no_trunc {
        image.to_owned()
    } else {
        familiar_name(image)
    };

    let mut state = format!(
        "{} {}",
        capitalize(task.status.state.as_str()),
        format_ago(&task.status.timestamp, now).to_lowercase(),
    );
    if task.peer_provisional {
        state.push_str(" (provisional)");
    }
    if listed.is_canary {
        state.push_str(" (canary)");
    }

    let cells = vec![
        short_id(&task.id, no_trunc),
        display_name,
        image,
        listed.node.to_owned(),
        capitalize(task.desired_state.as_str()),
        state,
        error_cell(task, no_trunc),
        ports_cell(task),
    ];

    // Docker's `ps -q` prints full ids, unlike its `ls -q`.
    let mut row = Row::new(task.id.clone(), &FIELDS, cells);

    // JSON and templates get the name without the indentation.
    row.fields
        .insert("Name".to_owned(), listed.name.as_str().into());
    row
}

fn error_cell(task: &Task, no_trunc: bool) -> String {
    let max_chars = if no_trunc {
        usize::MAX
    } else {
        MAX_ERROR_CHARS
    };
    let message = error::shorten(&error_text(task), max_chars);

    if message.is_empty() {
        message
    } else {
        format!("\"{message}\"")
    }
}

/// Returns the task's error. Without one, names the ports on which the task does not listen.
fn error_text(task: &Task) -> String {
    if !task.status.err.is_empty() {
        return task.status.err.clone();
    }

    match &task.status.closed_ports[..] {
        [] => String::new(),
        [port] => format!("port {port} is closed"),
        ports => {
            let ports: Vec<String> = ports.iter().map(u16::to_string).collect();
            format!("ports {} are closed", ports.join(", "))
        }
    }
}

fn ports_cell(task: &Task) -> String {
    let ports = &task.status.port_status.ports;
    let ports: Vec<String> = ports.iter().map(format_port).collect();
    ports.join(",")
}

fn format_port(port: &PortConfig) -> String {
    format!(
        "*:{}->{}/{}",
        port.published(),
        port.target(),
        port.protocol_name()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;
    use crate::testing::from_json;
    use serde_json::{Value, json};

    fn table(tasks: Value, no_trunc: bool, now: &str) -> String {
        let rich = json!({ "ID": "phi04jbeyuf5ltw9k0im2l1zm", "Spec": { "Name": "rich" } });
        let services = [from_json(fixtures::service_greeters()), from_json(rich)];
        let tasks: Vec<Task> = from_json(tasks);
        let nodes: Vec<Node> = from_json(fixtures::nodes());
        let rows = rows(&tasks, &services, &nodes, no_trunc, now.parse().unwrap());
        crate::table::format_table(
            &HEADER,
            &rows.into_iter().map(|row| row.cells).collect::<Vec<_>>(),
        )
    }

    #[test]
    fn five_replicas_match_docker_output() {
        assert_eq!(
            table(fixtures::tasks_five(), false, "2026-11-22T20:35:47.6Z"),
            fixtures::SERVICE_PS_FIVE
        );
    }

    #[test]
    fn old_tasks_are_listed_below_current_task() {
        assert_eq!(
            table(fixtures::tasks_on_node(), false, "2026-11-22T20:36:19.3Z"),
            fixtures::NODE_PS
        );
    }

    #[test]
    fn no_trunc_prints_full_values() {
        assert_eq!(
            table(fixtures::tasks_rich(), true, "2026-11-22T20:37:34.5Z"),
            fixtures::SERVICE_PS_RICH
        );
    }

    #[test]
    fn long_errors_are_shortened_and_quoted() {
        let task = |err: &str| from_json(json!({ "Status": { "Err": err } }));
        assert_eq!(error_cell(&task(""), false), "");
        assert_eq!(
            error_cell(&task("no suitable node"), false),
            "\"no suitable node\""
        );
        let long = "pull access denied for shop/web, repository does not exist or may require 'docker login'";
        assert_eq!(
            error_cell(&task(long), false),
            "\"image not found or access denied\""
        );
        assert_eq!(error_cell(&task(long), true), format!("\"{long}\""));
    }
}

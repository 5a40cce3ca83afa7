//! Task table of `service ps` and `node ps`. Tasks are sorted by slot, and a slot's old tasks are
//! indented below its current task.

use super::canary;
use super::client::{Client, with_query};
use super::console::Console;
use super::error::CliError;
use super::image::familiar_name;
use super::list::{self as listing, ListArgs, Row, short_id};
use super::table::natural_cmp;
use super::task_error;
use super::units::{capitalize, format_ago};
use clap::Args;
use jiff::Timestamp;
use peer_api_types::{Node, PortConfig, Service, Task, TaskState};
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
    let tasks: Vec<Task> = client
        .get(&with_query("/tasks", &[("filters", &filters)]))
        .await?;
    let (services, nodes): (Vec<Service>, Vec<Node>) = if args.no_resolve {
        (Vec::new(), Vec::new())
    } else {
        (client.get("/services").await?, client.get("/nodes").await?)
    };
    let rows = rows(&tasks, &services, &nodes, args.list.no_trunc, console.now());
    listing::print_rows(&args.list, &HEADER, rows, console)
}

fn rows(
    tasks: &[Task],
    services: &[Service],
    nodes: &[Node],
    no_trunc: bool,
    now: Timestamp,
) -> Vec<Row> {
    let releases: BTreeMap<&str, _> = services
        .iter()
        .filter_map(|service| Some((service.id.as_str(), canary::active(service)?)))
        .collect();
    let is_canary = |task: &Task| {
        let slots = releases
            .get(task.service_id.as_str())
            .map_or(&[][..], |release| &release.slots);
        !task.desired_state.is_terminal()
            && slots.iter().any(|slot| task.slot == Some(u64::from(*slot)))
    };
    let services = services
        .iter()
        .map(|service| (service.id.as_str(), service.name()))
        .collect();
    let nodes = nodes
        .iter()
        .map(|node| (node.id.as_str(), node.hostname()))
        .collect();
    let name_or_id = |names: &BTreeMap<&str, &str>, id: &str| {
        names
            .get(id)
            .copied()
            .filter(|name| !name.is_empty())
            .unwrap_or(id)
            .to_owned()
    };
    let name = |task: &Task| {
        let service = name_or_id(&services, &task.service_id);
        match task.slot {
            None | Some(0) => format!("{service}.{}", task.node_id),
            Some(slot) => format!("{service}.{slot}"),
        }
    };
    let created = |task: &Task| task.created_at.parse::<Timestamp>().unwrap_or_default();
    let mut named: Vec<(String, &Task)> = tasks.iter().map(|task| (name(task), task)).collect();
    // Within a slot, the task that should be running sorts first, then the newest. Creation time
    // alone is not reliable, because different leaders may have had different clocks.
    let is_stopped =
        |task: &Task| !matches!(task.desired_state, TaskState::Running | TaskState::Ready);
    named.sort_by(|(a, x), (b, y)| {
        natural_cmp(a, b)
            .then_with(|| is_stopped(x).cmp(&is_stopped(y)))
            .then_with(|| created(y).cmp(&created(x)))
    });
    let mut rows = Vec::with_capacity(named.len());
    let mut previous_name = String::new();
    for (name, task) in named {
        let display_name = if name == previous_name {
            format!(" \\_ {name}")
        } else {
            name.clone()
        };
        previous_name.clone_from(&name);
        let mut row = row(
            task,
            display_name,
            name_or_id(&nodes, &task.node_id),
            is_canary(task),
            no_trunc,
            now,
        );
        row.fields.insert("Name".to_owned(), name.into());
        rows.push(row);
    }
    rows
}

fn row(
    task: &Task,
    name: String,
    node: String,
    is_canary: bool,
    no_trunc: bool,
    now: Timestamp,
) -> Row {
    let id = short_id(&task.id, no_trunc);
    let image = task.spec.image();
    let image = if no_trunc {
        image.to_owned()
    } else {
        familiar_name(image)
    };
    let state = format!(
        "{} {}{}{}",
        capitalize(task.status.state.as_str()),
        format_ago(&task.status.timestamp, now).to_lowercase(),
        if task.peer_provisional {
            " (provisional)"
        } else {
            ""
        },
        if is_canary { " (canary)" } else { "" },
    );
    let cells = vec![
        id,
        name,
        image,
        node,
        capitalize(task.desired_state.as_str()),
        state,
        error_cell(task, no_trunc),
        ports_cell(task),
    ];
    // Docker's `ps -q` prints full ids, unlike its `ls -q`.
    Row::new(task.id.clone(), &FIELDS, cells)
}

fn error_cell(task: &Task, no_trunc: bool) -> String {
    let error = match &task.status.closed_ports[..] {
        _ if !task.status.err.is_empty() => task.status.err.clone(),
        [] => String::new(),
        [port] => format!("port {port} is closed"),
        ports => format!(
            "ports {} are closed",
            ports
                .iter()
                .map(u16::to_string)
                .collect::<Vec<_>>()
                .join(", ")
        ),
    };
    let message = task_error::shorten(
        &error,
        if no_trunc {
            usize::MAX
        } else {
            MAX_ERROR_CHARS
        },
    );
    if message.is_empty() {
        message
    } else {
        format!("\"{message}\"")
    }
}

fn ports_cell(task: &Task) -> String {
    let port = |port: &PortConfig| {
        format!(
            "*:{}->{}/{}",
            port.published(),
            port.target(),
            port.protocol_name()
        )
    };
    task.status
        .port_status
        .ports
        .iter()
        .map(port)
        .collect::<Vec<_>>()
        .join(",")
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
        let (tasks, nodes): (Vec<Task>, Vec<Node>) =
            (from_json(tasks), from_json(fixtures::nodes()));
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

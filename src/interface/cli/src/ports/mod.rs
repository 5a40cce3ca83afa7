//! `peer mesh`: shows the published ports that are active in this node's data plane.
//!
//! The *data plane* forwards the traffic of published ports to replicas. Each port has a *path*:
//! the kernel (nftables) or the agent's own proxy (userspace). A port is *blocked* if this node
//! cannot open it, for example because another program uses it.

pub(crate) mod forward;

use super::client::Client;
use super::console::Console;
use super::error::CliError;
use super::list::{self, FilteredListArgs, Row, short_id};
use clap::{Args, Subcommand};
use peer_api_types::{ForwardingPath, Mesh, MeshPort, MeshReplica, Node, Service};
use std::collections::{BTreeMap, BTreeSet};

/// Inspect the routing mesh
#[derive(Debug, Subcommand)]
pub enum MeshCommand {
    /// List this node's published ports and their replicas
    ///
    /// HTTP ports count requests and other ports count connections, since the port was opened on
    /// this node. Ports in the kernel data plane report only their open connections, and FAILED
    /// counts those that have had no reply yet.
    Ls(LsArgs),
}

const EXAMPLES: &str = "\
Examples:
  peer mesh ls                            one row per port and replica
  peer mesh ls --filter service=web
  peer mesh ls --format '{{.Port}} {{.Replica}} {{.State}} {{.Open}}'
  peer -H unix:///run/other.sock mesh ls  another node's view";

const FILTER_HELP: &str = "Filter the output: port=9000, service=web, node=one or state=draining";
const FORMAT_HELP: &str = "Format the output: table, json, a Go template such as '{{.Port}}', or \
                           'table {{.Port}}\\t{{.Replica}}'";

/// Arguments of `peer mesh ls`.
#[derive(Debug, Args)]
#[command(visible_alias = "list", after_help = EXAMPLES)]
#[command(mut_arg("filter", |arg| arg.help(FILTER_HELP)))]
#[command(mut_arg("format", |arg| arg.help(FORMAT_HELP)))]
pub struct LsArgs {
    #[command(flatten)]
    list: FilteredListArgs,
}

const HEADER: [&str; 10] = [
    "PORT", "OPTIONS", "PATH", "SERVICE", "REPLICA", "NODE", "STATE", "OPEN", "TOTAL", "FAILED",
];
const FIELDS: [&str; 10] = [
    "Port", "Options", "Path", "Service", "Replica", "Node", "State", "Open", "Total", "Failed",
];

/// Runs a `peer mesh` subcommand.
pub async fn run(
    command: MeshCommand,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    match command {
        MeshCommand::Ls(args) => ls(&args, client, console).await,
    }
}

/// Prints the rows that match the filters, and warns about every blocked port.
async fn ls(args: &LsArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let filters = filters_by_field(&args.list.filter)?;

    let mesh: Mesh = client.get("/peer/mesh").await?;
    let rows: Vec<Row> = mesh
        .ports
        .iter()
        .flat_map(|port| port_rows(port, args.list.output.no_trunc))
        .filter(|row| matches_filters(row, &filters))
        .collect();
    list::print_rows(&args.list.output, &HEADER, rows, console)?;

    // `blocked` is the reason, or an empty string for a port that is open.
    for port in mesh.ports.iter().filter(|port| !port.blocked.is_empty()) {
        console.warn(&format!(
            "port {} cannot be opened on this node: {}",
            port.port, port.blocked
        ));
    }

    Ok(())
}

/// The accepted values of each filtered field.
type Filters<'a> = BTreeMap<&'static str, Vec<&'a str>>;

/// Groups the values of the `--filter` flags by field. Fails for an unknown key.
fn filters_by_field(flags: &[(String, String)]) -> Result<Filters<'_>, CliError> {
    let mut filters = Filters::new();
    for (key, value) in flags {
        let field = match key.as_str() {
            "port" => "Port",
            "service" => "Service",
            "node" => "Node",
            "state" => "State",
            _ => {
                return Err(CliError::usage(format!(
                    "--filter {key}: expected port, service, node or state"
                )));
            }
        };
        filters.entry(field).or_default().push(value);
    }

    Ok(filters)
}

/// Returns true if each filtered field of the row has one of the accepted values.
fn matches_filters(row: &Row, filters: &Filters) -> bool {
    FIELDS
        .iter()
        .zip(&row.cells)
        .all(|(field, cell)| match filters.get(field) {
            Some(values) => values.iter().any(|value| matches_value(field, cell, value)),
            None => true,
        })
}

/// Returns true if `cell` equals `value`. A port also matches a bare number that it includes.
fn matches_value(field: &str, cell: &str, value: &str) -> bool {
    cell == value || (field == "Port" && includes_port(cell, value))
}

/// Returns true if a cell such as `80/tcp` or `10000-20000/udp` includes the port `number`.
fn includes_port(cell: &str, number: &str) -> bool {
    let numbers = cell.split('/').next().unwrap_or_default();
    let (first, last) = numbers.split_once('-').unwrap_or((numbers, numbers));

    match [first, number, last].map(str::parse::<u16>) {
        [Ok(first), Ok(number), Ok(last)] => (first..=last).contains(&number),
        _ => false,
    }
}

/// The part of a row that describes one replica.
#[derive(Default)]
struct ReplicaCells<'a> {
    task_id: &'a str,
    name: String,
    node: &'a str,
    state: &'a str,
    open: u64,
    total: u64,
    failed: u64,
}

/// Returns one row per replica. A port without replicas gets one row with the port's own counters.
fn port_rows(port: &MeshPort, no_trunc: bool) -> Vec<Row> {
    if port.replicas.is_empty() {
        let cells = ReplicaCells {
            state: "empty",
            open: port.open,
            total: port.connections,
            failed: port.failures,
            ..ReplicaCells::default()
        };
        return vec![row(port, cells)];
    }

    port.replicas
        .iter()
        .map(|replica| row(port, replica_cells(replica, no_trunc)))
        .collect()
}

/// Returns the cells of a replica. An unknown name or hostname is replaced by the id.
fn replica_cells(replica: &MeshReplica, no_trunc: bool) -> ReplicaCells<'_> {
    let name = if replica.name.is_empty() {
        short_id(&replica.task_id, no_trunc)
    } else {
        replica.name.clone()
    };
    let node = if replica.hostname.is_empty() {
        &replica.node_id
    } else {
        &replica.hostname
    };

    ReplicaCells {
        task_id: &replica.task_id,
        name,
        node,
        state: replica.state.as_str(),
        open: replica.open,
        total: replica.total,
        failed: replica.failures,
    }
}

/// Returns the row of one replica of `port`. The state of a closed port hides that of the replica.
fn row(port: &MeshPort, replica: ReplicaCells) -> Row {
    let numbers = match port.last_port {
        Some(last) => format!("{}-{last}", port.port),
        None => port.port.to_string(),
    };
    // A port is *unmatched* if its `listen` option matches no address of this node.
    let state = if port.unmatched {
        "unmatched"
    } else if port.blocked.is_empty() {
        replica.state
    } else {
        "blocked"
    };

    // The kernel keeps no cumulative counts, so it has no total. The failures that it reports are
    // the open connections that have had no reply yet.
    let total = if port.path == ForwardingPath::Kernel {
        "-".to_owned()
    } else {
        replica.total.to_string()
    };

    let cells = vec![
        format!("{numbers}/{}", port.protocol),
        port.options.clone(),
        port.path.to_string(),
        port.service.clone(),
        replica.name,
        replica.node.to_owned(),
        state.to_owned(),
        replica.open.to_string(),
        total,
        replica.failed.to_string(),
    ];
    let mut row = Row::new(replica.task_id.to_owned(), &FIELDS, cells);
    row.fields
        .insert("TaskID".to_owned(), replica.task_id.into());
    row.fields
        .insert("Blocked".to_owned(), port.blocked.as_str().into());
    row
}

/// Returns a warning for each published port that a live node cannot open. This is not an error,
/// because other nodes can still serve the port.
pub(crate) fn blocked_port_warnings(service: &Service, nodes: &[Node]) -> Vec<String> {
    let mut warnings = Vec::new();
    for node in nodes.iter().filter(|node| !node.is_down()) {
        let Some(status) = &node.peer_status else {
            continue;
        };

        // One entry covers both protocols of a number, and its reason names them.
        let ports = service.endpoint.ports.iter();
        let numbers: BTreeSet<_> = ports.map(|port| port.published()).collect();
        for port in numbers {
            if let Some(reason) = status.blocked_ports.get(&port) {
                warnings.push(format!(
                    "published port {port} cannot be opened on {}: {reason}",
                    node.hostname()
                ));
            }
        }
    }

    warnings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::from_json;
    use crate::testing::{FakeAgent, console};
    use serde_json::{Value, json};

    fn sample_mesh() -> Value {
        let replica = |name: &str, host: &str, state: &str, open: u64| {
            json!({ "TaskID": format!("id-{name}"), "Name": name, "NodeID": "n", "Hostname": host, "Local": false,
                    "TargetPort": 8080, "State": state, "Open": open, "Total": 10, "Failures": 1 })
        };
        json!({ "DataPlane": "userspace", "Ports": [
            { "Port": 80, "Protocol": "tcp", "Options": "protocol=http", "Path": "userspace", "Service": "web", "Blocked": "", "Replicas":
                [replica("web.1", "node1", "routable", 3), replica("web.2", "node2", "draining", 1)] },
            { "Port": 90, "Protocol": "tcp", "Options": "", "Path": "kernel", "Service": "db", "Blocked": "address in use",
              "Open": 0, "Connections": 4, "Failures": 2, "Replicas": [] },
        ] })
    }

    async fn run_ls(args: &[&str]) -> (Result<(), CliError>, String, String) {
        #[derive(clap::Parser)]
        struct TestCli {
            #[command(flatten)]
            ls: LsArgs,
        }
        let agent = FakeAgent::start(|request| {
            assert_eq!(request.path, "/peer/mesh");
            (200, sample_mesh())
        });
        let (mut console, out, err) = console(false);
        let args: TestCli = clap::Parser::parse_from(std::iter::once(&"ls").chain(args));
        let result = ls(&args.ls, &agent.client(), &mut console).await;
        (result, out.text(), err.text())
    }

    #[tokio::test]
    async fn ls_prints_row_per_replica_and_warns_about_blocked_ports() {
        let (result, out, err) = run_ls(&[]).await;
        result.unwrap();
        assert_eq!(
            out,
            "PORT      OPTIONS         PATH        SERVICE   REPLICA   NODE      STATE      OPEN      TOTAL     FAILED\n\
             80/tcp    protocol=http   userspace   web       web.1     node1     routable   3         10        1\n\
             80/tcp    protocol=http   userspace   web       web.2     node2     draining   1         10        1\n\
             90/tcp                    kernel      db                            blocked    0         -         2\n"
        );
        assert_eq!(
            err,
            "warning: port 90 cannot be opened on this node: address in use\n"
        );
    }

    #[test]
    fn range_has_one_row_that_matches_each_of_its_ports() {
        let range = crate::testing::from_json(
            json!({ "Port": 10_000, "LastPort": 20_000, "Protocol": "udp" }),
        );
        let cell = &port_rows(&range, false)[0].cells[0];
        assert_eq!(cell, "10000-20000/udp");
        assert_eq!(
            ["9999", "10000", "20000", "20001"].map(|port| includes_port(cell, port)),
            [false, true, true, false]
        );
        assert!(includes_port("80/tcp", "80") && !includes_port("80/tcp", "8"));
    }

    #[tokio::test]
    async fn ls_supports_filters_templates_and_json() {
        let (_, out, _) = run_ls(&[
            "--filter",
            "state=draining",
            "--format",
            "{{.Replica}} {{.Open}}",
        ])
        .await;
        assert_eq!(out, "web.2 1\n");
        let (_, out, _) = run_ls(&["--filter", "service=db", "--format", "json"]).await;
        assert_eq!(
            serde_json::from_str::<Value>(&out).unwrap()["Blocked"],
            "address in use"
        );
        assert!(
            run_ls(&["--filter", "colour=red"])
                .await
                .0
                .unwrap_err()
                .message()
                .contains("expected port, service")
        );
    }

    #[test]
    fn blocked_port_warning_names_node() {
        let service = json!({ "Endpoint": { "Ports": [{ "PublishedPort": 7373 }, { "PublishedPort": 80 }] } });
        let node = |name: &str, state: &str| {
            json!({ "Description": { "Hostname": name }, "Status": { "State": state },
        "PeerStatus": { "BlockedPorts": { "7373": "address in use", "9": "of another service" } } })
        };
        let nodes = [
            from_json(node("node1", "ready")),
            from_json(node("node2", "down")),
        ];
        assert_eq!(
            blocked_port_warnings(&from_json(service), &nodes),
            ["published port 7373 cannot be opened on node1: address in use"]
        );
    }
}

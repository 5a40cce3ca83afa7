//! `peer mesh`: shows the published ports that are active in this node's data plane.

use super::client::Client;
use super::console::Console;
use super::error::CliError;
use super::json::{array_at, str_at, u64_at};
use super::list::{self as listing, ListArgs, Row, short_id};
use clap::{Args, Subcommand};
use serde_json::Value;
use std::collections::BTreeMap;

/// Inspect the routing mesh
#[derive(Debug, Subcommand)]
pub enum MeshCommand {
    /// List this node's published ports and their replicas
    ///
    /// HTTP ports count requests and other ports count connections, since the port was opened on
    /// this node. Ports in the kernel data plane report only their open connections.
    Ls(LsArgs),
}

const EXAMPLES: &str = "\
Examples:
  peer mesh ls                            one row per port and replica
  peer mesh ls --filter service=web
  peer mesh ls --format '{{.Port}} {{.Replica}} {{.State}} {{.Open}}'
  peer -H unix:///run/other.sock mesh ls  another node's view";

/// Arguments of `peer mesh ls`.
#[derive(Debug, Args)]
#[command(visible_alias = "list", after_help = EXAMPLES)]
#[command(mut_arg("filter", |arg| arg.help("Filter the output: port=9000, service=web, node=one or state=draining")))]
#[command(mut_arg("format", |arg| arg.help("Format the output: table, json, a Go template such as '{{.Port}}', or 'table {{.Port}}\\t{{.Replica}}'")))]
pub struct LsArgs {
    #[command(flatten)]
    list: ListArgs,
}

const HEADER: [&str; 10] =
    ["PORT", "OPTIONS", "PATH", "SERVICE", "REPLICA", "NODE", "STATE", "OPEN", "TOTAL", "FAILED"];
const FIELDS: [&str; 10] =
    ["Port", "Options", "Path", "Service", "Replica", "Node", "State", "Open", "Total", "Failed"];

/// Runs a `peer mesh` subcommand.
pub async fn run(command: MeshCommand, client: &Client, console: &mut Console) -> Result<(), CliError> {
    match command {
        MeshCommand::Ls(args) => ls(&args, client, console).await,
    }
}

async fn ls(args: &LsArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let mut filters: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (key, value) in &args.list.filter {
        let field = match key.as_str() {
            "port" => "Port",
            "service" => "Service",
            "node" => "Node",
            "state" => "State",
            _ => return Err(CliError::usage(format!("--filter {key}: expected port, service, node or state"))),
        };
        filters.entry(field).or_default().push(value);
    }
    let response = client.get("/peer/mesh").await?;
    let mut rows: Vec<Row> =
        array_at(&response, "/Ports").iter().flat_map(|port| port_rows(port, args.list.no_trunc)).collect();
    rows.retain(|row| {
        filters.iter().all(|(field, values)| {
            let actual = row.fields.get(*field).and_then(Value::as_str).unwrap_or_default();
            values.iter().any(|value| actual == *value || *field == "Port" && actual.split('/').next() == Some(value))
        })
    });
    listing::print_rows(&args.list, &HEADER, rows, console)?;
    for port in array_at(&response, "/Ports").iter().filter(|port| !str_at(port, "/Blocked").is_empty()) {
        console.warn(&format!(
            "port {} can't be opened on this node: {}",
            u64_at(port, "/Port"),
            str_at(port, "/Blocked")
        ));
    }
    Ok(())
}

/// Returns one row per replica. A port without replicas gets one row with the port's own counters.
fn port_rows(port: &Value, no_trunc: bool) -> Vec<Row> {
    // The kernel data plane does not count total connections.
    let is_counted =
        |pointer: &str| str_at(port, "/Path") != "kernel" || !["/Connections", "/Total"].contains(&pointer);
    let counter = |value: &Value, pointer: &str| {
        if is_counted(pointer) { u64_at(value, pointer).to_string() } else { "-".to_owned() }
    };
    let port_label = format!("{}/{}", u64_at(port, "/Port"), str_at(port, "/Protocol"));
    let blocked = !str_at(port, "/Blocked").is_empty();
    let row = |id: &str, replica: String, node: &str, state: &str, counters: [String; 3]| {
        let [open, total, failed] = counters;
        let state = if blocked { "blocked" } else { state };
        let cells = vec![
            port_label.clone(),
            str_at(port, "/Options").to_owned(),
            str_at(port, "/Path").to_owned(),
            str_at(port, "/Service").to_owned(),
            replica,
            node.to_owned(),
            state.to_owned(),
            open,
            total,
            failed,
        ];
        let mut row = Row::new(id.to_owned(), &FIELDS, cells);
        row.fields.insert("TaskID".to_owned(), id.into());
        row.fields.insert("Blocked".to_owned(), str_at(port, "/Blocked").into());
        row
    };
    let replicas = array_at(port, "/Replicas");
    if replicas.is_empty() {
        let counters = ["/Open", "/Connections", "/Failures"].map(|pointer| counter(port, pointer));
        return vec![row("", String::new(), "", "empty", counters)];
    }
    let replica_row = |replica: &Value| {
        let id = str_at(replica, "/TaskID");
        let name = match str_at(replica, "/Name") {
            "" => short_id(id, no_trunc),
            name => name.to_owned(),
        };
        let node = match str_at(replica, "/Hostname") {
            "" => str_at(replica, "/NodeID"),
            name => name,
        };
        let counters = ["/Open", "/Total", "/Failures"].map(|pointer| counter(replica, pointer));
        row(id, name, node, str_at(replica, "/State"), counters)
    };
    replicas.iter().map(replica_row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeAgent, console};
    use serde_json::json;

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
        assert_eq!(err, "warning: port 90 can't be opened on this node: address in use\n");
    }

    #[tokio::test]
    async fn ls_supports_filters_templates_and_json() {
        let (_, out, _) = run_ls(&["--filter", "state=draining", "--format", "{{.Replica}} {{.Open}}"]).await;
        assert_eq!(out, "web.2 1\n");
        let (_, out, _) = run_ls(&["--filter", "service=db", "--format", "json"]).await;
        assert_eq!(serde_json::from_str::<Value>(&out).unwrap()["Blocked"], "address in use");
        assert!(run_ls(&["--filter", "colour=red"]).await.0.unwrap_err().message().contains("expected port, service"));
    }
}

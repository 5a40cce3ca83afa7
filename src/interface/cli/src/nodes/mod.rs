//! `peer node`: commands that list, inspect, update and remove nodes.

mod inspect;

use super::client::{
    ApiResult, Client, no_such, node_path, update_node, with_optional_query, with_query,
};
use super::console::Console;
use super::error::{CliError, combine_errors};
use super::list::{self, FilteredListArgs, Row};
use super::table::natural_cmp;
use super::tasks;
use super::units::capitalize;
use crate::volumes;
use clap::{Args, Subcommand};
use peer_api_types::{
    Availability, Node, NodeRole, NodeSpec, NodeState, SystemInfo, UpdateResponse, Volume,
};

/// Manage nodes
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    Add(crate::hosts::add::AddArgs),
    /// List nodes in the cluster
    Ls(Ls),
    /// List tasks on one or more nodes
    Ps(Ps),
    /// Display detailed information on one or more nodes
    Inspect(inspect::Inspect),
    /// Update a node's availability, labels or role
    Update(Update),
    /// Remove one or more nodes from the cluster permanently
    Rm(Rm),
    /// Make one or more workers full nodes
    Promote(Promote),
    /// Make one or more full nodes workers
    Demote(Demote),
}

const PROMOTE_EXAMPLES: &str = "\
Examples:
  peer node ls --filter role=worker       list the workers
  peer node promote node2 node3";

/// Make one or more workers full nodes
///
/// A full node can vote, lead and admit nodes, and can read all secrets.
#[derive(Debug, Args)]
#[command(after_help = PROMOTE_EXAMPLES)]
pub struct Promote {
    /// Hostname or ID of a node
    #[arg(value_name = "NODE", required = true)]
    nodes: Vec<String>,
}

const DEMOTE_EXAMPLES: &str = "\
Examples:
  peer node demote node4 node5";

/// Make one or more full nodes workers
///
/// A worker runs tasks, but never votes or leads. The node may still have the secrets that it has
/// read. If it is compromised, remove it instead. A voter first gives up its vote, and a leader
/// first hands over, so the command needs a quorum and can take a few seconds.
#[derive(Debug, Args)]
#[command(after_help = DEMOTE_EXAMPLES)]
pub struct Demote {
    /// Hostname or ID of a node
    #[arg(value_name = "NODE", required = true)]
    nodes: Vec<String>,
}

const LS_EXAMPLES: &str = "\
Examples:
  peer node ls
  peer node ls --filter node.label=zone=east
  peer node ls --filter role=worker       workers have no manager status
  peer node ls --format '{{.Hostname}} {{.Status}}'";

/// List nodes in the cluster
#[derive(Debug, Args)]
#[command(visible_alias = "list", after_help = LS_EXAMPLES)]
pub struct Ls {
    #[command(flatten)]
    list: FilteredListArgs,
}

const PS_EXAMPLES: &str = "\
Examples:
  peer node ps                            list the tasks on this node
  peer node ps --filter desired-state=running node2 node3";

/// List tasks on one or more nodes
#[derive(Debug, Args)]
#[command(after_help = PS_EXAMPLES)]
pub struct Ps {
    /// Hostname or ID of a node (default: this node)
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    #[command(flatten)]
    tasks: tasks::TaskArgs,
}

const UPDATE_EXAMPLES: &str = "\
Examples:
  peer node update --availability drain node4      move its tasks to other nodes
  peer node update --availability drain --move-volumes node4
  peer node update --availability active node4
  peer node update --label-add zone=east --label-rm old node4";

/// Update a node's availability, labels or role
#[derive(Debug, Args)]
#[command(after_help = UPDATE_EXAMPLES)]
pub struct Update {
    /// Hostname or ID of the node
    #[arg(value_name = "NODE")]
    node: String,
    /// Availability of the node: active, pause (no new tasks) or drain (no tasks)
    #[arg(long, value_name = "active|pause|drain")]
    #[arg(value_parser = ["active", "pause", "drain"], hide_possible_values = true)]
    availability: Option<String>,
    /// Before a drain, move the volumes that are bound to the node; each task stops during its copy
    #[arg(long)]
    move_volumes: bool,
    /// Role of the node: full (or manager), or worker
    #[arg(long, value_name = "full|worker")]
    #[arg(value_parser = ["full", "manager", "worker"], hide_possible_values = true)]
    role: Option<String>,
    /// Add or update a node label
    #[arg(long, value_name = "KEY=VALUE", value_parser = crate::flag_values::parse_pair)]
    label_add: Vec<(String, String)>,
    /// Remove a node label
    #[arg(long, value_name = "KEY")]
    label_rm: Vec<String>,
}

const RM_EXAMPLES: &str = "\
Examples:
  peer node rm node5                      remove a node that is down
  peer node rm --force node5              remove a node that is still running";

/// Remove one or more nodes from the cluster permanently
///
/// A removal needs a quorum, also with --force. If a majority of the voters is lost, first run
/// `peer cluster recover`.
#[derive(Debug, Args)]
#[command(visible_alias = "remove", after_help = RM_EXAMPLES)]
pub struct Rm {
    /// Hostname or ID of a node
    #[arg(value_name = "NODE", required = true)]
    nodes: Vec<String>,
    /// Remove the node even if it is still running
    #[arg(short, long)]
    force: bool,
}

/// Runs a `peer node` command.
pub async fn run(
    command: NodeCommand,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    match command {
        NodeCommand::Add(args) => crate::hosts::add::run(&args, client, console).await,
        NodeCommand::Ls(args) => ls(&args, client, console).await,
        NodeCommand::Ps(args) => ps(&args, client, console).await,
        NodeCommand::Inspect(args) => inspect::inspect(&args, client, console).await,
        NodeCommand::Update(args) => run_update(&args, client, console).await,
        NodeCommand::Rm(args) => remove(&args, client, console).await,
        NodeCommand::Promote(args) => {
            set_role(&args.nodes, NodeRole::Manager, client, console).await
        }
        NodeCommand::Demote(args) => set_role(&args.nodes, NodeRole::Worker, client, console).await,
    }
}

/// Runs `peer node update`.
async fn run_update(args: &Update, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let is_drain = args.availability.as_deref() == Some("drain");
    if args.move_volumes && !is_drain {
        return Err(CliError::usage(
            "--move-volumes requires --availability drain",
        ));
    }
    if args.is_empty() {
        let message = format!("node update {}: no changes specified", args.node);
        return Err(CliError::usage(message).hint(
            "use one or more of --availability active|pause|drain, --label-add KEY=VALUE and \
             --label-rm KEY",
        ));
    }

    // Moving first keeps each task running until its own volume is copied.
    if args.move_volumes {
        let node: Node = client.get(&node_path(&args.node)).await?;

        // A wrong flag must not fail the command after the volumes have moved.
        args.edit(&mut node.spec.clone())?;

        let hint = format!(
            "{} was not drained; resolve this and repeat the command",
            args.node
        );
        volumes::move_all(&node.id, client, console)
            .await
            .map_err(|error| error.hint(hint))?;
    }

    update_node(&args.node, |spec| args.edit(spec), client, console).await?;
    console.line(&args.node)?;

    if is_drain {
        explain_drain(&args.node, client, console).await;
    }
    Ok(())
}

/// Prints what happens to the tasks and the volumes of a drained node. The update has already
/// succeeded, so a failed request only omits these notes.
async fn explain_drain(name: &str, client: &Client, console: &mut Console) {
    let Ok(node) = client.get::<Node>(&node_path(name)).await else {
        return;
    };
    let Ok(nodes) = client.get::<Vec<Node>>("/nodes").await else {
        return;
    };

    console.note(&drain_notice(name, node.is_down(), &nodes));
    for volume in volumes::bound_to(&node.id, client)
        .await
        .unwrap_or_default()
    {
        console.warn(&bound_volume_warning(&volume));
    }
}

/// Runs `peer node promote` or `peer node demote`.
async fn set_role(
    nodes: &[String],
    role: NodeRole,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let (name, verb) = if role == NodeRole::Worker {
        ("a worker", "demoted")
    } else {
        ("a full node", "promoted")
    };

    for node in nodes {
        let current: Node = match client.get(&node_path(node)).await {
            Ok(current) => current,
            Err(error) if error.is_not_found() => return Err(no_such_node(node)),
            Err(error) => return Err(error.into()),
        };
        if current.spec.role == role {
            console.line(&format!("Node {node} is already {name}."))?;
            continue;
        }

        let edit = |spec: &mut NodeSpec| {
            spec.role = role.clone();
            Ok(())
        };
        update_node(node, edit, client, console).await?;
        console.line(&format!("Node {node} {verb} to {name}."))?;
    }

    Ok(())
}

fn bound_volume_warning(volume: &Volume) -> String {
    let Volume {
        name,
        hostname,
        services,
        ..
    } = volume;
    let effect = if services.is_empty() {
        String::new()
    } else {
        format!(", so {} cannot run elsewhere", services.join(", "))
    };

    format!(
        "volume {name} is bound to {hostname}{effect}; {}",
        peer_model::volumes::drain_advice(name, hostname)
    )
}

/// Describes what happens to the tasks of the drained `node`. `nodes` are all nodes.
fn drain_notice(node: &str, is_down: bool, nodes: &[Node]) -> String {
    let has_destination = nodes.iter().any(|node| {
        node.spec.availability == Availability::Active && node.status.state == NodeState::Ready
    });

    if is_down && has_destination {
        format!("{node} is down: its tasks are replaced on other nodes, as after any node failure")
    } else if is_down {
        format!(
            "{node} is down, and its tasks cannot be replaced until another node is ready and \
             active (see: peer node ls)"
        )
    } else if has_destination {
        format!(
            "Moving the node's tasks according to each service's update policy; check progress \
             with: peer node ps {node}"
        )
    } else {
        "No other node can run tasks: this node keeps its tasks until another node is ready and \
         active (see: peer node ls)"
            .to_owned()
    }
}

const HEADER: [&str; 6] = [
    "ID",
    "HOSTNAME",
    "STATUS",
    "AVAILABILITY",
    "MANAGER STATUS",
    "ENGINE VERSION",
];
const FIELDS: [&str; 6] = [
    "ID",
    "Hostname",
    "Status",
    "Availability",
    "ManagerStatus",
    "EngineVersion",
];

async fn ls(args: &Ls, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let filters = list::encode_filters(&args.list.filter);
    let path = with_optional_query("/nodes", &[("filters", filters.as_deref())]);
    let mut nodes: Vec<Node> = client.get(&path).await?;
    nodes.sort_by(|a, b| natural_cmp(a.hostname(), b.hostname()));

    let local_id = local_node_id(&nodes, client).await?;
    let rows = nodes.iter().map(|node| row(node, &local_id)).collect();
    list::print_rows(&args.list.output, &HEADER, rows, console)
}

/// Returns the id of the node that serves the API. A peer agent marks it in the node list. A Docker
/// daemon reports it only in `/info`.
async fn local_node_id(nodes: &[Node], client: &Client) -> ApiResult<String> {
    if nodes.iter().any(|node| node.peer_status.is_some()) {
        let local_node = nodes.iter().find(|node| {
            node.peer_status
                .as_ref()
                .is_some_and(|status| status.is_self)
        });
        return Ok(local_node.map(|node| node.id.clone()).unwrap_or_default());
    }

    let info: SystemInfo = client.get("/info").await?;
    Ok(info.swarm.unwrap_or_default().node_id)
}

fn row(node: &Node, local_id: &str) -> Row {
    let id = &node.id;
    let manager = match &node.manager_status {
        Some(status) if status.leader => "leader",
        Some(status) => status.reachability.as_str(),
        None => "",
    };
    let cells = vec![
        id.clone(),
        node.hostname().to_owned(),
        capitalize(node.status.state.as_str()),
        capitalize(node.spec.availability.as_str()),
        capitalize(manager),
        node.description.engine.engine_version.clone(),
    ];
    let mut row = Row::new(id.clone(), &FIELDS, cells);
    row.fields
        .insert("Self".to_owned(), (id == local_id).into());
    row.fields
        .insert("Role".to_owned(), node.spec.role.as_str().into());

    // Only the table has these marks. The fields for templates keep Docker's values.
    let has_disk_pressure = node
        .peer_status
        .as_ref()
        .is_some_and(|status| status.disk_pressure.is_some());
    if let [id_cell, _, status_cell, ..] = &mut row.cells[..] {
        id_cell.push_str(if id == local_id { " *" } else { "  " });
        if has_disk_pressure {
            status_cell.push_str(" (low disk)");
        }
    }

    row
}

async fn ps(args: &Ps, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let local_node = ["self".to_owned()];
    let requested = if args.nodes.is_empty() {
        &local_node[..]
    } else {
        &args.nodes
    };

    let mut ids = Vec::new();
    let mut errors = Vec::new();
    for node in requested {
        match client.get::<Node>(&node_path(node)).await {
            Ok(current) => ids.push(current.id),
            Err(error) if error.is_not_found() => errors.push(no_such_node(node)),
            Err(error) => return Err(error.into()),
        }
    }

    if !ids.is_empty() {
        tasks::print_tasks(&args.tasks, "node", &ids, client, console).await?;
    }
    combine_errors(errors)
}

fn no_such_node(node: &str) -> CliError {
    no_such("node", node)
}

impl Update {
    /// Returns true if the flags change nothing.
    fn is_empty(&self) -> bool {
        self.availability.is_none()
            && self.role.is_none()
            && self.label_add.is_empty()
            && self.label_rm.is_empty()
    }

    /// Applies the flags to `spec`. Fails if a label to remove does not exist.
    fn edit(&self, spec: &mut NodeSpec) -> Result<(), CliError> {
        if let Some(availability) = &self.availability {
            spec.availability = availability.as_str().into();
        }
        if let Some(role) = &self.role {
            spec.role = if role == "worker" {
                NodeRole::Worker
            } else {
                NodeRole::Manager
            };
        }

        spec.labels.extend(self.label_add.iter().cloned());
        for key in &self.label_rm {
            if spec.labels.remove(key).is_none() {
                return Err(CliError::new(format!(
                    "cannot remove label {key}: node {} has no such label",
                    self.node
                )));
            }
        }

        Ok(())
    }
}

async fn remove(args: &Rm, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let parameters: &[(&str, &str)] = if args.force { &[("force", "1")] } else { &[] };

    let mut errors = Vec::new();
    for node in &args.nodes {
        let path = with_query(&node_path(node), parameters);
        match client.delete::<UpdateResponse>(&path).await {
            Ok(response) => {
                console.print_warnings(&response.warnings);
                console.line(node)?;
            }
            Err(error) if error.is_not_found() => errors.push(no_such_node(node)),
            Err(error) => errors.push(error.into()),
        }
    }

    combine_errors(errors)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures;
    use crate::testing::{FakeAgent, console, error_response, from_json};
    use peer_api_types::{ErrorBody, ErrorCode};
    use serde_json::json;

    fn list_args(format: &str) -> FilteredListArgs {
        FilteredListArgs {
            filter: Vec::new(),
            output: list::ListArgs {
                format: format.to_owned(),
                quiet: false,
                no_trunc: false,
            },
        }
    }

    #[tokio::test]
    async fn ls_output_matches_docker() {
        let agent = FakeAgent::start(|request| match request.path.as_str() {
            "/info" => (
                200,
                json!({ "Swarm": { "NodeID": "c7gdukl1zdpgwzkbpn3j622j0" } }),
            ),
            _ => (200, fixtures::nodes()),
        });
        let (mut console, out, _) = console(false);
        ls(
            &Ls {
                list: list_args("table"),
            },
            &agent.client(),
            &mut console,
        )
        .await
        .unwrap();
        assert_eq!(out.text(), fixtures::NODE_LS);
    }

    #[tokio::test]
    async fn ls_skips_info_request_when_list_marks_local_node() {
        let agent = FakeAgent::start(|request| {
            assert_eq!(request.path, "/nodes");
            (
                200,
                json!([{ "ID": "a", "PeerStatus": { "Self": false } }, { "ID": "b", "PeerStatus": { "Self": true } }]),
            )
        });
        let (mut console, out, _) = console(false);
        let list = list_args("{{.ID}} {{.Self}}");
        ls(&Ls { list }, &agent.client(), &mut console)
            .await
            .unwrap();
        assert_eq!(out.text(), "a false\nb true\n");
    }

    #[tokio::test]
    async fn update_retries_after_concurrent_write() {
        let mut index = 7;
        let agent = FakeAgent::start(move |request| {
            if request.path == "/nodes" {
                return (
                    200,
                    json!([{ "Spec": { "Availability": "drain" }, "Status": { "State": "ready" } }]),
                );
            }
            if request.method == "GET" {
                let label = if index == 7 {
                    json!({})
                } else {
                    json!({ "by": "another" })
                };
                return (
                    200,
                    json!({ "ID": "abc", "Version": { "Index": index }, "Spec": { "Labels": label, "Unknown": 1, "Role": "manager", "Availability": "active" } }),
                );
            }
            if request.path.ends_with("version=7") {
                index = 8;
                return error_response(
                    500,
                    ErrorBody::new(ErrorCode::OutOfSequence, "update out of sequence"),
                );
            }
            assert_eq!(request.path, "/nodes/abc/update?version=8");
            assert_eq!(
                request.body,
                json!({ "Labels": { "by": "another", "zone": "a" }, "Unknown": 1, "Role": "manager", "Availability": "drain" })
            );
            (200, json!({ "Warnings": null }))
        });
        let (mut console, out, err) = console(false);
        let args = Update {
            node: "node4".to_owned(),
            availability: Some("drain".to_owned()),
            move_volumes: false,
            role: None,
            label_add: vec![("zone".to_owned(), "a".to_owned())],
            label_rm: Vec::new(),
        };
        run(NodeCommand::Update(args), &agent.client(), &mut console)
            .await
            .unwrap();
        assert_eq!(out.text(), "node4\n");
        assert!(
            err.text().starts_with("No other node can run tasks"),
            "{}",
            err.text()
        );
        assert_eq!(agent.requests().len(), 7);
    }

    #[test]
    fn drain_notice_depends_on_node_states() {
        let ready = [from_json(
            json!({ "Spec": { "Availability": "active" }, "Status": { "State": "ready" } }),
        )];
        assert!(drain_notice("two", false, &ready).starts_with("Moving the node's tasks"));
        assert!(drain_notice("two", true, &ready).contains("are replaced on other nodes"));
        assert!(drain_notice("two", true, &[]).contains("cannot be replaced"));
    }

    #[tokio::test]
    async fn update_without_flags_fails_before_any_request() {
        let agent = FakeAgent::start(|request| panic!("{}", request.path));
        let (mut console, out, _) = console(false);
        let args = Update {
            node: "node4".to_owned(),
            availability: None,
            move_volumes: false,
            role: None,
            label_add: Vec::new(),
            label_rm: Vec::new(),
        };
        let error = run(NodeCommand::Update(args), &agent.client(), &mut console)
            .await
            .unwrap_err();
        assert_eq!(
            (error.code(), error.message()),
            (2, "node update node4: no changes specified")
        );
        for flag in ["--availability", "--label-add", "--label-rm"] {
            assert!(error.hint_text().unwrap().contains(flag), "{flag}");
        }
        assert_eq!((out.text().as_str(), agent.requests().len()), ("", 0));
    }

    #[tokio::test]
    async fn rm_continues_after_one_node_fails() {
        let agent = FakeAgent::start(|request| match request.path.as_str() {
            "/nodes/b" => (
                500,
                json!({ "message": "node b is not down and can't be removed" }),
            ),
            _ => (200, json!({})),
        });
        let (mut console, out, _) = console(false);
        let nodes = ["a", "b", "c"].map(str::to_owned).to_vec();
        let error = remove(
            &Rm {
                nodes,
                force: false,
            },
            &agent.client(),
            &mut console,
        )
        .await
        .unwrap_err();
        assert_eq!(
            (out.text().as_str(), error.message()),
            ("a\nc\n", "node b is not down and can't be removed")
        );
    }
}

//! `peer node`: commands that list, inspect, update and remove nodes.

pub(crate) mod drain;
mod inspect;
mod listing;
mod update;

use super::client::{Client, no_such, node_path, with_query};
use super::console::Console;
use super::error::{CliError, combine_errors};
use super::list::FilteredListArgs;
use super::tasks;
use clap::{Args, Subcommand};
use listing::ls;
use peer_api_types::{Node, NodeRole, UpdateResponse};
use update::{Update, run_update, set_role};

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
        tasks::print_tasks(&args.tasks, tasks::Owners::Nodes(&ids), client, console).await?;
    }
    combine_errors(errors)
}

fn no_such_node(node: &str) -> CliError {
    no_such("node", node)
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
    use super::update::drain_notice;
    use super::*;
    use crate::fixtures;
    use crate::list;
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
            assert_eq!(request.path, "/nodes/abc/update?force=1&version=8");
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
            force: true,
            wait: false,
            timeout: None,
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
        assert_eq!(agent.requests().len(), 8);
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
            force: false,
            wait: false,
            timeout: None,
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

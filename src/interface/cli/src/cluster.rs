//! Cluster-wide commands: `peer cluster`. `status` has `peer status`.

mod status;

pub use status::{StatusArgs, status};

use super::client::Client;
use super::console::Console;
use super::error::CliError;
use super::template;
use crate::networks::Switch;
use clap::{Args, Subcommand};
use peer_api_types::{ClusterSettings, ClusterStatus, NodeRole, UpdateResponse, WarningCode};
use peer_model::trust::access::DEFAULT_API_PORT;
use status::format_voters;
use std::num::NonZeroU16;

const SETTINGS_PATH: &str = "/peer/settings";

/// Manage the cluster
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    Backup(crate::cluster_backup::BackupArgs),
    /// Force a new voter set after a permanent loss of quorum
    ///
    /// Without a quorum, containers keep running and crashed containers are restarted, but changes
    /// are refused. The cluster recovers automatically when a majority of the voters returns. Use
    /// this command, on one of the remaining full nodes, only if they will never return. That node
    /// becomes the only voter, and then adds others. Changes that only the lost nodes have are
    /// discarded.
    Recover(RecoverArgs),
    /// Replace the cluster key, the API's CA and the keys of all nodes
    ///
    /// Services and clients keep working. The standing join tokens change, because they are derived
    /// from the cluster key. This is the same as `docker swarm ca --rotate`.
    #[command(after_help = "Examples:\n  peer cluster rotate-keys")]
    RotateKeys,
    /// Show or change the settings of the cluster
    Settings(SettingsArgs),
    Upgrade(crate::hosts::upgrade::UpgradeArgs),
    Reboot(crate::hosts::reboot::RebootArgs),
}

const RECOVER_EXAMPLES: &str = "\
Examples:
  peer cluster recover                    show the plan and prompt for confirmation
  peer cluster recover --yes";

/// Arguments of `peer cluster recover`.
#[derive(Debug, Args)]
#[command(after_help = RECOVER_EXAMPLES)]
pub struct RecoverArgs {
    /// Do not prompt for confirmation
    #[arg(short, long)]
    yes: bool,
}

const SETTINGS_EXAMPLES: &str = "\
Examples:
  peer cluster settings                   show the settings
  peer cluster settings --rebalance off   move tasks only on request
  peer cluster settings --api on          accept clients with a credential on every node
  peer cluster settings --autolock on     encrypt the keys of full nodes on disk";

/// Arguments of `peer cluster settings`.
#[derive(Debug, Args)]
#[command(after_help = SETTINGS_EXAMPLES)]
pub struct SettingsArgs {
    /// When the cluster moves tasks of stateless services to nodes that have been ready for three
    /// minutes: never (off), if all replicas are on one node (spread, the default), or whenever
    /// they are uneven (even)
    #[arg(long, value_name = "off|spread|even")]
    #[arg(value_parser = ["off", "spread", "even"], hide_possible_values = true)]
    rebalance: Option<String>,
    /// Encrypt the keys of full nodes on disk, so that a restarted node needs the unlock key
    #[arg(long, value_name = "on|off", hide_possible_values = true)]
    autolock: Option<Switch>,
    /// Serve the API on every node, for clients with a certificate (on: TCP port 2376); a node's
    /// own `peer start --api` takes precedence
    #[arg(long, value_name = "on|off|PORT", value_parser = parse_api_port)]
    api: Option<u16>,
    /// Format the output: json, or a Go template such as '{{.Rebalance}}'
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
}

/// Runs a `peer cluster` subcommand.
pub async fn run(
    command: &ClusterCommand,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    match command {
        ClusterCommand::Backup(args) => crate::cluster_backup::backup(args, client, console).await,
        ClusterCommand::Recover(args) => recover(args, client, console).await,
        ClusterCommand::RotateKeys => crate::trust::clients::rotate_keys(client, console).await,
        ClusterCommand::Settings(args) => settings(args, client, console).await,
        ClusterCommand::Reboot(args) => crate::hosts::reboot::run(args, client, console).await,
        ClusterCommand::Upgrade(args) => crate::hosts::upgrade::run(args, client, console).await,
    }
}

async fn settings(
    args: &SettingsArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let change = ClusterSettings {
        rebalance: args.rebalance.clone(),
        autolock: args.autolock.map(|state| state == Switch::On),
        api_port: args.api,
    };
    if change != ClusterSettings::default() {
        check_api_setting_is_known(args, client).await?;
        let response: UpdateResponse = client.post(SETTINGS_PATH, &change).await?;
        console.print_warnings(&response.warnings);
    }

    match args.format.as_deref() {
        None | Some("") => {
            let settings: ClusterSettings = client.get(SETTINGS_PATH).await?;
            let rebalance = settings.rebalance.unwrap_or_default();
            let autolock = if settings.autolock == Some(true) {
                "on"
            } else {
                "off"
            };
            console.line(&format!("Rebalance:  {rebalance}"))?;
            console.line(&format!("Autolock:   {autolock}"))?;
            if let Some(port) = settings.api_port {
                let api = match port {
                    0 => "off".to_owned(),
                    port => format!("TCP port {port} on every node"),
                };
                console.line(&format!("API:        {api}"))?;
            }

            if change.autolock == Some(true) {
                console.line("")?;
                crate::trust::autolock::print_key(client, console).await?;
            }
            Ok(())
        }
        Some("json") => console.line(client.get_text(SETTINGS_PATH).await?.trim()),
        Some(format) => console.line(&template::render(
            format,
            &client.get(SETTINGS_PATH).await?,
        )?),
    }
}

/// Fails if the agent is too old for `--api`, because it would ignore that field.
async fn check_api_setting_is_known(args: &SettingsArgs, client: &Client) -> Result<(), CliError> {
    if args.api.is_none() {
        return Ok(());
    }

    let current: ClusterSettings = client.get(SETTINGS_PATH).await?;
    match current.api_port {
        Some(_) => Ok(()),
        None => {
            Err(CliError::new("the agent is too old for --api").hint("run: peer cluster upgrade"))
        }
    }
}

#[derive(Debug, thiserror::Error)]
#[error("expected on, off, or a port from 1 to 65535")]
struct InvalidApiPort;

/// Returns the port for `--api`, or 0 for none.
fn parse_api_port(text: &str) -> Result<u16, InvalidApiPort> {
    match text {
        "on" => Ok(DEFAULT_API_PORT),
        "off" => Ok(0),
        port => port
            .parse()
            .map(NonZeroU16::get)
            .map_err(|_| InvalidApiPort),
    }
}

/// Runs `peer cluster recover`. The agent decides whether the quorum is really lost.
async fn recover(
    args: &RecoverArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let status: ClusterStatus = client.get("/peer/status").await?;
    let name = &status.node.hostname;
    if status.role == NodeRole::Worker {
        let message = format!("{name} is a worker, so it cannot recover the cluster");
        return Err(CliError::new(message).hint("run this command on a surviving full node"));
    }

    console.note(&format!(
        "The voters of cluster {} are: {}\n\
         Unless a majority of them responds, this node ({name}) takes the latest changes from the \
         full nodes that it can reach, and becomes the only voter.\n\
         Changes that only unreachable nodes have are discarded. Make sure that those nodes are \
         off, and run this command on one node only.",
        status.cluster_id,
        format_voters(&status.voters),
    ));

    if !args.yes && !console.confirm("Force the new voter set?")? {
        return Err(CliError::new("recovery cancelled: nothing was changed"));
    }

    let response: UpdateResponse = client
        .without_retries()
        .post_empty("/peer/recover")
        .await
        .map_err(|error| error.for_single_attempt())?;
    console.print_warnings(&response.warnings);

    // If the quorum was not lost, the agent has changed nothing, and its warning reports that.
    let had_quorum = response
        .warnings
        .coded
        .iter()
        .any(|warning| warning.code == WarningCode::NothingToRecover);
    if had_quorum {
        return Ok(());
    }

    console.line(&format!(
        "Recovered: {name} is the leader, and the cluster accepts changes again."
    ))?;
    console.note("Remove the nodes that will not return with: peer node rm NODE");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::status::format_quorum;
    use super::*;
    use crate::testing::{FakeAgent, console, from_json};
    use serde_json::{Value, json};

    fn sample_status() -> Value {
        json!({
            "ClusterID": "c1", "CreatedAt": "2026-11-22T20:26:09Z", "AgentVersion": "0.1.0", "Quorum": false, "Leader": null,
            "VoterSetEpoch": 1, "Node": { "ID": "n1", "Hostname": "node1", "Addr": "10.0.0.1:7373", "State": "ready", "Liveness": "alive" },
            "Voters": [{ "ID": "n1", "Hostname": "node1", "Liveness": "alive" }, { "ID": "n2", "Hostname": "node2", "Liveness": "down" }],
            "Network": { "Tunnel": "vxlan", "Unreachable": [{ "Hostname": "node3" }] },
            "Nodes": { "Total": 5, "Ready": 2, "Down": 3 }, "Services": 4, "Tasks": 22, "TasksHere": 4, "TasksRunning": 12, "TasksOnDownNodes": 2, "TasksRunningHere": 3, "TasksEnded": 7, "Records": 120, "RefusedRecords": 0,
            "Log": { "Discarded": [{ "Action": "service.update", "Object": "web", "Client": "ann", "Time": "2026-11-22T21:00:00Z" }] },
            "Conditions": [{ "Severity": "error", "Subject": { "Kind": "service", "Name": "web" }, "Cause": "it fails", "Fix": "repair it" }],
        })
    }

    #[tokio::test]
    async fn status_prints_summary_and_conditions() {
        let agent = FakeAgent::start(|_| (200, sample_status()));
        let (mut console, out, err) = console(false);
        console.set_now("2026-11-22T22:26:09Z");
        status(&StatusArgs { format: None }, &agent.client(), &mut console)
            .await
            .unwrap();
        assert_eq!(
            out.text(),
            "Cluster:    c1, created 2 hours ago\nThis node:  node1 (n1) at 10.0.0.1:7373, ready\nAgent:      0.1.0\n\
             Network:    not encrypted (VXLAN), cannot reach node3\nQuorum:     NO: only 1 of 2 voters reachable\n\
             Leader:     none\nVoters:     node1, node2 (down)\nNodes:      5 (2 ready, 3 down)\nServices:   4\nTasks:      12 running (3 on this node), 1 not running yet, 2 on nodes that are down, 7 finished (kept as history)\n\
             Records:    120\nConditions: 1 error, 0 warnings\nDiscarded:  service.update web by ann at 2026-11-22T21:00:00Z\n"
        );
        assert_eq!(err.text(), "error: service web: it fails; repair it\n");
    }

    #[test]
    fn quorum_line_warns_when_one_failure_would_lose_it() {
        let quorum_text = |alive: usize, total: usize| {
            let voter = |n: usize| json!({ "Liveness": if n < alive { "alive" } else { "down" } });
            format_quorum(&from_json(
                json!({ "Quorum": true, "Voters": (0..total).map(voter).collect::<Vec<_>>() }),
            ))
        };
        assert_eq!(
            [quorum_text(1, 1), quorum_text(3, 3), quorum_text(4, 5)],
            ["yes"; 3]
        );
        assert_eq!(
            quorum_text(2, 3),
            "yes, but only 2 of 3 voters reachable: if one more fails, changes are refused"
        );
        assert!(quorum_text(1, 3).starts_with("uncertain"));
        let single_voter = json!({ "Quorum": true, "Voters": [{ "Hostname": "node1", "Liveness": "alive" }], "Nodes": { "Total": 3 } });
        assert_eq!(
            format_quorum(&from_json(single_voter)),
            "yes, but node1 is the only voter: while it is down, changes are refused"
        );
    }

    /// Runs `peer cluster recover --yes`, to which the agent responds with `response`. Returns
    /// stdout and stderr.
    async fn run_recover(response: Value) -> (String, String) {
        let agent = FakeAgent::start(move |request| match request.path.as_str() {
            "/peer/recover" => (200, response.clone()),
            _ => (200, sample_status()),
        });
        let (mut console, out, err) = console(false);

        recover(&RecoverArgs { yes: true }, &agent.client(), &mut console)
            .await
            .unwrap();

        assert_eq!(agent.requests(), ["GET /peer/status", "POST /peer/recover"]);
        (out.text(), err.text())
    }

    #[tokio::test]
    async fn recover_prints_plan_and_result() {
        let (out, err) = run_recover(json!({})).await;

        assert!(err.contains("node1, node2 (down)"), "{err}");
        assert!(out.starts_with("Recovered: node1 is the leader"), "{out}");
    }

    #[tokio::test]
    async fn recover_on_worker_fails_without_plan() {
        let agent = FakeAgent::start(|_| {
            let mut status = sample_status();
            status["Role"] = json!(NodeRole::Worker);
            (200, status)
        });
        let (mut console, _, err) = console(false);

        let error = recover(&RecoverArgs { yes: true }, &agent.client(), &mut console)
            .await
            .unwrap_err();

        assert!(error.message().contains("is a worker"), "{error}");
        assert_eq!(err.text(), "");
    }

    #[tokio::test]
    async fn recover_with_quorum_reports_no_recovery() {
        let warning = json!({ "Code": "nothing_to_recover", "Message": "there is a quorum" });

        let (out, err) = run_recover(json!({ "PeerWarnings": [warning] })).await;

        assert_eq!(out, "");
        assert!(err.ends_with("warning: there is a quorum\n"), "{err}");
    }

    #[tokio::test]
    async fn status_counts_disconnected_nodes_separately() {
        let agent = FakeAgent::start(|_| {
            let mut status = sample_status();
            status["Nodes"] = json!({ "Total": 5, "Ready": 2, "Away": 1, "Down": 2 });
            (200, status)
        });
        let (mut console, out, _) = console(false);
        status(&StatusArgs { format: None }, &agent.client(), &mut console)
            .await
            .unwrap();
        assert!(
            out.text()
                .contains("Nodes:      5 (2 ready, 1 disconnected, 2 down)\n"),
            "{}",
            out.text()
        );
    }
}

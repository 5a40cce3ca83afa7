//! `peer cluster reboot`: patches and reboots the nodes one at a time over SSH.
//!
//! It checks every host and the cluster's `health`, and prints the `outages`. It then drains each
//! node, fails over its standby volumes, and has its `host` run the command and reboot. A `marker`
//! in the node's labels records the progress, so that any client can continue after a failure.

mod health;
mod host;
mod marker;
mod outages;

use super::members::{healthy_nodes, next_to_restart, open_host, wait_for_healthy_nodes};
use super::shell::HostShell;
use super::{close_all, display_name, interruptible};
use crate::client::{Client, update_node};
use crate::console::Console;
use crate::error::CliError;
use crate::nodes::drain::{self, Drain, Goal};
use crate::services::rebalance::{Rebalance, rebalance};
use crate::volumes;
use clap::Args;
use marker::Marker;
use peer_api_types::{Availability, ClusterStatus, DrainEffect, Node, NodeSpec, UnlockKeyResponse};
use std::time::Duration;

/// How long the tasks of one node may take to move, and its jobs to end.
const DRAIN_TIMEOUT: Duration = Duration::from_mins(30);

const EXAMPLES: &str = "\
Examples:
  peer cluster reboot
  peer cluster reboot --exec 'apt-get update && DEBIAN_FRONTEND=noninteractive apt-get -y upgrade'
  peer -H ssh://admin@node1 cluster reboot --yes --exec 'dnf -y upgrade'";

/// Reboot the nodes over SSH, one at a time, and run a command on each first
///
/// The command lists the services that will be down, and asks for a confirmation. It drains each
/// node, fails over its volumes that have a standby, runs --exec, reboots, and waits until the
/// cluster is healthy. At the end it rebalances the services. It stops at the first failure. Within
/// a day, the same command continues with the nodes that are left.
///
/// It reaches the nodes as `peer cluster upgrade` does. If you run it on a node, that one is last,
/// and finishes the work by itself after its boot. The command then exits with 5, because it cannot
/// see the result.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct RebootArgs {
    /// Shell command to run as root on each drained node before its reboot; it has no input, must
    /// not reboot, and may run again after an interruption
    #[arg(long, value_name = "COMMAND", value_parser = parse_command)]
    exec: Option<String>,
    /// User for all SSH connections (default: the user in the label peer.ssh, or in -H ssh://)
    #[arg(long, value_name = "USER")]
    ssh_user: Option<String>,
    /// Do not ask for a confirmation
    #[arg(short, long)]
    yes: bool,
    /// Reactivate this node after the reboot that has ended the command, and rebalance
    #[arg(long, hide = true, exclusive = true)]
    finish: bool,
}

/// An unset variable in a script must not lead to a reboot without the patches.
fn parse_command(text: &str) -> Result<String, &'static str> {
    if text.trim().is_empty() {
        return Err("the command is empty");
    }
    Ok(text.to_owned())
}

/// A node that has yet to be rebooted.
struct PendingNode {
    id: String,
    name: String,
    /// The index of the node's shell.
    shell: usize,
    /// Whether this command runs on the node's host.
    is_local: bool,
    marker: Marker,
}

/// Runs `peer cluster reboot`.
pub async fn run(
    args: &RebootArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    if args.finish {
        return finish_on_this_node(client, console).await;
    }

    let mut shells = Vec::new();
    let result = interruptible(async {
        let pending = prepare(args, &mut shells, client, console).await?;
        reboot_all(args, pending, &mut shells, client, console).await
    })
    .await;
    close_all(shells, console).await;

    if result.as_ref().is_err_and(CliError::is_interrupt) {
        console.note("The reboot was interrupted. `peer status` names a node that stays drained. Run the same \
             command to continue.");
    }
    result
}

/// Checks the cluster and all hosts, and marks the nodes once the user has agreed.
async fn prepare(
    args: &RebootArgs,
    shells: &mut Vec<HostShell>,
    client: &Client,
    console: &mut Console,
) -> Result<Vec<PendingNode>, CliError> {
    let nodes = healthy_nodes(client).await?;
    let markers = marker::for_run(&nodes, args.exec.as_deref(), console.now());
    let own_boot = host::own_boot_id();

    let mut pending = Vec::new();
    for (node, marker) in nodes.iter().zip(markers) {
        let name = display_name(node);
        let Some(marker) = marker else {
            console.line(&format!("{name} was already rebooted"))?;
            continue;
        };

        open_host(node, args.ssh_user.as_deref(), shells, client, console).await?;
        let index = shells.len() - 1;
        let shell = &mut shells[index];
        shell.step("check_can_reboot", &[]).await?;
        let is_local = Some(shell.step("boot_id", &[]).await?) == own_boot;

        pending.push(PendingNode {
            id: node.id.clone(),
            name,
            shell: index,
            is_local,
            marker,
        });
    }

    check_can_unlock(&pending, client).await?;
    health::check_before(&pending, client).await?;
    outages::print(&pending, client, console).await?;

    let names = Vec::from_iter(pending.iter().map(|node| node.name.as_str())).join(", ");
    if !args.yes && !console.confirm(&format!("Reboot {names}, one at a time?"))? {
        return Err(CliError::new("reboot cancelled: no node was changed"));
    }

    for node in &pending {
        let edit = |spec: &mut NodeSpec| node.marker.write(spec);
        update_node(&node.id, edit, client, console).await?;
    }
    Ok(pending)
}

/// Fails if a reboot would end this command while its node needs it for the unlock key.
async fn check_can_unlock(pending: &[PendingNode], client: &Client) -> Result<(), CliError> {
    let Some(node) = pending.iter().find(|node| node.is_local) else {
        return Ok(());
    };

    let UnlockKeyResponse { unlock_key } = client.get("/swarm/unlockkey").await?;
    if unlock_key.is_empty() {
        return Ok(());
    }

    let message = format!(
        "{} would stay locked after its reboot, which ends this command",
        node.name
    );
    Err(CliError::new(message)
        .hint("run it on another machine: peer -H ssh://USER@NODE cluster reboot"))
}

async fn reboot_all(
    args: &RebootArgs,
    mut pending: Vec<PendingNode>,
    shells: &mut [HostShell],
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    while !pending.is_empty() {
        let nodes = wait_for_healthy_nodes(client).await?;
        let next = next_node(&mut pending, &nodes);
        let node = pending.remove(next);

        let rebooted = reboot_node(args, &node, &mut shells[node.shell], client, console).await;
        rebooted.map_err(|error| {
            let hint = format!(
                "the reboot has stopped at {}; run the same command to continue",
                node.name
            );
            let hint = error
                .hint_text()
                .map_or(hint.clone(), |own| format!("{own}\n{hint}"));
            drain::with_drained_hint(error.hint(hint), &node.name)
        })?;

        if node.is_local {
            console.line(&format!(
                "{} reboots now. It then reactivates itself and rebalances the services; \
                 check that with: journalctl -u peer-reboot-finish",
                node.name
            ))?;
            return Err(CliError::outcome_unknown(""));
        }
        console.line(&format!("{} was rebooted", node.name))?;
    }

    rebalance_all(client, console).await
}

/// Returns the index of the next node. One that an earlier run has left drained is first, so that
/// no two are drained together. This machine is last, and the leader before it.
fn next_node(pending: &mut [PendingNode], nodes: &[Node]) -> usize {
    pending.sort_by_key(|node| node.is_local);
    let remote = pending.iter().filter(|node| !node.is_local);

    let begun = remote
        .clone()
        .position(|node| node.marker.availability.is_some());
    begun.unwrap_or_else(|| next_to_restart(remote.map(|node| node.id.as_str()), nodes))
}

async fn reboot_node(
    args: &RebootArgs,
    node: &PendingNode,
    shell: &mut HostShell,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    empty_node(node, client, console).await?;

    if let Some(command) = &args.exec {
        host::run_command(shell, command, console).await?;
    }

    // The command may have taken long, and another node may have failed meanwhile.
    wait_for_healthy_nodes(client).await?;
    if node.is_local {
        shell.step("finish_after_boot", &[]).await?;
        return shell.step("start_reboot", &[""]).await.map(drop);
    }

    host::reboot(shell, &node.id, client, console).await?;
    reactivate(&node.id, &node.name, client, console).await
}

/// Moves all tasks that can move, including those whose volumes have a standby.
async fn empty_node(
    node: &PendingNode,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let plan = drain::plan(&node.id, client).await?;
    outages::check_all_restart(&node.name, &plan)?;

    // If a standby cannot take over, the command stops before it has moved any other task.
    for tasks in plan
        .iter()
        .filter(|tasks| tasks.effect == DrainEffect::HasStandby)
    {
        for volume in &tasks.volumes {
            volumes::fail_over_from(volume, &node.id, client, console).await?;
        }
    }

    let edit = |spec: &mut NodeSpec| {
        let mut marker = Marker::read(spec).unwrap_or(node.marker.clone());
        marker.remember_availability(spec);
        spec.availability = Availability::Drain;
        marker.write(spec)
    };
    update_node(&node.id, edit, client, console).await?;

    let drain = Drain {
        id: &node.id,
        name: &node.name,
        plan: &plan,
        goal: Goal::Settled,
        timeout: Some(DRAIN_TIMEOUT),
    };
    drain.wait(client, console).await.map(drop)
}

/// Restores the availability of a node after its boot, and waits until the cluster is healthy.
async fn reactivate(
    id: &str,
    name: &str,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    update_node(id, Marker::finish, client, console).await?;
    health::wait(name, client, console).await
}

async fn rebalance_all(client: &Client, console: &mut Console) -> Result<(), CliError> {
    console.note("Rebalancing the services");
    rebalance(&Rebalance::all_quietly(), client, console).await
}

/// Takes the last steps for the node that ran the command, after its boot.
async fn finish_on_this_node(client: &Client, console: &mut Console) -> Result<(), CliError> {
    health::wait_for_nodes(client).await?;

    let ClusterStatus { node, .. } = client.get("/peer/status").await?;
    reactivate(&node.id, &node.hostname, client, console).await?;
    console.line(&format!("{} was rebooted", node.hostname))?;
    rebalance_all(client, console).await
}

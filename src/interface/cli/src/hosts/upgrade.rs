//! `peer cluster upgrade`: replaces the agents one at a time over SSH.
//!
//! Each host runs a script in a root shell, and a *step* calls one of its functions. The command
//! has three stages:
//!
//! 1. It checks every host. A host is not trusted, so it must prove that it has its node's key.
//! 2. It uploads the release to every host. No agent has changed so far.
//! 3. It restarts one agent after the other, and [commits](super::shell) each upgrade once the node
//!    is healthy. Without a commit, the script restores the old binary when the shell closes.
//!
//! The leader is last, so that the cluster needs only one election.

use super::members::{
    STABLE_FOR, healthy_nodes, next_to_restart, open_host, send_unlock_key, wait_for_healthy_nodes,
};
use super::release::{self, ReleaseFile};
use super::shell::HostShell;
use super::{close_all, display_name, interruptible, wait_until_healthy};
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::ssh::printable_line;
use clap::Args;
use peer_api_types::ClusterStatus;
use std::path::PathBuf;

const EXAMPLES: &str = "\
Examples:
  peer cluster upgrade peer-1.0.0-rc.2-linux-amd64.tar.gz
  peer -H ssh://admin@node1 cluster upgrade peer_1.0.0-rc.2_amd64.deb peer_1.0.0-rc.2_arm64.deb
  peer node update --label-add peer.ssh=admin@203.0.113.7:2222 node2     set the SSH destination";

/// Upgrade the agents over SSH, one node at a time
///
/// Containers keep running. The command reaches all hosts before it changes any. It stops at the
/// first node that does not become healthy, and restores that node's previous binary. Nodes that
/// already run the file are skipped, so the same command resumes an upgrade.
///
/// A node's SSH destination is its label peer.ssh, which `peer node add` sets, or else its address.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct UpgradeArgs {
    /// Tarball or .deb, with SHA256SUMS beside it; each node gets the first file that suits it
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// User for all SSH connections (default: the user in the label peer.ssh, or in -H ssh://)
    #[arg(long, value_name = "USER")]
    ssh_user: Option<String>,
}

/// A node whose host has passed the checks.
struct CheckedHost<'a> {
    /// The release file that suits the host.
    file: &'a ReleaseFile,
    /// The node's status before the upgrade.
    before: ClusterStatus,
}

/// A node that does not run the new binary yet.
struct PendingNode {
    /// The index of the node's shell.
    shell: usize,
    /// The node's status before the upgrade.
    before: ClusterStatus,
}

/// Runs `peer cluster upgrade`.
pub async fn run(
    args: &UpgradeArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let files = release::verify_all(&args.files)?;

    // The shells outlive an interruption, so that they can undo an uncommitted change.
    let mut shells = Vec::new();
    let result = interruptible(async {
        let pending = prepare(args, &files, &mut shells, client, console).await?;
        upgrade_all(pending, &mut shells, client, console).await
    })
    .await;
    close_all(shells, console).await;

    if result.as_ref().is_err_and(CliError::is_interrupt) {
        console.note("The upgrade was interrupted. Run the same command to continue it.");
    }
    result
}

/// Opens a shell on every node and uploads its file. Returns the nodes that need an upgrade.
async fn prepare(
    args: &UpgradeArgs,
    files: &[ReleaseFile],
    shells: &mut Vec<HostShell>,
    client: &Client,
    console: &mut Console,
) -> Result<Vec<PendingNode>, CliError> {
    let mut hosts = Vec::new();
    for node in healthy_nodes(client).await? {
        let host = open_host(&node, args.ssh_user.as_deref(), shells, client, console).await?;
        hosts.push(CheckedHost {
            file: release::select(files, &display_name(&node), &host.platform)?,
            before: host.status,
        });
    }

    let mut pending = Vec::new();
    for (index, CheckedHost { file, before }) in hosts.into_iter().enumerate() {
        let shell = &mut shells[index];
        let version = shell.stage(file, console).await?;
        if shell.step("compare", &[]).await? == "current" {
            console.line(&format!(
                "{} already runs this build of {version}",
                shell.name
            ))?;
            continue;
        }

        pending.push(PendingNode {
            shell: index,
            before,
        });
    }

    Ok(pending)
}

/// Upgrades the nodes one at a time, and stops at the first failure.
async fn upgrade_all(
    mut pending: Vec<PendingNode>,
    shells: &mut [HostShell],
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    while !pending.is_empty() {
        let nodes = wait_for_healthy_nodes(client).await?;

        // The leader can change at any time, so look it up again for each node.
        let next = next_to_restart(pending.iter().map(|it| it.before.node.id.as_str()), &nodes);
        let PendingNode { shell, before } = pending.remove(next);
        let shell = &mut shells[shell];

        let upgraded = upgrade_node(shell, &before, client, console).await;
        let after = upgraded.map_err(|error| {
            error.hint(format!(
                "the upgrade has stopped at this node; read its log with `journalctl -u peer` \
                 on {}",
                shell.name
            ))
        })?;
        console.line(&format!(
            "{} was upgraded from {} to {}",
            shell.name,
            printable_line(&before.agent_version),
            printable_line(&after.agent_version)
        ))?;
    }

    Ok(())
}

/// Restarts one agent with the new binary, and commits the change once the node is healthy. Returns
/// the node's new status.
async fn upgrade_node(
    shell: &mut HostShell,
    before: &ClusterStatus,
    client: &Client,
    console: &mut Console,
) -> Result<ClusterStatus, CliError> {
    send_unlock_key(shell, &before.node.id, client).await?;

    console.note(&format!(
        "{}: restarting the agent with the new binary",
        shell.name
    ));

    shell.is_changing = true;
    shell.step("try_new_binary", &[]).await?;

    let after = wait_until_healthy(shell, Some(client), STABLE_FOR, console).await?;
    if after.node.id != before.node.id {
        return Err(shell.error("the host reports another node than before the restart"));
    }
    if before.network.unavailable.is_none()
        && let Some(reason) = &after.network.unavailable
    {
        return Err(shell.error(&format!(
            "the new agent cannot start the cluster network: {reason}"
        )));
    }

    shell.step("commit_upgrade", &[]).await?;
    shell.is_changing = false;
    Ok(after)
}

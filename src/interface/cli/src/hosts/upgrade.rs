//! `peer cluster upgrade`: replaces the agents one at a time over SSH.
//!
//! Each host runs a script in a root shell, and a *step* calls one of its functions. The command
//! has three stages:
//!
//! 1. It checks every host. A host is not trusted, so it must prove that it has its node's key.
//! 2. It uploads the release to every host. No agent has changed so far.
//! 3. It restarts one agent after the other, and *commits* each upgrade once the node is healthy.
//!    Without a commit, the script restores the old binary when the shell closes.
//!
//! The leader is last, so that the cluster needs only one election.

use super::proof;
use super::release::{self, ReleaseFile};
use super::shell::{HostShell, Installation};
use super::{
    POLL_INTERVAL, SSH_LABEL, close_all, display_name, find_quorum_problem, interruptible,
    wait_until_healthy,
};
use crate::client::{Client, SYSTEM_SOCKET};
use crate::console::Console;
use crate::error::CliError;
use crate::ssh::{Destination, printable_line};
use crate::table::natural_cmp;
use clap::Args;
use peer_api_types::{ClusterStatus, Node, NodeRole, NodeState, UnlockKeyResponse};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long an upgraded node must stay healthy. It exceeds the time that a restarted node waits
/// before it votes in leader elections again.
const STABLE_FOR: Duration = Duration::from_secs(4);
/// How long the cluster may be unhealthy between two nodes, for example during an election.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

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
        hosts.push(check_host(&node, args, files, shells, client, console).await?);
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

/// Opens a shell on the node's host and appends it to `shells`. Then checks that the host runs this
/// node, and that one of `files` suits it.
async fn check_host<'a>(
    node: &Node,
    args: &UpgradeArgs,
    files: &'a [ReleaseFile],
    shells: &mut Vec<HostShell>,
    client: &Client,
    console: &mut Console,
) -> Result<CheckedHost<'a>, CliError> {
    let name = display_name(node);
    let destination = destination(node, args.ssh_user.as_deref(), client)?;
    let place = destination
        .as_ref()
        .map_or("this machine".to_owned(), Destination::to_string);

    // The hint has the id, because a hostname could contain shell syntax or name another node.
    let label_hint = format!(
        "to use another destination, run: peer node update --label-add {SSH_LABEL}=USER@HOST {}",
        node.id
    );

    console.note(&format!("{name}: checking {place}"));
    let shell = HostShell::open(name, destination).await.map_err(|error| {
        let hint = format!(
            "{}; {label_hint}",
            error.hint_text().unwrap_or("no node was changed")
        );
        error.hint(hint)
    })?;
    let index = shells.len();
    shells.push(shell);
    let shell = &mut shells[index];

    let status = shell.membership().await?;
    let Some(before) = status.filter(|status| status.node.id == node.id) else {
        let reason = format!("{place} does not run this node in /var/lib/peer");
        return Err(shell.error(&reason).hint(label_hint));
    };
    proof::verify_host(shell, &node.id, client).await?;

    let platform = shell.platform().await?;
    if platform.installation == Installation::None {
        return Err(shell.error("the systemd unit peer.service is not installed"));
    }

    Ok(CheckedHost {
        file: release::select(files, &shell.name, &platform)?,
        before,
    })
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
        let next = next_to_upgrade(&pending, &nodes);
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

/// Returns the index of the first `pending` node that is not the leader among `nodes`. If only the
/// leader is left, returns 0.
fn next_to_upgrade(pending: &[PendingNode], nodes: &[Node]) -> usize {
    let leader = nodes
        .iter()
        .find(|node| node.is_leader())
        .map(|node| &node.id);

    pending
        .iter()
        .position(|node| Some(&node.before.node.id) != leader)
        .unwrap_or_default()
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

/// Sends the unlock key, if there is one, to a host that proves that it runs the full node `id`.
/// With autolock, a restarted agent needs that key. Docker's API calls a full node a manager.
///
/// The node may have been demoted or removed since the checks, and the key rotated. The key is read
/// before the node's record, so that the host cannot get a key that is newer than its role.
async fn send_unlock_key(shell: &mut HostShell, id: &str, client: &Client) -> Result<(), CliError> {
    let UnlockKeyResponse { unlock_key } = client.get("/swarm/unlockkey").await?;
    if unlock_key.is_empty() {
        return Ok(());
    }

    // A worker is not trusted with the key.
    let node = proof::verify_host(shell, id, client).await?;
    if node.spec.role != NodeRole::Manager {
        return Ok(());
    }

    shell.set_unlock_key(&unlock_key).await
}

async fn wait_for_healthy_nodes(client: &Client) -> Result<Vec<Node>, CliError> {
    let started = Instant::now();
    loop {
        match healthy_nodes(client).await {
            Err(_) if started.elapsed() < SETTLE_TIMEOUT => tokio::time::sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

/// Returns the nodes in the order of their names. Fails unless all are ready, because a restart
/// could otherwise cost the quorum.
async fn healthy_nodes(client: &Client) -> Result<Vec<Node>, CliError> {
    let mut nodes: Vec<Node> = client.get("/nodes").await?;
    nodes.sort_by(|a, b| natural_cmp(a.hostname(), b.hostname()));

    let not_ready = nodes
        .iter()
        .find(|node| node.status.state != NodeState::Ready);
    let problem = match not_ready {
        Some(node) => Some(format!(
            "the state of {} is {}",
            display_name(node),
            node.status.state.as_str()
        )),
        None => find_quorum_problem(&client.get("/peer/status").await?),
    };
    if let Some(problem) = problem {
        return Err(CliError::new(format!("cannot upgrade: {problem}"))
            .hint("start, unlock or remove the nodes that `peer node ls` does not list as ready"));
    }

    Ok(nodes)
}

/// Returns the SSH destination of a node, or `None` if the node is this machine.
fn destination(
    node: &Node,
    user: Option<&str>,
    client: &Client,
) -> Result<Option<Destination>, CliError> {
    // This is the node whose agent the client is connected to.
    let is_connected_node = node
        .peer_status
        .as_ref()
        .is_some_and(|status| status.is_self);
    if is_connected_node && client.socket() == Some(Path::new(SYSTEM_SOCKET)) {
        return Ok(None);
    }

    let connection = client.ssh_session().map(|session| session.destination());
    let text = match (connection, node.spec.labels.get(SSH_LABEL)) {
        (Some(connection), _) if is_connected_node => connection.to_string(),
        (_, Some(label)) => label.clone(),
        // The node reports its own address, so it must not be able to name a user or an alias.
        (_, None) => node
            .status
            .addr
            .parse::<IpAddr>()
            .map(|ip| ip.to_string())
            .unwrap_or_default(),
    };

    // `--ssh-user` takes precedence. The user of `-H ssh://` is the last resort.
    let (user_in_text, host) = match text.rsplit_once('@') {
        Some((user, host)) => (Some(user), host),
        None => (None, text.as_str()),
    };
    let connection_user = connection.and_then(Destination::user);
    let text = match user.or(user_in_text).or(connection_user) {
        Some(user) => format!("{user}@{host}"),
        None => host.to_owned(),
    };

    text.parse().map(Some).map_err(|reason| {
        CliError::new(format!(
            "{}: invalid SSH destination: {reason}",
            display_name(node)
        ))
        .hint(format!("check --ssh-user and the node's label {SSH_LABEL}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ssh::SshAgent;
    use crate::testing::from_json;
    use serde_json::json;

    #[test]
    fn destination_comes_from_connection_label_or_address() {
        let local = Client::new(SYSTEM_SOCKET);
        let remote = Client::over_ssh(SshAgent::new("--host", "ann@gate").unwrap());
        let find = |is_self: bool, labels: serde_json::Value, user, client| {
            let node = json!({ "Spec": { "Labels": labels }, "Status": { "Addr": "10.0.0.2" }, "PeerStatus": { "Self": is_self } });
            destination(&from_json(node), user, client)
                .unwrap()
                .map(|host| host.to_string())
                .unwrap_or_default()
        };
        let label = || json!({ SSH_LABEL: "bob@two:2222" });
        assert_eq!(find(true, label(), None, &local), "");
        assert_eq!(find(true, label(), None, &remote), "ann@gate");
        assert_eq!(find(false, label(), None, &remote), "bob@two:2222");
        assert_eq!(find(false, label(), Some("eve"), &remote), "eve@two:2222");
        assert_eq!(find(false, json!({}), None, &remote), "ann@10.0.0.2");
        assert_eq!(find(false, json!({}), None, &local), "10.0.0.2");
    }
}

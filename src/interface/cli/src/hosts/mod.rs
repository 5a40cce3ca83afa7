//! Commands that change hosts over SSH: `peer node add`, `peer cluster upgrade` and `peer cluster
//! reboot`. `members` has what the last two share.
//!
//! Each host runs `host.sh` as root for the duration of the command, and `shell` calls its steps.
//! All commands check all hosts and upload any `release` file before they change any host. They
//! then change one host at a time, and commit the change once that node is healthy. The script
//! undoes an uncommitted change when its input ends.
//!
//! A host is not trusted. Before a command changes a node or sends the unlock key, the host must
//! give a `proof` that it has that node's key. Roles and names come from the cluster's records.

pub mod add;
mod members;
pub mod proof;
pub mod reboot;
mod release;
mod shell;
pub mod upgrade;

use crate::client::{ApiResult, Client};
use crate::console::Console;
use crate::error::CliError;
use crate::ssh::printable_line;
use peer_api_types::{ClusterStatus, Liveness, Node, NodeState};
use peer_model::nodes::SSH_LABEL;
use shell::{HostShell, Probe};
use std::time::{Duration, Instant};

/// How long a node may take to become healthy after its agent has started.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(90);
/// After this time, the wait for a healthy node prints what is still wrong.
const EXPLAIN_AFTER: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the hostname of a node for messages. The node chooses it, so it may contain anything.
fn display_name(node: &Node) -> String {
    printable_line(node.hostname())
}

/// Runs `work` until it ends or the user presses Ctrl-C.
async fn interruptible(work: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
    tokio::select! {
        // Install the signal handler before any work is done.
        biased;
        _ = tokio::signal::ctrl_c() => Err(CliError::interrupted()),
        result = work => result,
    }
}

/// Ends the script on all hosts, and reports the changes that they undo.
async fn close_all(mut shells: Vec<HostShell>, console: &mut Console) {
    // End all inputs first, so that the hosts undo their changes at the same time.
    for shell in &mut shells {
        shell.end_input();
    }

    for shell in shells {
        tokio::select! {
            () = shell.close(console) => {}
            _ = tokio::signal::ctrl_c() => {
                console.note("The hosts continue to undo their changes.");
                return;
            }
        }
    }
}

/// Waits until the node has been healthy for `stable_for`, and returns its status. `cluster` is the
/// agent that must confirm this. It is `None` for the first node of a new cluster.
///
/// The status comes from the host, which is not trusted. The caller must check that it names the
/// expected node.
async fn wait_until_healthy(
    shell: &mut HostShell,
    cluster: Option<&Client>,
    stable_for: Duration,
    console: &mut Console,
) -> Result<ClusterStatus, CliError> {
    let started = Instant::now();
    let mut healthy_since = None;

    loop {
        match check_health(shell, cluster).await? {
            Health::Healthy(status) => {
                let since = *healthy_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= stable_for {
                    return Ok(*status);
                }
            }
            Health::Unhealthy(problem) => {
                healthy_since = None;
                if started.elapsed() >= HEALTH_TIMEOUT {
                    let reason = format!(
                        "the node was not healthy within {} s: {problem}",
                        HEALTH_TIMEOUT.as_secs()
                    );
                    return Err(shell.error(&reason));
                }
                if started.elapsed() >= EXPLAIN_AFTER {
                    let problem = printable_line(&problem);
                    console.note_once(&format!("{}: still waiting: {problem}", shell.name));
                }
            }
        }

        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The result of one check of a node.
enum Health {
    /// The node is healthy, and has this status.
    Healthy(Box<ClusterStatus>),
    /// The node is not healthy, for this reason.
    Unhealthy(String),
}

/// Checks the node once. Fails if its agent has exited or its shell is lost.
async fn check_health(shell: &mut HostShell, cluster: Option<&Client>) -> Result<Health, CliError> {
    let status = match shell.probe().await? {
        Probe::Responding(status) => status,
        Probe::NotResponding(reason) => return Ok(Health::Unhealthy(reason)),
    };

    Ok(match find_problem(&status, cluster).await {
        Ok(None) => Health::Healthy(status),
        Ok(Some(problem)) => Health::Unhealthy(problem),
        // The CLI may be connected to the agent that is restarting.
        Err(error) => Health::Unhealthy(CliError::from(error).to_string()),
    })
}

/// Returns the reason why the node that reported `own` is not healthy, if there is one.
async fn find_problem(own: &ClusterStatus, cluster: Option<&Client>) -> ApiResult<Option<String>> {
    if own.node.state != NodeState::Ready {
        return Ok(Some("its Docker Engine does not respond".to_owned()));
    }
    if let Some(failure) = &own.network.failure {
        return Ok(Some(format!("its cluster network has failed: {failure}")));
    }
    // A node that takes part in the cluster network reports its kind of tunnel, such as `vxlan`.
    if own.network.unavailable.is_none() && own.network.tunnel.is_empty() {
        return Ok(Some("its network daemon does not respond".to_owned()));
    }

    let Some(client) = cluster else {
        return Ok(find_quorum_problem(own));
    };

    let nodes: Vec<Node> = client.get("/nodes").await?;
    // A node's *admission* is the cluster's record of how it joined.
    let is_listed_as_ready = nodes
        .iter()
        .filter(|node| proof::admission(node).is_some())
        .any(|node| node.id == own.node.id && node.status.state == NodeState::Ready);
    if !is_listed_as_ready {
        return Ok(Some(
            "the cluster does not list it as ready (is UDP port 7373 open?)".to_owned(),
        ));
    }

    Ok(find_quorum_problem(&client.get("/peer/status").await?))
}

/// Returns a description of the problem unless the cluster has a quorum and a live leader.
fn find_quorum_problem(status: &ClusterStatus) -> Option<String> {
    let has_leader = status
        .leader
        .as_ref()
        .is_some_and(|leader| leader.node.liveness == Liveness::Alive);
    if status.quorum && has_leader {
        return None;
    }

    Some("the cluster has no leader".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn node_with_failed_cluster_network_is_unhealthy() {
        let mut status = ClusterStatus::default();
        status.node.state = NodeState::Ready;
        status.network.failure = Some("cannot start the network daemon".to_owned());

        let problem = find_problem(&status, None).await.ok().flatten().unwrap();

        assert!(problem.contains("cannot start"), "{problem}");
    }

    #[tokio::test]
    async fn node_whose_network_daemon_reports_no_tunnel_is_unhealthy() {
        let mut status = ClusterStatus::default();
        status.node.state = NodeState::Ready;

        let problem = find_problem(&status, None).await.ok().flatten().unwrap();

        assert_eq!(problem, "its network daemon does not respond");
    }
}

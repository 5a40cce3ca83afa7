//! The steps that the commands share which restart the cluster's nodes one at a time.

use super::shell::{HostShell, Installation, Platform};
use super::{POLL_INTERVAL, SSH_LABEL, display_name, find_quorum_problem, proof};
use crate::client::{Client, SYSTEM_SOCKET};
use crate::console::Console;
use crate::error::CliError;
use crate::ssh::Destination;
use crate::table::natural_cmp;
use peer_api_types::{ClusterStatus, Node, NodeRole, NodeState, UnlockKeyResponse};
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

/// How long a restarted node must stay healthy. It exceeds the time that such a node waits before
/// it votes in leader elections again.
pub const STABLE_FOR: Duration = Duration::from_secs(4);

/// How long the cluster may be unhealthy between two nodes, for example during an election.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A host that has proved that it runs its node, under systemd.
pub struct MemberHost {
    pub platform: Platform,
    /// The node's status, as the host has reported it.
    pub status: ClusterStatus,
}

/// Opens a shell on the node's host and appends it to `shells`. Then checks that the host runs this
/// node.
pub async fn open_host(
    node: &Node,
    ssh_user: Option<&str>,
    shells: &mut Vec<HostShell>,
    client: &Client,
    console: &mut Console,
) -> Result<MemberHost, CliError> {
    let name = display_name(node);
    let destination = destination(node, ssh_user, client)?;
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
    let Some(status) = status.filter(|status| status.node.id == node.id) else {
        let reason = format!("{place} does not run this node in /var/lib/peer");
        return Err(shell.error(&reason).hint(label_hint));
    };
    proof::verify_host(shell, &node.id, client).await?;

    let platform = shell.platform().await?;
    if platform.installation == Installation::None {
        return Err(shell.error("the systemd unit peer.service is not installed"));
    }

    Ok(MemberHost { platform, status })
}

/// Returns the index of the first of the nodes `ids` that is not the leader among `nodes`, so that
/// the cluster needs only one election. If only the leader is left, returns 0.
pub fn next_to_restart<'a>(ids: impl IntoIterator<Item = &'a str>, nodes: &[Node]) -> usize {
    let leader = nodes.iter().find(|node| node.is_leader());
    let leader = leader.map(|node| node.id.as_str());

    ids.into_iter()
        .position(|id| Some(id) != leader)
        .unwrap_or_default()
}

/// Sends the unlock key, if there is one, to a host that proves that it runs the full node `id`.
/// With autolock, a restarted agent needs that key. Docker's API calls a full node a manager.
///
/// The node may have been demoted or removed since the checks, and the key rotated. The key is read
/// before the node's record, so that the host cannot get a key that is newer than its role.
pub async fn send_unlock_key(
    shell: &mut HostShell,
    id: &str,
    client: &Client,
) -> Result<(), CliError> {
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

/// Like [`healthy_nodes`], but waits for the cluster to settle.
pub async fn wait_for_healthy_nodes(client: &Client) -> Result<Vec<Node>, CliError> {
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
pub async fn healthy_nodes(client: &Client) -> Result<Vec<Node>, CliError> {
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
        return Err(CliError::new(format!("cannot restart a node: {problem}"))
            .hint("start, unlock or remove the nodes that `peer node ls` does not list as ready"));
    }

    Ok(nodes)
}

/// Returns the SSH destination of a node, or `None` if the node is this machine.
pub fn destination(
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

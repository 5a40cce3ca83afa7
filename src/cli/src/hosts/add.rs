//! `peer node add`: installs the agent on hosts over SSH, and joins them to the cluster.

use super::release::{self, ReleaseFile};
use super::shell::{HostShell, Installation};
use super::{SSH_LABEL, close_all, find_quorum_problem, interruptible, wait_until_healthy};
use crate::client::{Client, with_query};
use crate::console::Console;
use crate::error::CliError;
use crate::node;
use crate::ssh::{Destination, SshAgent};
use clap::Args;
use peer_api_types::{
    ClusterStatus, IssueTokenRequest, IssueTokenResponse, Node, NodeRole, NodeSpec, UpdateResponse,
};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

/// The agent uses its token as soon as it starts. The rest is a margin for clocks that differ.
const TOKEN_LIFETIME_NANOS: u64 = 10 * 60 * 1_000_000_000;

const EXAMPLES: &str = "\
Examples:
  peer node add --init root@node1 root@node2 root@node3     create a cluster of three nodes
  peer node add admin@node4                                 add a node to this node's cluster
  peer -H ssh://root@node1 node add --role worker --label zone=east root@node5
  peer node add --file peer_1.0.0-rc.1_arm64.deb root@node6";

/// Install peer on hosts over SSH and add them to the cluster
///
/// Each host needs Docker Engine and systemd. The user must be root, or have sudo without a
/// password. All hosts are checked before any is changed. If a host fails or the command is
/// interrupted, the changes to that host are undone. Hosts that are already members are kept.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct AddArgs {
    /// SSH destination of a host
    #[arg(value_name = "[USER@]HOST[:PORT]", required = true)]
    hosts: Vec<Destination>,
    /// Create a cluster on the first host, unless it is a node already, and add the others to it
    #[arg(long)]
    init: bool,
    /// Install this tarball or .deb, with SHA256SUMS beside it; repeat it for other architectures
    /// (default: the running binary)
    #[arg(long, value_name = "FILE")]
    file: Vec<PathBuf>,
    /// Role of the nodes that join (default: full)
    #[arg(long, value_name = "full|worker", value_parser = ["full", "manager", "worker"], hide_possible_values = true)]
    role: Option<String>,
    /// Add a label to the nodes
    #[arg(long, value_name = "KEY=VALUE", value_parser = crate::service::parse_pair)]
    label: Vec<(String, String)>,
    /// Address advertised to other nodes; with several hosts, an interface such as eth1
    #[arg(long, value_name = "IP|INTERFACE[:PORT]", value_parser = parse_advertise_addr)]
    advertise_addr: Option<String>,
}

/// Checks that the value is one word for systemd. The agent validates it.
fn parse_advertise_addr(text: &str) -> Result<String, CliError> {
    let is_word = !text.is_empty()
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-._:[]".contains(c));
    is_word
        .then(|| text.to_owned())
        .ok_or_else(|| CliError::usage("expected an IP address or an interface"))
}

/// What the checks found on a host.
enum HostState {
    /// The host is a member of the cluster, and has this status.
    Member(Box<ClusterStatus>),
    /// The host is not a node yet.
    New { needs_installation: bool },
}

/// The state of one run. It outlives an interruption, so that the cleanup can use it.
struct NodeAdder<'a> {
    args: &'a AddArgs,
    /// An agent of the cluster. It is `None` until `--init` has a first node.
    cluster: Option<Client>,
    shells: Vec<HostShell>,
    /// The id of the token for the host that is joining.
    token_id: Option<String>,
}

/// Runs `peer node add`.
pub async fn run(args: &AddArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let is_ip = |text: &str| {
        text.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
            || text.parse::<SocketAddr>().is_ok()
    };
    if args.hosts.len() > 1 && args.advertise_addr.as_deref().is_some_and(is_ip) {
        return Err(CliError::usage(
            "--advertise-addr: several hosts cannot advertise the same address",
        )
        .hint("specify an interface, or add the hosts one at a time"));
    }
    if let Some((_, host)) = args
        .hosts
        .iter()
        .enumerate()
        .find(|(index, host)| args.hosts[..*index].contains(host))
    {
        return Err(CliError::usage(format!("{host} is listed twice")));
    }
    let cluster = (!args.init).then(|| client.clone());
    let mut adder = NodeAdder {
        args,
        cluster,
        shells: Vec::new(),
        token_id: None,
    };
    let result = interruptible(adder.add_all(console)).await;
    close_all(std::mem::take(&mut adder.shells), console).await;
    if let (Some(client), Some(token_id)) = (&adder.cluster, &adder.token_id)
        && let Err(error) = revoke_admission(token_id, client).await
    {
        console.warn(&format!(
            "if `peer node ls` lists the failed host, remove it with `peer node rm`: {error}"
        ));
    }
    result?;
    if let Some(first) = args.hosts.first().filter(|_| args.init) {
        console.note(&format!(
            "To use the cluster from this machine, run: export PEER_HOST=ssh://{first}"
        ));
    }
    Ok(())
}

impl NodeAdder<'_> {
    async fn add_all(&mut self, console: &mut Console) -> Result<(), CliError> {
        let states = self.prepare(console).await?;
        for (index, state) in states.into_iter().enumerate() {
            let outcome = match state {
                HostState::Member(status) => {
                    self.label(index, &status, console).await?;
                    let is_worker = status.role == NodeRole::Worker;
                    if self
                        .args
                        .role
                        .as_ref()
                        .is_some_and(|role| (role == "worker") != is_worker)
                    {
                        let name = &status.node.hostname;
                        console.warn(&format!(
                            "{name} keeps its role; to change it, run: peer node update --role"
                        ));
                    }
                    format!("{} is already a member", status.node.hostname)
                }
                HostState::New { needs_installation } => {
                    let verb = if self.cluster.is_some() {
                        "joined"
                    } else {
                        "created"
                    };
                    let status = self.add(index, needs_installation, console).await.map_err(|error| {
                        error.hint("correct the problem and repeat the command; it keeps the hosts that have joined")
                    })?;
                    format!(
                        "{} {verb} the cluster, with the address {}",
                        status.node.hostname, status.node.addr
                    )
                }
            };
            console.line(&outcome)?;
        }
        Ok(())
    }

    /// Checks all hosts, and uploads the release to those that need it.
    async fn prepare(&mut self, console: &mut Console) -> Result<Vec<HostState>, CliError> {
        let mut files = self
            .args
            .file
            .iter()
            .map(|path| ReleaseFile::verify(path))
            .collect::<Result<Vec<_>, _>>()?;
        let mut cluster_id = match &self.cluster {
            Some(client) => Some(check_cluster(client).await?),
            None => None,
        };
        let (mut states, mut uploads) = (Vec::new(), Vec::new());
        for (index, host) in self.args.hosts.iter().enumerate() {
            console.note(&format!("{host}: checking"));
            self.shells
                .push(HostShell::open(host.to_string(), Some(host.clone())).await?);
            let shell = &mut self.shells[index];
            if let Some(status) = shell.membership().await? {
                if self.args.init && index == 0 {
                    (cluster_id, self.cluster) =
                        (Some(status.cluster_id.clone()), client_of(shell));
                }
                if cluster_id.as_ref() != Some(&status.cluster_id) {
                    return Err(shell
                        .error(&format!(
                            "the host is a node of another cluster ({})",
                            status.cluster_id
                        ))
                        .hint("to move it, first run on that host: peer leave"));
                }
                states.push(HostState::Member(Box::new(status)));
                continue;
            }
            shell.step("check_new_node", &[]).await?;
            let platform = shell.platform().await?;
            let needs_installation = platform.installation == Installation::None;
            if needs_installation {
                if files.is_empty() {
                    files.push(ReleaseFile::running_binary()?);
                }
                release::select(&files, &shell.name, &platform)?;
                uploads.push((index, platform));
            } else {
                console.note(&format!(
                    "{host}: keeping the version of peer that is installed"
                ));
            }
            states.push(HostState::New { needs_installation });
        }
        for (index, platform) in uploads {
            let shell = &mut self.shells[index];
            let file = release::select(&files, &shell.name, &platform)?;
            shell.stage(file, console).await?;
        }
        Ok(states)
    }

    /// Makes one host a node. Creates the cluster if there is none yet.
    async fn add(
        &mut self,
        index: usize,
        needs_installation: bool,
        console: &mut Console,
    ) -> Result<ClusterStatus, CliError> {
        let shell = &mut self.shells[index];
        shell.is_changing = true;
        if needs_installation {
            console.note(&format!("{}: installing", shell.name));
            shell.step("install_agent", &[]).await?;
        }
        let mut options: Vec<String> = self
            .args
            .advertise_addr
            .iter()
            .map(|addr| format!("--advertise-addr={addr}"))
            .collect();
        let mut token = String::new();
        if let Some(client) = &self.cluster {
            let status: ClusterStatus = client.get("/peer/status").await?;
            let addr: SocketAddr = status
                .node
                .addr
                .parse()
                .map_err(|_| CliError::new("the agent has no address yet"))?;
            let request = IssueTokenRequest {
                role: self.args.role.clone(),
                expires_in: Some(TOKEN_LIFETIME_NANOS),
                max_uses: Some(1),
            };
            let issued: IssueTokenResponse = client.post("/peer/tokens", &request).await?;
            (token, self.token_id) = (issued.token, Some(issued.id));
            options.push(format!("--join={addr}"));
        }
        console.note(&format!("{}: starting the agent", shell.name));
        shell
            .step("start_node", &[&token, &options.join(" ")])
            .await?;
        let status =
            wait_until_healthy(shell, self.cluster.as_ref(), Duration::ZERO, console).await?;
        self.cluster = self.cluster.take().or_else(|| client_of(shell));
        self.label(index, &status, console).await?;
        // After an interruption, the script may still complete the commit. The node must then stay.
        self.token_id = None;
        let shell = &mut self.shells[index];
        shell.step("commit_node", &[]).await?;
        shell.is_changing = false;
        Ok(status)
    }

    /// Sets the labels through the API, because a worker cannot set its own.
    async fn label(
        &self,
        index: usize,
        status: &ClusterStatus,
        console: &mut Console,
    ) -> Result<(), CliError> {
        let Some(client) = &self.cluster else {
            return Ok(());
        };
        let edit = |spec: &mut NodeSpec| {
            spec.labels
                .insert(SSH_LABEL.to_owned(), self.args.hosts[index].to_string());
            spec.labels.extend(self.args.label.iter().cloned());
            Ok(())
        };
        node::update(&status.node.id, edit, client, console)
            .await
            .map(drop)
    }
}

/// Returns the id of the cluster. Fails if the cluster cannot admit a node.
async fn check_cluster(client: &Client) -> Result<String, CliError> {
    let status: ClusterStatus = client.get("/peer/status").await.map_err(|error| {
        CliError::from(error).hint(
            "select a node of the cluster with -H ssh://USER@HOST, or create a cluster with --init",
        )
    })?;
    match find_quorum_problem(&status) {
        Some(problem) => Err(CliError::new(format!("cannot add a node: {problem}"))
            .hint("check it with: peer status")),
        None => Ok(status.cluster_id),
    }
}

fn client_of(shell: &HostShell) -> Option<Client> {
    shell.session.clone().map(|session| {
        Client::over_ssh(SshAgent {
            session,
            socket: None,
        })
    })
}

/// Revokes a token, and removes the node that has joined with it and could not leave by itself.
async fn revoke_admission(token_id: &str, client: &Client) -> Result<(), CliError> {
    let _: UpdateResponse = client
        .post_empty(&format!("/peer/tokens/{token_id}/revoke"))
        .await?;
    for node in client.get::<Vec<Node>>("/nodes").await? {
        if node
            .peer_status
            .and_then(|status| status.admission)
            .is_some_and(|admission| admission.token == token_id)
        {
            let _: UpdateResponse = client
                .delete(&with_query(&node::node_path(&node.id), &[("force", "1")]))
                .await?;
        }
    }
    Ok(())
}

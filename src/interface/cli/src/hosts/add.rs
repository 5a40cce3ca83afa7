//! `peer node add`: installs the agent on hosts over SSH, and joins them to the cluster.
//!
//! `prepare` first checks all hosts. Then, for one host at a time, the command:
//!
//! 1. installs the agent, and starts it with a single-use join token;
//! 2. waits until the node is healthy;
//! 3. makes the host *prove* that it has that node's key, because a host could report any node (see
//!    [`super::proof`]);
//! 4. sets the node's labels;
//! 5. [commits](super::shell) the changes. Until then, the host undoes them when its shell closes.
//!
//! If a host fails, its token is revoked, and a node that has joined with that token is removed.

mod prepare;

use super::shell::HostShell;
use super::{SSH_LABEL, close_all, display_name, interruptible, proof, wait_until_healthy};
use crate::client::{Client, node_path, update_node, with_query};
use crate::console::Console;
use crate::error::CliError;
use crate::ssh::{Destination, SshAgent, printable_line};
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
  peer node add --file peer_1.0.0-rc.2_arm64.deb root@node6";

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
    #[arg(
        long,
        value_name = "full|worker",
        value_parser = ["full", "manager", "worker"],
        hide_possible_values = true
    )]
    role: Option<String>,
    /// Add a label to the nodes
    #[arg(long, value_name = "KEY=VALUE", value_parser = crate::flag_values::parse_pair)]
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
    if !is_word {
        return Err(CliError::usage("expected an IP address or an interface"));
    }

    Ok(text.to_owned())
}

/// What the checks found on a host.
enum HostState {
    /// The host has proved that it runs this member of the cluster.
    Member(Box<Node>),
    /// The host is not a node yet.
    New { needs_installation: bool },
}

/// The description of a new node in messages.
struct AddedNode {
    name: String,
    addr: String,
}

/// The state of one run. It outlives an interruption, so that the cleanup can use it.
struct NodeAdder<'a> {
    args: &'a AddArgs,
    /// An agent of the cluster. It is `None` until `--init` has a first node.
    cluster: Option<Client>,
    /// The shells that are open, in the order of the hosts in `args`.
    shells: Vec<HostShell>,
    /// The id of the token for the host that is joining.
    token_id: Option<String>,
    /// The problems of all hosts' firewalls, each with its host and its fix.
    firewall_warnings: Vec<String>,
}

/// Runs `peer node add`.
pub async fn run(args: &AddArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    check_args(args)?;

    let cluster = if args.init {
        None
    } else {
        Some(client.clone())
    };
    let mut adder = NodeAdder {
        args,
        cluster,
        shells: Vec::new(),
        token_id: None,
        firewall_warnings: Vec::new(),
    };
    let result = interruptible(adder.add_all(console)).await;

    // Closing a shell undoes its uncommitted change. A token id remains only if its host failed.
    close_all(std::mem::take(&mut adder.shells), console).await;
    if let Some(client) = &adder.cluster
        && let Some(token_id) = &adder.token_id
    {
        let revoked = revoke_admission(token_id, client).await;
        if let Err(error) = revoked {
            console.warn(&format!(
                "if `peer node ls` lists the failed host, remove it with `peer node rm`: {error}"
            ));
        }
    }
    result?;

    if args.init
        && let Some(first) = args.hosts.first()
    {
        console.note(&format!(
            "To use the cluster from this machine, run: export PEER_HOST=ssh://{first}"
        ));
    }
    Ok(())
}

/// Rejects the arguments that contradict each other.
fn check_args(args: &AddArgs) -> Result<(), CliError> {
    if args.hosts.len() > 1 && args.advertise_addr.as_deref().is_some_and(is_ip_address) {
        return Err(CliError::usage(
            "--advertise-addr: several hosts cannot advertise the same address",
        )
        .hint("specify an interface, or add the hosts one at a time"));
    }

    for (index, host) in args.hosts.iter().enumerate() {
        if args.hosts[..index].contains(host) {
            return Err(CliError::usage(format!("{host} is listed twice")));
        }
    }

    Ok(())
}

/// Returns true for an IP address with or without a port, and false for an interface.
fn is_ip_address(text: &str) -> bool {
    text.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() || text.parse::<SocketAddr>().is_ok()
}

impl NodeAdder<'_> {
    /// Checks all hosts, and then adds them one at a time. Stops at the first failure.
    async fn add_all(&mut self, console: &mut Console) -> Result<(), CliError> {
        let states = self.prepare(console).await?;

        for (index, state) in states.into_iter().enumerate() {
            match state {
                HostState::Member(node) => self.keep(index, &node, console).await?,
                HostState::New { needs_installation } => {
                    let verb = if self.cluster.is_some() {
                        "joined"
                    } else {
                        "created"
                    };
                    let added = self.add(index, needs_installation, console).await;
                    let node = added.map_err(|error| error.hint(self.failure_hint()))?;
                    console.line(&format!(
                        "{} {verb} the cluster, with the address {}",
                        node.name, node.addr
                    ))?;
                }
            }
        }

        Ok(())
    }

    /// Returns what to do after a host has failed. It repeats the firewall warnings of all hosts,
    /// because a closed port on the node that the host contacts also prevents the join.
    fn failure_hint(&self) -> String {
        let retry =
            "correct the problem and repeat the command; it keeps the hosts that have joined";
        if self.firewall_warnings.is_empty() {
            return retry.to_owned();
        }

        let warnings = self.firewall_warnings.join("\n  ");
        format!("{retry}. A firewall may be the cause:\n  {warnings}")
    }

    /// Handles a host that is already a member. Only its labels change.
    async fn keep(&self, index: usize, node: &Node, console: &mut Console) -> Result<(), CliError> {
        self.label(index, node, console).await?;

        let name = display_name(node);
        let is_worker = node.spec.role == NodeRole::Worker;
        if let Some(role) = &self.args.role
            && (role == "worker") != is_worker
        {
            console.warn(&format!(
                "{name} keeps its role; to change it, run: peer node update --role"
            ));
        }

        console.line(&format!("{name} is already a member"))
    }

    /// Makes one host a node. Creates the cluster if there is none yet.
    async fn add(
        &mut self,
        index: usize,
        needs_installation: bool,
        console: &mut Console,
    ) -> Result<AddedNode, CliError> {
        let shell = &mut self.shells[index];
        // If the shell closes before the commit, this flag makes it report the undo.
        shell.is_changing = true;
        if needs_installation {
            console.note(&format!("{}: installing", shell.name));
            shell.step("install_agent", &[]).await?;
        }

        let mut options = Vec::new();
        if let Some(addr) = &self.args.advertise_addr {
            options.push(format!("--advertise-addr={addr}"));
        }

        // The first node of a new cluster needs no token.
        let mut token = String::new();
        if let Some(client) = &self.cluster {
            let addr = join_address(client).await?;
            let request = IssueTokenRequest {
                role: self.args.role.clone(),
                expires_in: Some(TOKEN_LIFETIME_NANOS),
                max_uses: Some(1),
            };
            let issued: IssueTokenResponse = client.post("/peer/tokens", &request).await?;
            token = issued.token;
            self.token_id = Some(issued.id);
            options.push(format!("--join={addr}"));
        }

        console.note(&format!("{}: starting the agent", shell.name));
        shell
            .step("start_node", &[&token, &options.join(" ")])
            .await?;
        let status =
            wait_until_healthy(shell, self.cluster.as_ref(), Duration::ZERO, console).await?;

        if self.cluster.is_none() {
            // With `--init`, this host has just created the cluster. Later requests go to it.
            self.cluster = client_of(shell);
        }
        let Some(client) = &self.cluster else {
            return Err(shell.error("there is no SSH connection to the host"));
        };

        let node = proof::verify_host(shell, &status.node.id, client).await?;
        // The host has proved that it has the node's key. It must also be the node that this run
        // has admitted, and not an older member.
        if let Some(token_id) = &self.token_id
            && !is_admitted_by(&node, token_id)
        {
            return Err(shell.error(&format!(
                "the host reports node {}, which did not join with the host's token",
                node.id
            )));
        }
        self.label(index, &node, console).await?;

        // After an interruption, the script may still complete the commit. The node must then stay.
        self.token_id = None;
        let shell = &mut self.shells[index];
        shell.step("commit_node", &[]).await?;
        shell.is_changing = false;
        Ok(AddedNode {
            name: display_name(&node),
            addr: printable_line(&status.node.addr),
        })
    }

    /// Sets the labels through the API, because a worker cannot set its own. The host must have
    /// proved that it runs `node`.
    async fn label(
        &self,
        index: usize,
        node: &Node,
        console: &mut Console,
    ) -> Result<(), CliError> {
        let Some(client) = &self.cluster else {
            return Ok(());
        };

        // `peer cluster upgrade` later reads the node's SSH destination from `SSH_LABEL`.
        let edit = |spec: &mut NodeSpec| {
            spec.labels
                .insert(SSH_LABEL.to_owned(), self.args.hosts[index].to_string());
            spec.labels.extend(self.args.label.iter().cloned());
            Ok(())
        };
        update_node(&node.id, edit, client, console).await?;
        Ok(())
    }
}

/// Returns true if the node has joined with this token.
fn is_admitted_by(node: &Node, token_id: &str) -> bool {
    proof::admission(node).is_some_and(|admission| admission.token == token_id)
}

/// Returns the address at which a new node reaches the agent.
async fn join_address(client: &Client) -> Result<SocketAddr, CliError> {
    let status: ClusterStatus = client.get("/peer/status").await?;
    status
        .node
        .addr
        .parse()
        .map_err(|_| CliError::new("the agent has no address yet"))
}

/// Returns a client for the host's agent that shares the shell's SSH connection.
fn client_of(shell: &HostShell) -> Option<Client> {
    let session = shell.session.clone()?;
    Some(Client::over_ssh(SshAgent::on_host(session)))
}

/// Revokes a token, and removes the node that has joined with it and could not leave by itself.
async fn revoke_admission(token_id: &str, client: &Client) -> Result<(), CliError> {
    let _: UpdateResponse = client
        .post_empty(&format!("/peer/tokens/{token_id}/revoke"))
        .await?;

    for node in client.get::<Vec<Node>>("/nodes").await? {
        if is_admitted_by(&node, token_id) {
            let path = with_query(&node_path(&node.id), &[("force", "1")]);
            let _: UpdateResponse = client.delete(&path).await?;
        }
    }

    Ok(())
}

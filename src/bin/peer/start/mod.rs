//! `peer start`: converts the flags into the agent's configuration and runs the agent.
//!
//! All flags are validated before anything is changed on the machine. If a first start fails, what
//! it created in the data directory is removed again.

mod errors;
mod join;
mod options;
#[cfg(test)]
mod tests;
mod values;

pub use errors::to_cli_error;

pub use values::parse_dashboard;

use crate::logging::{LogArgs, log_to_stderr};
use clap::Args;
use peer_agent::{DataDirBaseline, ExitReason};
use peer_cli::{
    AddressPoolArgs, CliError, RestoreArgs, Switch, default_agent_socket, default_data_dir,
};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const TOKEN_ENV: &str = "PEER_TOKEN";
const TOKEN_HINT: &str = "get a token by running this on any full node: peer token";

const START_EXAMPLES: &str = "\
Examples:
  peer start                                            create a new cluster
  peer start --join 10.0.0.1 --token-file token         join an existing cluster
  peer start --restore shop.age                         create a cluster from a backup
  peer start --standby                                  wait for docker swarm init or join
  peer start --advertise-addr 192.168.1.5 --label zone=east
  peer start --default-addr-pool 10.64.0.0/12           choose the addresses of networks
  peer start --engine demo --data-dir /tmp/p1 --socket /tmp/p1.sock";

/// Run the agent on this machine
///
/// The first start creates a cluster, joins one (--join) or waits for one (--standby). The node
/// saves its membership and its options, so later starts only need `peer start`.
#[derive(Debug, Default, Args)]
#[command(after_help = START_EXAMPLES)]
pub struct StartArgs {
    /// Join the cluster through the node at this address; a member finds its cluster there
    #[arg(long, value_name = "HOST[:PORT]")]
    join: Option<String>,
    /// Let a worker that reaches no full node trust the member at --join as one (not saved)
    #[arg(long, requires = "join")]
    trust_join: bool,
    /// Join token, issued by `peer token` on any full node [env: PEER_TOKEN]
    #[arg(long, value_name = "TOKEN", conflicts_with = "token_file")]
    token: Option<String>,
    /// Read the join token from a file
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    #[command(flatten)]
    restore: RestoreArgs,
    /// Do not create a cluster; act as a standalone Docker Engine until `docker swarm init` or
    /// `docker swarm join`
    #[arg(
        long,
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        value_name = "true|false",
        conflicts_with = "restore"
    )]
    standby: Option<bool>,
    /// Address advertised to other nodes, or auto for that of the default route [default: auto]
    #[arg(long, value_name = "IP|INTERFACE[:PORT]")]
    advertise_addr: Option<String>,
    /// Listen address for traffic from other nodes (UDP) [default: 0.0.0.0:7373]
    #[arg(long, value_name = "IP|INTERFACE[:PORT]")]
    listen_addr: Option<String>,
    /// Address on which published ports are opened [default: 0.0.0.0]
    #[arg(long, value_name = "IP")]
    publish_addr: Option<String>,
    /// Data plane for published ports: kernel (nftables), userspace (proxy in the agent), or auto
    /// (kernel if available) [default: auto]
    #[arg(long, value_name = "auto|kernel|userspace")]
    mesh: Option<String>,
    /// Directory for the node's identity and its copy of the cluster state [default: /var/lib/peer,
    /// or ~/.local/share/peer]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Container engine: a Docker Engine socket, or demo to simulate containers [default:
    /// unix:///var/run/docker.sock]
    #[arg(long, value_name = "unix:///PATH|demo")]
    engine: Option<String>,
    /// API socket for peer commands and Docker clients [default: /run/peer/peer.sock, or
    /// $XDG_RUNTIME_DIR/peer.sock]
    #[arg(long, value_name = "PATH")]
    socket: Option<String>,
    /// Node name, or auto for the machine's hostname at each start [default: auto]
    #[arg(long, value_name = "NAME")]
    hostname: Option<String>,
    /// Add a node label (first start of a full node only)
    #[arg(long, value_name = "KEY=VALUE")]
    label: Vec<String>,
    /// Availability of the node (first start only) [default: active]
    #[arg(long, value_name = "active|pause|drain")]
    availability: Option<String>,
    #[command(flatten)]
    address_pools: AddressPoolArgs,
    /// Encrypt container traffic between nodes with WireGuard (new cluster only) [default: on]
    #[arg(long, value_name = "on|off", hide_possible_values = true)]
    network_encryption: Option<Switch>,
    /// Encrypt the keys of full nodes on disk, so that a restarted node needs the unlock key (new
    /// cluster only)
    #[arg(long, conflicts_with = "join")]
    autolock: bool,
    /// If this node is locked, read the unlock key from a file (not saved for later starts)
    #[arg(long, value_name = "FILE", conflicts_with = "unlock_command")]
    unlock_key_file: Option<PathBuf>,
    /// If this node is locked, run a shell command that prints the unlock key (not saved for later
    /// starts)
    #[arg(long, value_name = "COMMAND")]
    unlock_command: Option<String>,
    /// Listen address for the dashboard and metrics, or none to disable them [default:
    /// 127.0.0.1:7373, or a free port]
    #[arg(long, value_name = "IP[:PORT]|none")]
    dashboard: Option<String>,
    /// PEM certificate for the dashboard and metrics, or none to use the cluster's CA
    #[arg(long, value_name = "FILE|none")]
    dashboard_cert: Option<PathBuf>,
    /// PEM key of that certificate; both files are reloaded when they change
    #[arg(long, value_name = "FILE", requires = "dashboard_cert")]
    dashboard_key: Option<PathBuf>,
    #[command(flatten)]
    log: LogArgs,
    /// Serve the API over TCP to clients with a certificate from `peer cert issue` [default: none;
    /// port: 2376]
    #[arg(long, value_name = "tcp://IP[:PORT]|none")]
    api: Option<String>,
    /// Shut down gracefully when standard input is closed, so that the agent exits with its parent
    /// process
    #[arg(long, hide = true)]
    until_eof: bool,
    /// Write a trace of the agent's state and actions to this file, for `lab chaos` to check
    #[arg(long, hide = true, value_name = "FILE")]
    trace_file: Option<PathBuf>,
}

/// Runs `peer start`. Returns when the agent stops.
pub fn start(args: StartArgs) -> Result<(), CliError> {
    let options = args.options(&Defaults::from_env())?;
    // This replaces the process, so it must precede any prompt or other side effect.
    if let Some(token) = &args.token {
        reexec_without_token_argument(token);
    }
    let autolock = args.autolock_options()?;

    log_to_stderr(&args.log, "info");

    // Reading a backup may start a runtime of its own, so it must precede the one below.
    let restore = args.read_backup(&options)?;
    let baseline = DataDirBaseline::record(&options.data_dir);

    let parent_exited = async move {
        if args.until_eof {
            wait_for_stdin_eof().await
        } else {
            std::future::pending().await
        }
    };

    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    peer_heap::start_trimming();

    let result = runtime()?.block_on(async {
        let mut config = options.resolve()?;
        config.trace_file = args.trace_file;
        config.restore = restore;
        config.autolock = autolock;

        baseline.check_engine(&config).await?;
        peer_agent::run(config, Box::pin(parent_exited)).await
    });

    // Flush only now: the requests that were still open logged their lines when the runtime ended.
    peer_agent::flush_access_log();

    if result.is_err() {
        baseline.undo();
    }
    exit_result(result.map_err(to_cli_error)?)
}

/// Re-executes this process with the token in the environment instead of in the arguments.
///
/// Any local user can read the arguments of a process, and the agent runs for a long time. Only the
/// same user can read its environment.
fn reexec_without_token_argument(token: &str) {
    let mut args = std::env::args_os();
    let name = args.next().unwrap_or_default();
    let mut kept_args = Vec::new();
    while let Some(arg) = args.next() {
        let text = arg.to_string_lossy();
        if text == "--token" {
            // Skip the flag's value.
            args.next();
        } else if !text.starts_with("--token=") {
            kept_args.push(arg);
        }
    }

    let error = match std::env::current_exe() {
        // `exec` returns only on failure.
        Ok(exe) => Command::new(exe)
            .arg0(name)
            .args(kept_args)
            .env(TOKEN_ENV, token)
            .exec(),
        Err(error) => error,
    };

    eprintln!(
        "warning: cannot remove the token from the process arguments, where other users on this \
         machine can read it: {error}"
    );
}

fn exit_result(reason: ExitReason) -> Result<(), CliError> {
    match reason {
        ExitReason::Stopped => Ok(()),
        ExitReason::Left => Err(CliError::left()),
        // The systemd unit does not restart the agent after this exit code.
        ExitReason::Removed => Err(CliError::removed(
            "this node was removed from the cluster; to rejoin, delete the file left-cluster in \
             its data directory and start it with --join",
        )),
    }
}

/// Completes when stdin is closed. It reads on a detached thread, because a blocking read cannot be
/// cancelled.
async fn wait_for_stdin_eof() {
    let (sender, receiver) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || {
        // A read error also counts as the end of input.
        let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
        let _ = sender.send(());
    });
    let _ = receiver.await;
}

/// Creates a multi-threaded Tokio runtime.
pub fn runtime() -> Result<tokio::runtime::Runtime, CliError> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(|error| CliError::new(format!("cannot start the async runtime: {error}")))
}

/// Defaults that depend on the user and the environment. Tests substitute their own.
struct Defaults {
    data_dir: PathBuf,
    token: Option<String>,
    socket: fn(&Path) -> PathBuf,
}

impl Defaults {
    fn from_env() -> Self {
        Self {
            data_dir: default_data_dir(),
            token: std::env::var(TOKEN_ENV)
                .ok()
                .filter(|token| !token.trim().is_empty()),
            socket: default_agent_socket,
        }
    }
}

/// Returns true if the data directory already contains a node identity.
fn is_member(data_dir: &Path) -> bool {
    data_dir.join("identity.json").exists()
}

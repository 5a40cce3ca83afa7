//! `peer start`: converts the flags into the agent's configuration and runs the agent.
//!
//! All flags are validated before anything is changed on the machine.

mod errors;
#[cfg(test)]
mod tests;

pub use errors::to_cli_error;

use crate::logging::{LogArgs, log_to_stderr};
use clap::Args;
use peer_agent::{
    AUTO, AutolockOptions, CertificateFiles, DashboardChoice, DataDirBaseline, EngineChoice,
    ExitReason, InterfaceNames, JoinTarget, KeySource, MeshChoice, Restore, StartOptions,
};
use peer_cli::{
    AddressPoolArgs, CliError, RestoreArgs, Switch, default_agent_socket, default_data_dir,
    parse_pair, parse_socket_path,
};
use peer_identity::{Token, TokenError};
use peer_model::backups::RepositoryAccess;
use peer_model::nodes::Availability;
use peer_transport::interface::parse_ip_and_port;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const DEFAULT_PORT: u16 = 7373;
const DEFAULT_API_PORT: u16 = 2376;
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
    if let Some(token) = &args.token {
        reexec_without_token_argument(token);
    }
    let autolock = args.autolock_options()?;

    log_to_stderr(&args.log, "info");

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

    // The runtime is gone, so the requests that were still open have queued their lines too.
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

impl StartArgs {
    /// Validates the flags. Options that are not given stay `None` and later take their value from
    /// the previous start.
    fn options(&self, defaults: &Defaults) -> Result<StartOptions, CliError> {
        let data_dir = self.data_dir.as_ref().unwrap_or(&defaults.data_dir);
        let data_dir = absolute("--data-dir", data_dir)?;

        let default_socket = (defaults.socket)(&data_dir);
        let socket = parse_if_given(&self.socket, socket_path)?;
        check_socket(socket.as_ref().unwrap_or(&default_socket))?;

        // A restore overrides the saved setting of an earlier start.
        let standby = match self.standby {
            None if self.restore.restore.is_some() => Some(false),
            None if self.restore.restore_repo.is_some() => Some(false),
            standby => standby,
        };

        // A member's `--join` without a token is only a seed: an address of its own cluster.
        let join = self.join(defaults, &data_dir)?;
        let seed = self.join.clone().filter(|_| join.is_none());

        let advertise_addr = self.advertise_addr.clone().filter(|text| text != AUTO);
        let interfaces = InterfaceNames {
            listen: self.listen_addr.as_deref().and_then(interface_name),
            advertise: advertise_addr.as_deref().and_then(interface_name),
        };

        Ok(StartOptions {
            listen: parse_if_given(&self.listen_addr, parse_listen_addr)?,
            advertise: parse_if_given(&advertise_addr, parse_advertise_addr)?,
            interfaces,
            detects_advertise: self.advertise_addr.as_deref() == Some(AUTO),
            join,
            seed,
            trusts_seed: self.trust_join,
            standby,
            engine: parse_if_given(&self.engine, parse_engine)?,
            socket,
            default_socket,
            hostname: parse_if_given(&self.hostname, parse_hostname)?,
            labels: self.labels()?,
            availability: parse_if_given(&self.availability, parse_availability)?,
            network: self
                .address_pools
                .for_new_cluster(self.network_encryption)?,
            dashboard: parse_if_given(&self.dashboard, parse_dashboard)?,
            dashboard_certificate: self.dashboard_certificate()?,
            publish_on: parse_if_given(&self.publish_addr, parse_publish_addr)?,
            mesh: parse_if_given(&self.mesh, parse_mesh)?,
            api: parse_if_given(&self.api, parse_api)?,
            data_dir,
        })
    }

    /// Returns `None` to keep the saved certificate, and `Some(None)` to discard it.
    fn dashboard_certificate(&self) -> Result<Option<Option<CertificateFiles>>, CliError> {
        let Some(cert) = &self.dashboard_cert else {
            return Ok(None);
        };
        if cert == Path::new("none") {
            return Ok(Some(None));
        }
        let Some(key) = &self.dashboard_key else {
            return Err(CliError::usage("--dashboard-cert requires --dashboard-key"));
        };

        Ok(Some(Some(CertificateFiles {
            cert: absolute("--dashboard-cert", cert)?,
            key: absolute("--dashboard-key", key)?,
        })))
    }

    fn autolock_options(&self) -> Result<AutolockOptions, CliError> {
        let source = match (&self.unlock_key_file, &self.unlock_command) {
            (Some(file), _) => Some(KeySource::File(absolute("--unlock-key-file", file)?)),
            (None, Some(command)) => Some(KeySource::Command(command.clone())),
            (None, None) => None,
        };

        Ok(AutolockOptions {
            for_new_cluster: self.autolock,
            source,
            key: None,
        })
    }

    /// Reads the backup of `--restore`, unless this node was already restored from it.
    fn read_backup(&self, options: &StartOptions) -> Result<Option<Restore>, CliError> {
        let path = match (&self.restore.restore, &self.restore.restore_repo) {
            (Some(file), _) => absolute("--restore", file)?,
            (None, Some(url)) => RepositoryAccess::location_of(url).into(),
            (None, None) => return Ok(None),
        };

        let data_dir = &options.data_dir;
        let is_needed = Restore::is_needed(&path, data_dir, is_member(data_dir))
            .map_err(|error| to_cli_error(error.into()))?;
        if !is_needed {
            tracing::info!(
                "--restore {} is ignored, because this node was already restored from it",
                path.display()
            );
            return Ok(None);
        }

        let backup = match &self.restore.restore_repo {
            Some(url) => self.restore.read_repository(url)?,
            None => self
                .restore
                .read(self.restore.restore.as_ref().unwrap_or(&path))?,
        };
        let restore = Restore::new(path, backup, &options.network).map_err(to_cli_error)?;
        Ok(Some(restore))
    }

    fn labels(&self) -> Result<BTreeMap<String, String>, CliError> {
        self.label
            .iter()
            .map(|text| parse_pair(text).map_err(|reason| invalid_value("--label", text, reason)))
            .collect()
    }

    /// Returns the node to join and the token, or `None` if this start joins no cluster.
    fn join(&self, defaults: &Defaults, data_dir: &Path) -> Result<Option<JoinTarget>, CliError> {
        let Some(host) = self.join.as_deref() else {
            if self.token.is_some() || self.token_file.is_some() {
                return Err(CliError::usage("--token requires --join")
                    .hint("specify a node of the cluster: peer start --join HOST --token TOKEN"));
            }
            return Ok(None);
        };
        check_host(host)?;

        if let Some(token) = self.token(defaults)? {
            let host = host.to_owned();
            return Ok(Some(JoinTarget { host, token }));
        }

        // A member no longer needs the token, which may have been deleted after the first start.
        if is_member(data_dir) {
            return Ok(None);
        }

        let error = match &self.token_file {
            Some(file) => CliError::usage(format!("--token-file {}: no such file", file.display())),
            None => CliError::usage(
                "--join requires a join token: use --token, --token-file or PEER_TOKEN",
            ),
        };
        Err(error.hint(TOKEN_HINT))
    }

    /// Returns the validated join token, or `None` if none was given or the token file does not
    /// exist.
    fn token(&self, defaults: &Defaults) -> Result<Option<String>, CliError> {
        if let Some(token) = &self.token {
            return validate_token("--token", token).map(Some);
        }

        if let Some(file) = &self.token_file {
            return match peer_cli::read_user_file(file) {
                Ok(text) => validate_token("--token-file", &text).map(Some),
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
                Err(error) => Err(invalid_value("--token-file", file.display(), error)),
            };
        }

        parse_if_given(&defaults.token, |token| validate_token(TOKEN_ENV, token))
    }
}

/// Returns the token without surrounding whitespace. `source` is the flag or variable that it came
/// from.
fn validate_token(source: &str, text: &str) -> Result<String, CliError> {
    let token = text.trim();

    // The token is a secret and must not appear in messages or logs.
    match Token::parse(token) {
        Ok(_) => Ok(token.to_owned()),
        // No hint here: `peer token` would show the same unsupported token.
        Err(error @ TokenError::Version(_)) => Err(CliError::usage(format!("{source}: {error}"))),
        Err(error) => Err(CliError::usage(format!("{source}: {error}")).hint(TOKEN_HINT)),
    }
}

/// Returns true if the data directory already contains a node identity.
fn is_member(data_dir: &Path) -> bool {
    data_dir.join("identity.json").exists()
}

/// Parses the value of an optional flag.
fn parse_if_given<T>(
    value: &Option<String>,
    parse: impl FnOnce(&str) -> Result<T, CliError>,
) -> Result<Option<T>, CliError> {
    value.as_deref().map(parse).transpose()
}

fn invalid_value(flag: &str, value: impl Display, reason: impl Display) -> CliError {
    CliError::usage(format!("{flag} {value}: {reason}"))
}

fn absolute(flag: &str, path: &Path) -> Result<PathBuf, CliError> {
    if path.as_os_str().is_empty() {
        return Err(CliError::usage(format!("{flag}: the path is empty")));
    }

    std::path::absolute(path).map_err(|error| invalid_value(flag, path.display(), error))
}

fn socket_path(text: &str) -> Result<PathBuf, CliError> {
    if text.contains("://") {
        return parse_socket_path("--socket", text)
            .map_err(|_| invalid_value("--socket", text, "expected the path of a unix socket"));
    }

    absolute("--socket", Path::new(text))
}

/// The kernel's limit on the length of a unix socket path, in bytes.
const MAX_SOCKET_PATH: usize = 107;

fn check_socket(socket: &Path) -> Result<(), CliError> {
    if socket.as_os_str().len() <= MAX_SOCKET_PATH {
        return Ok(());
    }

    Err(invalid_value(
        "--socket",
        socket.display(),
        format!("the path exceeds the system limit of {MAX_SOCKET_PATH} bytes"),
    ))
}

fn parse_availability(text: &str) -> Result<Availability, CliError> {
    text.parse()
        .map_err(|reason| invalid_value("--availability", text, reason))
}

fn parse_publish_addr(text: &str) -> Result<IpAddr, CliError> {
    text.trim_start_matches('[')
        .trim_end_matches(']')
        .parse()
        .map_err(|_| invalid_value("--publish-addr", text, "expected an IP address"))
}

fn parse_listen_addr(text: &str) -> Result<SocketAddr, CliError> {
    parse_address("--listen-addr", text, DEFAULT_PORT)
}

/// Parses `IP[:PORT]`, `INTERFACE[:PORT]` or `:PORT`.
fn parse_address(flag: &str, text: &str, default_port: u16) -> Result<SocketAddr, CliError> {
    let (ip, port) = parse_flag_address(flag, text)?;
    Ok(SocketAddr::new(ip, port.unwrap_or(default_port)))
}

/// Like [`parse_address`], but an omitted port stays `None`.
fn parse_flag_address(flag: &str, text: &str) -> Result<(IpAddr, Option<u16>), CliError> {
    // An IPv6 address such as `::1` starts with a colon too.
    if let Some(port) = text.strip_prefix(':')
        && text.parse::<IpAddr>().is_err()
    {
        let port = parse_port(port).ok_or_else(|| invalid_value(flag, text, "expected IP:PORT"))?;
        return Ok((Ipv4Addr::UNSPECIFIED.into(), Some(port)));
    }

    match parse_ip_and_port(text).map_err(|reason| invalid_value(flag, text, reason))? {
        (_, Some(0)) => Err(invalid_value(flag, text, "the port cannot be 0")),
        parsed => Ok(parsed),
    }
}

/// Returns the interface in `INTERFACE[:PORT]`, or `None` for the other forms of an address.
fn interface_name(text: &str) -> Option<String> {
    if text.starts_with([':', '[']) || text.parse::<IpAddr>().is_ok() {
        return None;
    }

    let name = text.rsplit_once(':').map_or(text, |(name, _)| name);
    name.parse::<IpAddr>().is_err().then(|| name.to_owned())
}

/// Parses a port from 1 to 65535.
fn parse_port(text: &str) -> Option<u16> {
    text.parse().ok().filter(|port| *port > 0)
}

/// Parses the value of `--dashboard`.
pub(super) fn parse_dashboard(text: &str) -> Result<DashboardChoice, CliError> {
    if text == "none" {
        return Ok(DashboardChoice::None);
    }
    parse_address("--dashboard", text, DEFAULT_PORT).map(DashboardChoice::On)
}

fn parse_mesh(text: &str) -> Result<MeshChoice, CliError> {
    match text {
        "auto" => Ok(MeshChoice::Auto),
        "kernel" => Ok(MeshChoice::Kernel),
        "userspace" => Ok(MeshChoice::Userspace),
        _ => Err(invalid_value(
            "--mesh",
            text,
            "expected auto, kernel or userspace",
        )),
    }
}

fn parse_api(text: &str) -> Result<Option<SocketAddr>, CliError> {
    match text.strip_prefix("tcp://") {
        Some(text) => parse_address("--api", text, DEFAULT_API_PORT).map(Some),
        None if text == "none" => Ok(None),
        None => Err(invalid_value(
            "--api",
            text,
            "expected tcp://IP[:PORT], or none",
        )),
    }
}

/// Parses `--advertise-addr`. Without a port, the agent advertises the port that it listens on.
fn parse_advertise_addr(text: &str) -> Result<(IpAddr, Option<u16>), CliError> {
    let (ip, port) = parse_flag_address("--advertise-addr", text)?;
    if ip.is_unspecified() || ip.is_multicast() {
        return Err(invalid_value(
            "--advertise-addr",
            text,
            "other nodes cannot reach this address: expected a unicast address of this machine",
        ));
    }

    Ok((ip, port))
}

/// Checks the syntax of `HOST`, `HOST:PORT`, `IP` or `[IPv6]:PORT`. The agent resolves hostnames
/// later.
fn check_host(text: &str) -> Result<(), CliError> {
    if text.parse::<IpAddr>().is_ok() {
        return Ok(());
    }
    if text
        .parse::<SocketAddr>()
        .is_ok_and(|address| address.port() > 0)
    {
        return Ok(());
    }

    let (host, port) = match text.split_once(':') {
        Some((host, port)) => (host, Some(port)),
        None => (text, None),
    };

    let reason = if text.contains("://") {
        "expected HOST or HOST:PORT, without a scheme"
    } else if host.is_empty() {
        "expected HOST or HOST:PORT"
    } else if port.is_some_and(|port| parse_port(port).is_none()) {
        "the port must be a number from 1 to 65535"
    } else if !host.chars().all(is_hostname_char) {
        "invalid hostname"
    } else {
        return Ok(());
    };
    Err(invalid_value("--join", text, reason))
}

fn is_hostname_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-._".contains(c)
}

fn parse_engine(text: &str) -> Result<EngineChoice, CliError> {
    match text.strip_prefix("unix://").unwrap_or(text) {
        "demo" => Ok(EngineChoice::Demo),
        path if path.starts_with('/') => Ok(EngineChoice::Docker(PathBuf::from(path))),
        _ => Err(invalid_value(
            "--engine",
            text,
            "expected demo or the socket of a local Docker Engine, such as \
             unix:///var/run/docker.sock",
        )),
    }
}

fn parse_hostname(text: &str) -> Result<String, CliError> {
    let has_valid_length = (1..=253).contains(&text.len());
    let has_valid_chars = text.chars().all(is_hostname_char) && !text.starts_with(['-', '.']);
    if has_valid_length && has_valid_chars {
        return Ok(text.to_owned());
    }

    Err(invalid_value(
        "--hostname",
        text,
        "expected at most 253 letters, digits, hyphens, dots and underscores",
    ))
}

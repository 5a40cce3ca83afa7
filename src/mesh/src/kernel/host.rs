//! Host integration of the kernel data plane: capability checks, locking, and the `nft` and
//! `iptables` commands.
//!
//! Only one agent per network namespace may own the rules. Every command has a timeout.

use super::conntrack::Which;
use super::netlink::Netlink;
use super::rules::{MARK, Rules, Style, TABLE};
use super::{Found, conntrack, rules};
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::process::{Output, Stdio};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::time::timeout;

const TOOL_TIMEOUT: Duration = Duration::from_secs(10);
/// Name of the abstract Unix socket that serves as the lock. It is scoped to the network namespace,
/// and the kernel releases it when the process exits for any reason.
const LOCK: &[u8] = b"peer-mesh-kernel";
const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";

/// Exclusive ownership of the mesh's rules in this network namespace. Released on drop.
pub struct Lock {
    _held: UnixListener,
}

impl Lock {
    /// Takes the lock. Fails with `AddrInUse` if another agent holds it.
    pub fn take() -> io::Result<Self> {
        UnixListener::bind_addr(&SocketAddr::from_abstract_name(LOCK)?).map(|_held| Self { _held })
    }
}

/// Takes the rules lock and checks that this host supports the kernel data plane.
///
/// # Errors
/// Returns the reason why the kernel data plane cannot be used.
pub async fn examine(style: Style) -> Result<Found, String> {
    let lock = Lock::take().map_err(|error| match error.kind() {
        io::ErrorKind::AddrInUse => {
            "another agent in this network namespace already uses the kernel data plane".to_owned()
        }
        _ => error.to_string(),
    })?;
    let mut netlink = Netlink::open().map_err(|error| format!("cannot open a netlink socket: {error}"))?;
    netlink.generation().map_err(|error| match error.kind() {
        io::ErrorKind::PermissionDenied => "CAP_NET_ADMIN is required".to_owned(),
        _ => format!("nf_tables is unavailable: {error}"),
    })?;
    conntrack::ours(&mut netlink, Which::Unanswered)
        .map_err(|error| format!("connection tracking is unavailable: {error}"))?;
    nft(&["-c"], &rules::sample().text(&style))
        .await
        .map_err(|error| format!("nft failed to validate the mesh's rules: {error}"))?;
    run("iptables", &["--version"], "")
        .await
        .map_err(|error| format!("cannot run iptables, which the Docker Engine uses: {error}"))?;
    if nft(&[], "list table ip docker-bridges\n").await.is_ok() {
        return Err(
            "the Docker Engine uses its nftables backend, whose filter cannot be opened for mesh traffic".to_owned()
        );
    }
    Ok(Found { style, lock })
}

/// Returns the `nft` listing of the mesh's table, or `None` if the table does not exist or `nft`
/// fails.
pub async fn left() -> Option<String> {
    run("nft", &["list", "table", "ip", TABLE], "").await.ok()
}

/// Atomically replaces the mesh's table with `rules`.
pub async fn write(rules: &Rules, style: &Style) -> Result<(), String> {
    nft(&[], &rules.text(style)).await.map(drop)
}

/// Adds a rule to the `DOCKER-USER` chain that accepts mesh traffic. Returns true if the rule is
/// present afterwards.
///
/// Without the rule, the engine drops forwarded traffic that it did not set up itself. The chain
/// does not exist until the engine has created it.
pub async fn open_engine_filter() -> bool {
    let rule = engine_rule();
    let with = |command: &'static str| {
        let mut args = vec!["-w", "5", command, "DOCKER-USER"];
        args.extend(rule.iter().map(String::as_str));
        args
    };
    if run("iptables", &with("-C"), "").await.is_ok() {
        return true;
    }
    run("iptables", &with("-I"), "").await.is_ok()
}

/// Removes the mesh's rule from the `DOCKER-USER` chain.
pub async fn close_engine_filter() {
    let rule = engine_rule();
    let mut args = vec!["-w", "5", "-D", "DOCKER-USER"];
    args.extend(rule.iter().map(String::as_str));
    // The command fails if the rule is already gone, which is the desired state.
    let _ = run("iptables", &args, "").await;
}

fn engine_rule() -> [String; 10] {
    let mark = format!("{MARK:#x}/{MARK:#x}");
    ["-m", "connmark", "--mark", &mark, "-m", "comment", "--comment", "peer mesh", "-j", "ACCEPT"].map(str::to_owned)
}

/// Enables IPv4 forwarding between the host's networks, as the engine also does.
pub fn forward() -> io::Result<()> {
    if std::fs::read_to_string(FORWARDING)?.trim() == "0" {
        tracing::info!("enabling net.ipv4.ip_forward so that this machine can forward connections to replicas");
        std::fs::write(FORWARDING, "1")?;
    }
    Ok(())
}

async fn nft(more: &[&str], text: &str) -> Result<String, String> {
    let args: Vec<&str> = more.iter().copied().chain(["-f", "-"]).collect();
    run("nft", &args, text).await
}

/// Runs `tool` with `input` on stdin. Returns its stdout, or the first line of its stderr if it
/// fails.
async fn run(tool: &str, args: &[&str], input: &str) -> Result<String, String> {
    let mut command = Command::new(tool);
    command.args(args).kill_on_drop(true).env("PATH", search_path());
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let running = async {
        let mut child = command.spawn()?;
        if let Some(mut stdin) = child.stdin.take() {
            // The write fails if the tool exits early. Its stderr then contains the reason.
            let _ = stdin.write_all(input.as_bytes()).await;
        }
        child.wait_with_output().await
    };
    match timeout(TOOL_TIMEOUT, running).await {
        Ok(Ok(Output { status, stdout, .. })) if status.success() => Ok(String::from_utf8_lossy(&stdout).into_owned()),
        Ok(Ok(output)) => {
            let text = String::from_utf8_lossy(&output.stderr);
            let first = text
                .lines()
                .find(|line| !line.trim().is_empty())
                .unwrap_or("the command failed without an error message");
            Err(first.chars().take(300).collect())
        }
        Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => Err(format!("{tool} is not installed")),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("{tool} did not finish within {} s", TOOL_TIMEOUT.as_secs())),
    }
}

/// Returns `PATH` plus the `sbin` directories, which some unit files and shells omit.
fn search_path() -> String {
    format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default())
}

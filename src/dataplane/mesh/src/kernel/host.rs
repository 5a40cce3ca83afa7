//! Host integration of the kernel data plane: capability checks, locking, and the `nft`
//! command.
//!
//! Only one agent per network namespace may own the rules. Every command has a timeout.

use super::error::AcquireError;
use super::listing::Listing;
use super::rules::{RuleConfig, Rules, TABLE};
use super::{KernelAccess, rules};
use crate::firewall::Firewall;
use peer_linux::conntrack::{self, EntryFilter};
use peer_linux::netlink::Netlink;
use peer_linux::tool::{self, ToolError, run};
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};

/// Name of the abstract Unix socket that serves as the lock. It is scoped to the network namespace,
/// and the kernel releases it when the process exits for any reason.
const LOCK_NAME: &[u8] = b"peer-mesh-kernel";
const IP_FORWARD_PATH: &str = "/proc/sys/net/ipv4/ip_forward";

/// Exclusive ownership of the mesh's rules in this network namespace. Released on drop.
pub struct RulesLock {
    _socket: UnixListener,
}

impl RulesLock {
    /// Takes the lock. Fails with `AddrInUse` if another agent holds it.
    pub fn take() -> io::Result<Self> {
        let socket = UnixListener::bind_addr(&SocketAddr::from_abstract_name(LOCK_NAME)?)?;
        Ok(Self { _socket: socket })
    }
}

/// Takes the rules lock and checks that this host supports the kernel data plane.
///
/// # Errors
/// Returns the reason why the kernel data plane cannot be used.
pub async fn acquire(config: RuleConfig) -> Result<KernelAccess, AcquireError> {
    let lock = RulesLock::take().map_err(|error| match error.kind() {
        io::ErrorKind::AddrInUse => AcquireError::InUse,
        _ => AcquireError::Lock(error),
    })?;

    check_support(&config).await?;
    Ok(KernelAccess { config, lock })
}

/// Checks that this host supports the kernel data plane. It changes nothing and takes no lock.
///
/// # Errors
/// Returns the reason why the kernel data plane cannot be used.
pub async fn check_support(config: &RuleConfig) -> Result<(), AcquireError> {
    let mut netlink = Netlink::open().map_err(AcquireError::Netlink)?;
    netlink.generation().map_err(|error| match error.kind() {
        io::ErrorKind::PermissionDenied => AcquireError::PermissionDenied,
        _ => AcquireError::Nftables(error),
    })?;
    conntrack::list(&mut netlink, EntryFilter::Unreplied).map_err(AcquireError::Conntrack)?;

    let sample = rules::sample().render(config);
    tool::check_support("nft", &["-c", "-f", "-"], &sample)
        .await
        .map_err(AcquireError::InvalidRules)?;
    tool::check_support("nft", &["-j", "list", "tables"], "")
        .await
        .map_err(AcquireError::NoJson)?;

    // This comes first, because such a host may lack iptables, and installing it would not help.
    if docker_uses_nftables().await {
        return Err(AcquireError::DockerUsesNftables);
    }

    tool::check_support("iptables", &["--version"], "")
        .await
        .map_err(AcquireError::Iptables)?;
    tool::check_support("iptables-restore", &["--version"], "")
        .await
        .map_err(AcquireError::Iptables)?;

    if let Ok(Some(firewall)) = Firewall::read_if_managed().await
        && firewall.has_strict_forwarding()
    {
        return Err(AcquireError::StrictForwarding);
    }

    Ok(())
}

/// Returns true if the Docker Engine has installed the rules of its nftables backend.
pub async fn docker_uses_nftables() -> bool {
    has_table("docker-bridges").await
}

/// Returns true if an IPv4 table with this name exists.
pub async fn has_table(name: &str) -> bool {
    run("nft", &["list", "table", "ip", name], "").await.is_ok()
}

/// Reads the mesh's table. Returns `None` if the table does not exist or `nft` fails. A table whose
/// listing cannot be parsed is returned as empty, so that the caller still replaces it.
pub async fn list_rules() -> Option<Listing> {
    let json = run("nft", &["-j", "list", "table", "ip", TABLE], "")
        .await
        .ok()?;

    let listing = Listing::parse(&json)
        .inspect_err(|error| tracing::warn!(%error, "cannot parse the output of nft"));
    Some(listing.unwrap_or_default())
}

/// Atomically replaces the mesh's table with `rules`.
pub async fn write_rules(rules: &Rules, config: &RuleConfig) -> Result<(), ToolError> {
    run("nft", &["-f", "-"], &rules.render(config))
        .await
        .map(drop)
}

/// Enables IPv4 forwarding between the host's networks, as the engine also does.
pub fn enable_ip_forwarding() -> io::Result<()> {
    if std::fs::read_to_string(IP_FORWARD_PATH)?.trim() == "0" {
        tracing::info!(
            "enabling net.ipv4.ip_forward so that this machine can forward connections to replicas"
        );
        std::fs::write(IP_FORWARD_PATH, "1")?;
    }
    Ok(())
}

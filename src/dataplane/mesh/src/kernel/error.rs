//! Errors of the kernel data plane.

use peer_linux::tool::ToolError;
use std::io;

/// The reason why this host cannot use the kernel data plane.
#[derive(Debug, thiserror::Error)]
pub enum AcquireError {
    /// Another process holds the rules lock.
    #[error("another agent in this network namespace already uses the kernel data plane")]
    InUse,
    /// The rules lock could not be created.
    #[error(transparent)]
    Lock(io::Error),
    /// The netlink socket could not be opened.
    #[error("cannot open a netlink socket: {0}")]
    Netlink(io::Error),
    /// This process may not change the network configuration.
    #[error("CAP_NET_ADMIN is required")]
    PermissionDenied,
    /// The kernel lacks nftables.
    #[error("nf_tables is unavailable: {0}")]
    Nftables(io::Error),
    /// The kernel lacks connection tracking.
    #[error("connection tracking is unavailable: {0}")]
    Conntrack(io::Error),
    /// `nft` is missing, or rejects a feature that the rules use.
    #[error("nft failed to validate the mesh's rules: {0}")]
    InvalidRules(ToolError),
    /// `nft` was built without JSON support.
    #[error("nft cannot list rules as JSON: {0}")]
    NoJson(ToolError),
    /// `iptables` does not work.
    #[error("cannot run iptables, which the Docker Engine uses: {0}")]
    Iptables(ToolError),
    /// The Docker Engine would drop the forwarded traffic.
    #[error(
        "the Docker Engine uses its nftables backend, whose filter cannot be opened for mesh \
         traffic"
    )]
    DockerUsesNftables,
    /// firewalld would reject the forwarded traffic.
    #[error("firewalld has StrictForwardPorts=yes, so it would reject mesh traffic")]
    StrictForwarding,
}

/// The reason why the kernel's state could not be synchronized with the route table.
#[derive(Debug, thiserror::Error)]
pub enum SyncError {
    #[error("this node has left the cluster")]
    Uninstalled,
    #[error("net.ipv4.ip_forward: {0}")]
    IpForwarding(io::Error),
    #[error(transparent)]
    Nft(ToolError),
    /// The rule in the `FORWARD` chain could not be checked or written, or Swarm's rules could not
    /// be read.
    #[error("iptables: {0}")]
    Iptables(ToolError),
    #[error("cannot read the firewall's rules: {0}")]
    Firewall(ToolError),
    #[error("nftables counters: {0}")]
    Counters(io::Error),
    #[error("connection tracking: {0}")]
    Conntrack(io::Error),
    #[error("cannot delete a connection tracking entry: {0}")]
    DeleteEntry(io::Error),
}

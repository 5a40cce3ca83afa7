//! The requirements and kernel settings of a router, and its removal from the node.

use super::{links, rules};
use crate::{Context, Unavailable};
use peer_linux::namespace::Namespace;
use peer_linux::netlink::Netlink;
use peer_linux::nft_table::NftTable;
use peer_linux::tool::{self, ToolError};
use peer_tunnel::Tunnel;
use rustix::thread::CapabilitySet;
use std::{fs, io};

/// The router's settings under `/proc/sys/net/ipv4`. A new namespace inherits the machine's.
const SYSCTLS: [(&str, &str); 9] = [
    ("ip_forward", "1"),
    ("conf/all/send_redirects", "0"),
    ("conf/default/send_redirects", "0"),
    ("conf/all/accept_redirects", "0"),
    // The rules check source addresses.
    ("conf/all/rp_filter", "0"),
    ("conf/default/rp_filter", "0"),
    // Respond only for the router's address on the requester's network.
    ("conf/all/arp_ignore", "1"),
    ("conf/default/arp_ignore", "1"),
    // Send errors from an address that the recipient's network permits.
    ("icmp_errors_use_inbound_ifaddr", "1"),
];
/// Settings under `/proc/sys/net` that the kernel may not have.
const OPTIONAL_SYSCTLS: [(&str, &str); 3] = [
    ("ipv6/conf/all/disable_ipv6", "1"),
    ("ipv6/conf/default/disable_ipv6", "1"),
    // Otherwise a packet outside the TCP window is not translated, and its recipient sends a reset.
    ("netfilter/nf_conntrack_tcp_be_liberal", "1"),
];
/// Lower bounds for the size of the ARP table, which all namespaces share. Each container has an
/// entry for every task that it talks to, and the kernel's default limit is 1,024.
const NEIGHBOUR_LIMITS: [(&str, u32); 2] = [("gc_thresh3", 65_536), ("gc_thresh2", 32_768)];

/// Checks that this process can run a router. It changes nothing.
pub async fn check_support() -> Result<(), Unavailable> {
    let required = CapabilitySet::NET_ADMIN | CapabilitySet::SYS_ADMIN;
    let capabilities = rustix::thread::capabilities(None);
    if !capabilities.is_ok_and(|sets| sets.effective.contains(required)) {
        return Err(Unavailable::NotPrivileged);
    }

    // In a user namespace, the capabilities may not apply to the node's network. Reading the
    // generation number of the nftables rules needs them, and changes nothing.
    match Netlink::open().and_then(|mut netlink| netlink.generation()) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            return Err(Unavailable::NotPrivileged);
        }
        result => result.context("cannot access the kernel's nftables")?,
    };

    match tool::check_support("nft", &["-c", "-f", "-"], &rules::sample()).await {
        Ok(_) => Ok(()),
        Err(ToolError::NotInstalled(_)) => Err(Unavailable::NftNotInstalled),
        Err(error @ ToolError::Failed { .. }) => Err(Unavailable::RulesRejected(error.to_string())),
        Err(error) => Err(io::Error::other(format!("cannot run nft: {error}")).into()),
    }
}

/// Applies the kernel settings that a router in `namespace` needs.
pub fn configure(namespace: &Namespace) -> io::Result<()> {
    // These files exist only in the machine's initial namespace.
    for (name, minimum) in NEIGHBOUR_LIMITS {
        let path = format!("/proc/sys/net/ipv4/neigh/default/{name}");
        let text = fs::read_to_string(&path).unwrap_or_default();
        if text.trim().parse().is_ok_and(|limit: u32| limit < minimum) {
            let _ = fs::write(path, minimum.to_string());
        }
    }

    namespace.run(|| {
        for (name, value) in OPTIONAL_SYSCTLS {
            let _ = fs::write(format!("/proc/sys/net/{name}"), value);
        }
        for (name, value) in SYSCTLS {
            let path = format!("/proc/sys/net/ipv4/{name}");
            fs::write(&path, value).context(format_args!("cannot write {path}"))?;
        }
        Ok(())
    })
}

/// Removes the router's links, routes and rules from the caller's namespace.
pub async fn uninstall() -> io::Result<()> {
    // Every step runs, even if an earlier one fails.
    let links = links::uninstall()
        .await
        .context("cannot delete the router's links");
    let tunnel = Tunnel::uninstall().await;
    let host_guard = NftTable::delete(rules::HOST_TABLE).await;
    crate::forwarding::uninstall().await;

    links.and(tunnel).and(host_guard)
}

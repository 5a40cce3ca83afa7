//! The nftables scripts for a container's rules, and their installation in its network namespace.
//!
//! Table `peer-dns` *redirects* the container's DNS queries from the engine's resolver to the
//! node's router, which is the cluster's DNS server. Table `peer-sources` drops the frames whose
//! source address is not the container's.

use super::{Redirect, Rules};
use crate::docker::dns::EMBEDDED_RESOLVER;
use peer_linux::conntrack::{self, EntryFilter};
use peer_linux::namespace::Namespace;
use peer_linux::netlink::Netlink;
use peer_linux::tool::run_in;
use std::net::Ipv4Addr;
use std::path::Path;
use std::{fs, io};

/// The setting without which the kernel drops a redirected query.
const ROUTE_LOCALNET: &str = "/proc/sys/net/ipv4/conf/all/route_localnet";

/// Replaces the rules in the network namespace at `path`.
pub(super) async fn install(path: &Path, rules: &Rules) -> io::Result<()> {
    let namespace = Namespace::open(path)?;
    // This function leaves `route_localnet` on only with a redirect, so it reveals an earlier one.
    let was_redirected = routes_localnet(&namespace)?;

    // The setting comes first, because a redirect without it drops all queries.
    let router = rules.redirect.map(|redirect| redirect.router);
    if router.is_some() {
        namespace.run(|| fs::write(ROUTE_LOCALNET, "1"))?;
    }
    let script = rules.dns_script(conntrack::MARK);
    let result = run_in(Some(&namespace), "nft", &["-f", "-"], &script).await;

    // A script that fails leaves the earlier rules in place.
    let is_redirected = if result.is_ok() {
        router.is_some()
    } else {
        was_redirected
    };
    if !is_redirected {
        namespace.run(|| fs::write(ROUTE_LOCALNET, "0"))?;
    }
    result.map_err(io::Error::other)?;

    if was_redirected && let Err(error) = namespace.run(|| delete_outdated_flows(router)) {
        tracing::debug!(%error, "cannot delete a container's outdated DNS flows");
    }

    let statistics = namespace.run(|| fs::read_to_string("/proc/thread-self/net/dev"))?;
    let devices: Vec<&str> = statistics
        .lines()
        .filter_map(|line| Some(line.split_once(':')?.0.trim()))
        .filter(|name| {
            name.strip_prefix("eth")
                .is_some_and(|n| n.parse::<u32>().is_ok())
        })
        .collect();

    let script = rules.sources_script(&devices);
    if let Err(error) = run_in(Some(&namespace), "nft", &["-f", "-"], &script).await {
        tracing::debug!(%error, "cannot filter a container's source addresses");
    }
    Ok(())
}

/// Removes the redirect from the network namespace at `path`, if it has one. Any other namespace,
/// such as the node's own, stays as it is.
pub(super) async fn remove_leftovers(path: &Path) -> io::Result<()> {
    let namespace = Namespace::open(path)?;
    if !routes_localnet(&namespace)? {
        return Ok(());
    }

    let tables = run_in(Some(&namespace), "nft", &["list", "tables"], "").await;
    if !tables.map_err(io::Error::other)?.contains("peer-dns") {
        return Ok(());
    }
    install(path, &Rules::default()).await
}

fn routes_localnet(namespace: &Namespace) -> io::Result<bool> {
    let value = namespace.run(|| fs::read_to_string(ROUTE_LOCALNET))?;
    Ok(value.trim() == "1")
}

/// Deletes the redirected flows that lead elsewhere than to `router`. A client that reuses its
/// socket, such as nginx, would otherwise keep the old translation for as long as it sends queries.
fn delete_outdated_flows(router: Option<Ipv4Addr>) -> io::Result<()> {
    let mut netlink = Netlink::open()?;
    for entry in conntrack::list(&mut netlink, EntryFilter::All)? {
        if Some(*entry.backend_addr.ip()) != router {
            conntrack::delete(&mut netlink, &entry)?;
        }
    }
    Ok(())
}

impl Rules {
    /// Returns the script that replaces table `peer-dns`.
    fn dns_script(&self, mark: u32) -> String {
        let delete = "add table ip peer-dns\ndelete table ip peer-dns\n";
        let Some(Redirect { source, router }) = self.redirect else {
            return delete.to_owned();
        };

        // Chain `output` precedes the engine's. The redirect needs `route_localnet`, so chain
        // `prerouting` must keep other containers away from the loopback addresses. The mark makes
        // the flows visible to `peer_linux::conntrack`.
        format!(
            r#"{delete}table ip peer-dns {{
    chain output {{
        type nat hook output priority -110;
        ip daddr {EMBEDDED_RESOLVER} meta l4proto {{ tcp, udp }} th dport 53 dnat to {router}
    }}
    chain postrouting {{
        type nat hook postrouting priority 90;
        ct original ip daddr {EMBEDDED_RESOLVER} ip daddr {router} \
            ct mark set {mark:#x} snat to {source}
    }}
    chain prerouting {{
        type filter hook prerouting priority raw;
        iifname != "lo" ip daddr 127.0.0.0/8 drop
        iifname != "lo" ip saddr 127.0.0.0/8 drop
    }}
}}
"#
        )
    }

    /// Returns the script that replaces table `peer-sources`.
    fn sources_script(&self, devices: &[&str]) -> String {
        let mut script =
            "add table netdev peer-sources\ndelete table netdev peer-sources\n".to_owned();
        if self.sources.is_empty() {
            return script;
        }

        // The rules read the frame itself, because a packet socket chooses its own metadata. They
        // match the source of IPv4, the sender of ARP, and all of IPv6.
        let sources: Vec<String> = self
            .sources
            .iter()
            .map(|source| format!("{:#x}", source.to_bits()))
            .collect();
        let sources = sources.join(", ");
        for device in devices {
            script += &format!(
                r#"table netdev peer-sources {{
    chain {device} {{
        type filter hook egress device "{device}" priority 0; policy drop;
        @ll,96,16 0x0800 @ll,208,32 {{ {sources} }} accept
        @ll,96,16 0x0806 @ll,224,32 {{ {sources} }} accept
        @ll,96,16 0x86dd accept
    }}
}}
"#
            );
        }
        script
    }
}

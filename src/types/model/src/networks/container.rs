//! The effect of a container's own settings on the cluster network.

use super::Ipv4Net;
use std::net::IpAddr;

/// Returns true if a container with these settings may be a router, a VPN client or a transparent
/// proxy. `sysctls` are the names of its sysctls.
pub fn manages_own_network<'a>(
    is_privileged: bool,
    cap_add: &[String],
    mut sysctls: impl Iterator<Item = &'a String>,
) -> bool {
    const ROUTING_SYSCTLS: [&str; 3] = ["forward", "nonlocal_bind", "route_localnet"];

    let has_capability = cap_add.iter().any(|name| {
        let name = name.to_ascii_uppercase();
        name == "ALL" || name.ends_with("NET_ADMIN")
    });
    let has_sysctl = sysctls.any(|key| ROUTING_SYSCTLS.iter().any(|part| key.contains(part)));

    is_privileged || has_capability || has_sysctl
}

/// Returns the addresses of a container's own DNS `servers`, if its node can query all of them in
/// its place. It cannot query one inside the container, or on one of the container's `subnets`.
pub fn outside_dns_servers(servers: &[String], subnets: &[Ipv4Net]) -> Option<Vec<IpAddr>> {
    let mut addresses = Vec::new();
    for server in servers {
        let address = server.parse::<IpAddr>().ok()?.to_canonical();
        if address.is_loopback() || address.is_unspecified() {
            return None;
        }
        if let IpAddr::V4(address) = address
            && subnets.iter().any(|subnet| subnet.contains(&address))
        {
            return None;
        }

        addresses.push(address);
    }
    Some(addresses)
}

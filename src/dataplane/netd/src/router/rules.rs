//! The nftables rules of the router. There are three tables:
//!
//! - `guard` keeps networks apart. It is small, and is replaced whenever a network changes.
//! - `balance` translates each service's virtual IP to the addresses of its tasks. The module
//!   `balancer` generates it. A change of a service changes only elements of its maps, and one
//!   chain during a canary release, so the cost does not depend on the number of services.
//! - [`HOST_TABLE`] is in the node's own namespace, and keeps the node from forwarding between
//!   networks. It also fits the containers' connections to the node's own MTU.

mod balancer;

use super::links::INGRESS_LINK;
use crate::forwarding::DEFAULT_BRIDGE;
pub use balancer::{Balancer, VirtualIpChange};
use peer_linux::conntrack::MARK;
use peer_linux::forwarding_probe::{PORT as PROBE_PORT, TTL as PROBE_TTL};
use peer_model::networks::{BRIDGE_PREFIX, INGRESS_INTERFACE, Subnet, bridge_name};
use peer_network::NetworkTable;
use peer_network::table::{Ingress, Split};
use peer_tunnel::DEVICE as TUNNEL;
use std::net::Ipv4Addr;

/// The DNS datagrams that one address may send. It only keeps a flood below the rate at which the
/// server receives. A client that waits for its responses must never reach it, because each dropped
/// query costs that client a timeout of several seconds.
const DNS_RATE_LIMIT: &str = "100000/second burst 2000 packets";

/// The time to live of a packet that the node itself sends. A container's packet has one less after
/// the node has forwarded it.
const NODE_TTL: u8 = 64;

/// Lowers the segment size that a TCP handshake announces to what both routes of the packet carry.
const CLAMP_MSS: &str = "tcp flags & (syn | rst) == syn tcp option maxseg size set rt mtu";

/// Drops the error with which the kernel gives up on ARP, so that the client repeats its SYN.
///
/// The forwarding probes start ARP before a container runs. The container can be ready between the
/// last request and the end of that attempt, which then fails the first connections too.
const HIDE_FAILED_ARP: &str = "icmp type destination-unreachable icmp code host-unreachable drop";

/// The family and name of the table with the [`host_guard`] rules.
pub const HOST_TABLE: &str = "ip peer-isolation";

/// Returns the chains of [`HOST_TABLE`].
///
/// Chain `prerouting` drops a packet whose source or destination is in a network, unless it arrives
/// on that network's bridge:
///
/// - With a forged source, the replies of a published port would reach that address.
/// - Docker blocks such destinations too, but it does not restore its rules after a flush.
/// - The chain runs before destination NAT, so published ports are not affected.
/// - Replies are exempt, because a container with several networks sends them through its default
///   route.
///
/// Chain `forward` lowers the TCP segment size, because the node's uplink may have a smaller MTU
/// than a container. The other end of a connection would otherwise send segments that do not
/// arrive, and the ICMP errors for them often do not either.
///
/// Chain `output` affects only the connections to published ports.
pub fn host_guard() -> String {
    format!(
        r#"chain prerouting {{
    type filter hook prerouting priority mangle
    ct state established,related accept
    fib saddr oifname "{BRIDGE_PREFIX}*" fib saddr . iif oif missing drop
    fib daddr oifname "{BRIDGE_PREFIX}*" fib daddr . iif oif missing drop
}}
chain forward {{
    type filter hook forward priority mangle
    iifname "{BRIDGE_PREFIX}*" {CLAMP_MSS}
    iifname {{ "{DEFAULT_BRIDGE}", "{INGRESS_INTERFACE}" }} {CLAMP_MSS}
}}
chain output {{
    type filter hook output priority filter
    ct mark & {MARK:#x} == {MARK:#x} {HIDE_FAILED_ARP}
}}"#
    )
}

/// Returns the script that replaces table `guard`.
///
/// A packet passes only if its source, its destination and its link belong to one network. Every
/// node has the same gateway and router addresses, so those are never used between nodes.
///
/// The forwarding probes and their answers can have any TCP port. A refusal is dropped if it comes
/// from the node's firewall, because it would look like the container's answer.
pub fn router_guard<'a>(
    networks: impl Iterator<Item = &'a Subnet>,
    ingress: Option<Ingress>,
) -> String {
    // Chain `prerouting` dispatches by the destination to one chain for each network.
    let mut chains = String::new();
    let mut dispatch = Vec::new();

    for Subnet {
        network,
        prefix,
        gateway,
        router,
        ..
    } in networks
    {
        let link = bridge_name(*network);
        dispatch.push(format!("{prefix} : goto {link}"));
        chains += &format!(
            r#"
    chain {link} {{
        ip saddr != {prefix} drop
        iifname "{link}" ip daddr {router} tcp dport {PROBE_PORT} accept
        ip saddr {gateway} drop
        iifname "{link}" accept
        iifname "{TUNNEL}" ip daddr != {gateway} ip daddr != {router} accept
        drop
    }}"#
        );
    }

    if let Some(Ingress { subnet, .. }) = ingress {
        dispatch.push(format!("{subnet} : goto published"));
        // The nodes at both ends track these connections already.
        chains += &format!(
            r#"
    chain published {{
        ip saddr {subnet} iifname {{ "{INGRESS_LINK}", "{TUNNEL}" }} notrack accept
        drop
    }}"#
        );
    }

    let dispatch = if dispatch.is_empty() {
        String::new()
    } else {
        format!("ip daddr vmap {{ {} }}", dispatch.join(", "))
    };
    format!(
        r#"add table ip guard
delete table ip guard
table ip guard {{{chains}
    chain prerouting {{
        type filter hook prerouting priority raw; policy drop;
        {dispatch}
        iifname "lo" accept
    }}
    set dns_clients {{ type ipv4_addr; size 65536; flags dynamic, timeout; timeout 10s; }}
    chain input {{
        type filter hook input priority filter; policy drop;
        udp dport 53 update @dns_clients {{ ip saddr limit rate over {DNS_RATE_LIMIT} }} drop
        iifname "{BRIDGE_PREFIX}*" meta l4proto {{ tcp, udp }} th dport 53 accept
        iifname "{BRIDGE_PREFIX}*" ip ttl {PROBE_TTL} tcp dport {PROBE_PORT} accept
        iifname "{INGRESS_LINK}" ip ttl {NODE_TTL} icmp type destination-unreachable drop
        iifname "{INGRESS_LINK}" ip ttl {NODE_TTL} meta l4proto tcp drop
        meta l4proto icmp accept
        iifname "{INGRESS_LINK}" tcp dport != 53 accept
        tcp flags & ack == ack accept
    }}
    chain forward {{
        type filter hook forward priority mangle;
        iifname . oifname {{ "{TUNNEL}" . "{TUNNEL}", "{INGRESS_LINK}" . "{INGRESS_LINK}" }} drop
        oifname "lo" drop
        ct state new ct mark set {MARK:#x}
        {CLAMP_MSS}
    }}
    chain output {{
        type filter hook output priority filter;
        ct status dnat {HIDE_FAILED_ARP}
    }}
}}
"#
    )
}

/// Returns a script that uses every feature that the router needs.
pub fn sample() -> String {
    let address = Ipv4Addr::new(192, 0, 2, 1);
    let ingress = Ingress {
        subnet: address.into(),
        host: address,
        router: address,
    };

    let (mut balancer, base) = Balancer::replace(&NetworkTable::default());
    let backends = [address, Ipv4Addr::new(192, 0, 2, 2)];
    let split = Split {
        percent: 10,
        canary: vec![address],
    };
    let service = balancer.update(&[VirtualIpChange {
        address,
        old: None,
        new: Some(&backends),
        split: Some(&split),
        is_waiting: true,
    }]);

    router_guard(std::iter::empty(), Some(ingress))
        + &base
        + &service
        + &format!("table {HOST_TABLE} {{\n{}\n}}\n", host_guard())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// nft 1.0.2 has no size for a plain integer, so no key of several parts may contain one.
    #[test]
    fn rules_have_no_integer_in_a_concatenation() {
        let rules = sample();

        for construct in [". numgen", ". @th", ". jhash", "typeof"] {
            assert!(!rules.contains(construct), "{construct} in {rules}");
        }
    }

    #[test]
    fn change_of_one_virtual_ip_leaves_the_others_loaded() {
        let changed = Ipv4Addr::new(10, 0, 1, 1);
        let unchanged = Ipv4Addr::new(10, 0, 2, 1);
        let backends = [Ipv4Addr::new(10, 0, 3, 1), Ipv4Addr::new(10, 0, 3, 2)];
        let creation = |address| VirtualIpChange {
            address,
            old: None,
            new: Some(&backends),
            split: None,
            is_waiting: false,
        };

        let mut balancer = Balancer::default();
        let script = balancer.update(&[creation(changed), creation(unchanged)]);
        assert!(script.contains(&unchanged.to_string()), "{script}");

        let script = balancer.update(&[VirtualIpChange {
            old: Some(&backends),
            new: Some(&backends[..1]),
            ..creation(changed)
        }]);
        assert!(script.contains(&changed.to_string()), "{script}");
        for reload in [&unchanged.to_string(), "flush", "delete table"] {
            assert!(!script.contains(reload), "{script}");
        }
    }
}

//! The host's nftables rules that let the tunnel share the agent's UDP port.
//!
//! The first bytes of a datagram identify its protocol. QUIC always sets the bit `0x40` of the
//! first byte, and WireGuard and VXLAN never do. The rules rewrite ports statelessly: after the
//! host's firewall on input, and before connection tracking on output. Both therefore see only the
//! agent's port. Other datagrams still go to that port, so it looks closed while no agent runs.

use crate::vxlan::VNI;
use peer_model::networks::NETWORK_MTU;
use std::collections::BTreeSet;
use std::net::Ipv4Addr;

/// The family and name of the table that holds the rules.
pub const TABLE: &str = "inet peer-tunnel";
/// The maximum size of a WireGuard datagram, which has a header and a tag of 16 bytes each.
pub const MAX_DATAGRAM_BYTES: usize = NETWORK_MTU as usize + 32;
const UDP_HEADER_BYTES: usize = 8;

/// Returns the rules that map `shared_port` to WireGuard's `private_port`.
///
/// An outgoing packet above [`MAX_DATAGRAM_BYTES`] is a batch, whose checksums are computed when it
/// is segmented. `udp sport set` would corrupt them if the network card has no checksum offload, so
/// a batch's port is set as raw bytes.
pub fn wireguard_rules(shared_port: u16, private_port: u16) -> String {
    // The first four bytes of the payload hold one of WireGuard's four message types.
    let is_wireguard = "@th,64,32 { 0x01000000, 0x02000000, 0x03000000, 0x04000000 }";
    let max_length = UDP_HEADER_BYTES + MAX_DATAGRAM_BYTES;
    let is_batch = format!("udp length > {max_length}");

    format!(
        "chain input {{
            type filter hook input priority 200
            udp dport {private_port} drop
            udp dport {shared_port} {is_wireguard} udp dport set {private_port}
        }}
        chain output {{
            type filter hook output priority raw
            udp sport {private_port} {is_batch} {is_wireguard} @th,0,16 set {shared_port} accept
            udp sport {private_port} {is_wireguard} udp sport set {shared_port}
        }}"
    )
}

/// Returns the rules that map `shared_port` to VXLAN's `private_port`, for `members` only.
///
/// A container could otherwise use a member's address in two ways. It could forge that address
/// towards its own host, which the reverse path check prevents. It could also send to another host
/// and be masqueraded, so no packet with the tunnel's header is forwarded.
pub fn vxlan_rules(shared_port: u16, private_port: u16, members: &BTreeSet<Ipv4Addr>) -> String {
    // The payload starts with VXLAN's flags, followed by the network identifier.
    let is_vxlan = format!("@th,64,32 0x08000000 @th,96,24 {VNI:#x}");
    let members: Vec<_> = members.iter().map(Ipv4Addr::to_string).collect();
    let elements = if members.is_empty() {
        String::new()
    } else {
        format!("elements = {{ {} }}", members.join(", "))
    };

    format!(
        "set members {{
            type ipv4_addr
            {elements}
        }}
        chain prerouting {{
            type filter hook prerouting priority raw
            meta l4proto udp {is_vxlan} fib saddr . iif oif missing drop
        }}
        chain input {{
            type filter hook input priority 200
            meta nfproto ipv4 udp dport {private_port} drop
            udp dport {shared_port} {is_vxlan} ip saddr @members udp dport set {private_port} accept
            udp dport {shared_port} {is_vxlan} drop
        }}
        chain forward {{
            type filter hook forward priority raw
            meta l4proto udp {is_vxlan} drop
        }}"
    )
}

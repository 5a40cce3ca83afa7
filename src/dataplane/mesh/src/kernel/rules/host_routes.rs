//! Lookup of an address's subnet in this machine's routing table.

use peer_model::networks::Ipv4Net;
use std::net::Ipv4Addr;

/// Returns the most specific directly connected subnet that contains `address`. `routes` is the
/// content of `/proc/net/route`.
pub(super) fn connected_subnet(address: Ipv4Addr, routes: &str) -> Option<Ipv4Net> {
    routes
        .lines()
        .filter_map(parse_connected_route)
        .filter(|subnet| subnet.contains(&address))
        .max_by_key(Ipv4Net::prefix_len)
}

/// Parses a line of `/proc/net/route`. Returns `None` for a default route or one with a gateway.
fn parse_connected_route(line: &str) -> Option<Ipv4Net> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [_, destination, gateway, _, _, _, _, mask, ..] = fields[..] else {
        return None;
    };

    let mask = parse_hex_address(mask)?;
    if mask.is_unspecified() || !parse_hex_address(gateway)?.is_unspecified() {
        return None;
    }
    Ipv4Net::with_netmask(parse_hex_address(destination)?, mask).ok()
}

/// Parses an address in `/proc/net/route`, which prints the bytes in network order as one number.
fn parse_hex_address(hex: &str) -> Option<Ipv4Addr> {
    let number = u32::from_str_radix(hex, 16).ok()?;
    Some(u32::from_be(number).into())
}

//! The node's IPv4 routes and network devices.

use peer_model::networks::{BRIDGE_PREFIX, INGRESS_INTERFACE, Ipv4Net, overlaps, route_conflicts};
use std::net::Ipv4Addr;

/// Returns true if a route in the main table overlaps `subnet`.
pub fn has_overlap(subnet: Ipv4Net) -> bool {
    let routes = list().unwrap_or_default();
    routes
        .iter()
        .any(|(route, _)| route.prefix_len() > 0 && overlaps(*route, subnet))
}

/// Returns the destination and the interface of a route in the main table that conflicts with
/// `subnet`. The routes of the cluster network's own devices do not count.
pub fn find_conflict(subnet: Ipv4Net) -> Option<(Ipv4Net, String)> {
    find_in(&std::fs::read_to_string("/proc/net/route").ok()?, subnet)
}

/// Returns the destination and the interface of each route in the main table.
pub fn list() -> std::io::Result<Vec<(Ipv4Net, String)>> {
    let table = std::fs::read_to_string("/proc/net/route")?;
    Ok(table.lines().filter_map(parse).collect())
}

/// Returns true if the node is known to have no network device with this name.
pub fn lacks_device(name: &str) -> bool {
    let Ok(devices) = std::fs::read_to_string("/proc/net/dev") else {
        return false;
    };

    let mut names = device_names(&devices);
    !names.any(|device| device == name)
}

/// Iterates over the names in the text of `/proc/net/dev`.
pub fn device_names(table: &str) -> impl Iterator<Item = &str> {
    table
        .lines()
        .filter_map(|line| Some(line.split_once(':')?.0.trim()))
}

fn find_in(table: &str, subnet: Ipv4Net) -> Option<(Ipv4Net, String)> {
    table
        .lines()
        .filter_map(parse)
        .filter(|(_, device)| !device.starts_with(BRIDGE_PREFIX) && device != INGRESS_INTERFACE)
        .find(|(route, _)| route_conflicts(*route, subnet))
}

/// Returns the destination and the interface in one line of `/proc/net/route`.
fn parse(line: &str) -> Option<(Ipv4Net, String)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [
        interface,
        destination,
        _gateway,
        _flags,
        _refs,
        _uses,
        _metric,
        mask,
        ..,
    ] = fields[..]
    else {
        return None;
    };

    let route = Ipv4Net::with_netmask(parse_address(destination)?, parse_address(mask)?).ok()?;
    Some((route, interface.to_owned()))
}

/// Parses an address that the kernel has printed as a hexadecimal number in the host's byte order.
fn parse_address(hex: &str) -> Option<Ipv4Addr> {
    let number = u32::from_str_radix(hex, 16).ok()?;
    Some(Ipv4Addr::from(number.to_ne_bytes()))
}

#[cfg(all(test, target_endian = "little"))]
mod tests {
    use super::*;

    #[test]
    fn only_foreign_routes_within_a_subnet_conflict() {
        let table = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT
            eth0 00000000 0100090A 0003 0 0 0 00000000 0 0 0
            tun0 00000000 0100090A 0003 0 0 0 00000080 0 0 0
            pb-0123456789ab 00000A0A 00000000 0001 0 0 0 0000FFFF 0 0 0
            peer-ingress 00000B0A 00000000 0001 0 0 0 0000FFFF 0 0 0
            eth1 0000090A 00000000 0001 0 0 0 0000FFFF 0 0 0";
        let found = |subnet: &str| find_in(table, subnet.parse().unwrap());
        let expected = Some(("10.9.0.0/16".parse().unwrap(), "eth1".to_owned()));
        assert_eq!(found("10.9.4.0/24"), None);
        assert_eq!(found("10.9.0.0/16"), expected);
        assert_eq!(found("10.0.0.0/8"), expected);
        assert_eq!(found("10.10.0.0/16"), None);
        assert_eq!(found("10.11.0.0/16"), None);
    }
}

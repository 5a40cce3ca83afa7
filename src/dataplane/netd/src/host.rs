//! The node's own network namespace: its routes, and notifications about changes.
//!
//! The agent reports these routes to the cluster, so that the leader allocates no subnet that
//! overlaps them. A change of the node's links also makes the daemon repair the router's links.

use ipnet::Ipv4Net;
use peer_model::limits::MAX_NODE_ROUTES;
use peer_model::networks::{BRIDGE_PREFIX, INGRESS_INTERFACE};
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::{AddressFamily, SocketFlags, SocketType};
use std::io;
use std::net::Ipv4Addr;
use tokio::net::UnixDatagram;

/// A shorter prefix is a default route, or a part of one: VPN clients add two /1 routes.
const MIN_PREFIX_LEN: u8 = 8;
/// `RTMGRP_LINK`, `RTMGRP_IPV4_IFADDR` and `RTMGRP_IPV4_ROUTE`.
const NOTIFICATION_GROUPS: u32 = 0x1 | 0x10 | 0x40;

/// Returns the node's routes as [`peer_model::networks::NodeNetwork::routes`] describes them.
///
/// A route counts whether or not its link has a carrier. The result thus does not change when the
/// first container joins a local bridge, or when the last one leaves.
pub fn routes() -> io::Result<Vec<Ipv4Net>> {
    std::fs::read_to_string("/proc/thread-self/net/route").map(|text| parse_routes(&text))
}

fn parse_routes(text: &str) -> Vec<Ipv4Net> {
    let mut routes: Vec<Ipv4Net> = text.lines().filter_map(parse_route).collect();

    // If there are too many, keep the widest.
    routes.sort_by_key(|route| (route.prefix_len(), *route));
    routes.dedup();
    routes.truncate(MAX_NODE_ROUTES);

    routes.sort();
    routes
}

/// Parses a line of `/proc/net/route`. Returns `None` for default routes and for the routes of the
/// cluster network.
fn parse_route(line: &str) -> Option<Ipv4Net> {
    let (device, prefix) = parse_device_route(line)?;
    if device.starts_with(BRIDGE_PREFIX) || device == INGRESS_INTERFACE {
        return None;
    }

    (prefix.prefix_len() >= MIN_PREFIX_LEN).then_some(prefix)
}

/// Returns the device and the destination in a line of `/proc/net/route`.
pub fn parse_device_route(line: &str) -> Option<(&str, Ipv4Net)> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [device, destination, _, _, _, _, _, mask, ..] = fields[..] else {
        return None;
    };

    let prefix = Ipv4Net::with_netmask(parse_address(destination)?, parse_address(mask)?).ok()?;
    Some((device, prefix))
}

/// Parses an address in `/proc/net/route`, which prints the bytes in network order as one number.
fn parse_address(hex: &str) -> Option<Ipv4Addr> {
    let number = u32::from_str_radix(hex, 16).ok()?;
    Some(number.to_ne_bytes().into())
}

/// A subscription to changes of the node's links, addresses and routes.
pub struct Notifications(UnixDatagram);

impl Notifications {
    /// Subscribes in the calling thread's namespace.
    pub fn open() -> io::Result<Self> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket =
            rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, None)?;
        rustix::net::bind(&socket, &SocketAddrNetlink::new(0, NOTIFICATION_GROUPS))?;

        // Only `recv` is used, which is the same for every kind of datagram socket.
        UnixDatagram::from_std(socket.into()).map(Self)
    }

    /// Waits for a change. It is cancel safe.
    pub async fn changed(&self) {
        // An error means that notifications were lost, which also indicates a change.
        let _ = self.0.recv(&mut [0]).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_exclude_default_routes_and_cluster_networks() {
        let line = |(device, prefix): (&str, &str)| {
            let prefix: Ipv4Net = prefix.parse().unwrap();
            let [destination, mask] =
                [prefix.addr(), prefix.netmask()].map(|ip| u32::from_ne_bytes(ip.octets()));
            format!("{device}\t{destination:08X}\t00000000\t0001\t0\t0\t0\t{mask:08X}\t0\t0\t0\n")
        };
        let table = [
            ("eth0", "0.0.0.0/0"),
            ("tun0", "128.0.0.0/1"),
            ("eth0", "192.168.1.0/24"),
            ("eth1", "192.168.1.0/24"),
            ("docker0", "172.17.0.0/16"),
            ("pb-0123456789ab", "10.192.16.0/20"),
            ("peer-ingress", "10.192.0.0/20"),
        ];
        let header =
            "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\tWindow\tIRTT\n";
        let routes = parse_routes(&format!("{header}{}", table.map(line).concat()));
        assert_eq!(format!("{routes:?}"), "[172.17.0.0/16, 192.168.1.0/24]");
    }
}

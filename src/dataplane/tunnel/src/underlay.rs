//! The MTU that the host's own network leaves for the tunnel.
//!
//! Many clouds have an MTU below 1,500 bytes. The probes between routers are not enough there: they
//! take seconds, and the kernel's WireGuard passes them by fragmenting every large packet.

use peer_model::networks::NETWORK_MTU;
use peer_network::table::Transport;
use rustix::net::sockopt;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

const IPV4_HEADER_BYTES: u32 = 20;
const IPV6_HEADER_BYTES: u32 = 40;
const UDP_HEADER_BYTES: u32 = 8;
/// VXLAN's header and the inner Ethernet header.
const VXLAN_BYTES: u32 = 22;
/// WireGuard's header and authentication tag.
const WIREGUARD_BYTES: u32 = 32;
/// WireGuard pads a packet to a multiple of this size, or to the device's MTU.
const WIREGUARD_PADDING_BYTES: u32 = 16;
/// Every IPv4 host accepts packets of this size.
const MIN_MTU: u32 = 576;

/// A cache of the MTUs of the host's routes to the peers.
#[derive(Default)]
pub struct Underlay(BTreeMap<SocketAddr, Option<u32>>);

impl Underlay {
    /// Empties the cache, because the host's routes may have changed.
    pub fn reload(&mut self) {
        self.0.clear();
    }

    /// Returns the largest packet that the tunnel can send to `endpoint` in one piece, if that is
    /// below the device's MTU. The route is looked up in the calling thread's namespace.
    pub fn tunnel_mtu(&mut self, transport: Transport, endpoint: SocketAddr) -> Option<u32> {
        let route_mtu = self
            .0
            .entry(endpoint)
            .or_insert_with(|| route_mtu(endpoint).ok());

        inner_mtu(transport, endpoint.ip(), (*route_mtu)?)
    }
}

/// Returns the MTU of the host's route to `endpoint`. Connecting a UDP socket sends no packet.
fn route_mtu(endpoint: SocketAddr) -> io::Result<u32> {
    if endpoint.is_ipv4() {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.connect(endpoint)?;
        Ok(sockopt::ip_mtu(&socket)?)
    } else {
        let socket = UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?;
        socket.connect(endpoint)?;
        Ok(sockopt::ipv6_mtu(&socket)?)
    }
}

/// Subtracts the tunnel's headers from `route_mtu`. Returns `None` if the device's MTU fits.
fn inner_mtu(transport: Transport, peer: IpAddr, route_mtu: u32) -> Option<u32> {
    let ip_header = match peer {
        IpAddr::V4(_) => IPV4_HEADER_BYTES,
        IpAddr::V6(_) => IPV6_HEADER_BYTES,
    };
    let (tunnel_header, padding) = match transport {
        Transport::Vxlan => (VXLAN_BYTES, 1),
        Transport::WireGuard => (WIREGUARD_BYTES, WIREGUARD_PADDING_BYTES),
    };

    let room = route_mtu.saturating_sub(ip_header + UDP_HEADER_BYTES + tunnel_header);
    if room >= NETWORK_MTU.into() {
        return None;
    }

    Some((room - room % padding).max(MIN_MTU))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inner_mtu_leaves_room_for_headers_and_padding() {
        let ipv4 = IpAddr::from(Ipv4Addr::LOCALHOST);
        let ipv6 = IpAddr::from(Ipv6Addr::LOCALHOST);

        assert_eq!(inner_mtu(Transport::WireGuard, ipv4, 1_460), None);
        assert_eq!(inner_mtu(Transport::WireGuard, ipv4, 1_450), Some(1_376));
        assert_eq!(inner_mtu(Transport::WireGuard, ipv6, 1_460), Some(1_376));
        assert_eq!(inner_mtu(Transport::Vxlan, ipv4, 1_450), None);
        assert_eq!(inner_mtu(Transport::Vxlan, ipv4, 1_280), Some(1_230));
        assert_eq!(inner_mtu(Transport::Vxlan, ipv4, 68), Some(MIN_MTU));
    }
}

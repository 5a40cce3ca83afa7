//! The addresses of the machine on which this process runs.

use super::Interfaces;
use peer_model::networks::{BRIDGE_PREFIX, INGRESS_INTERFACE};
use std::io;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};

/// The machine on which this process runs.
pub(crate) struct Host;

impl Interfaces for Host {
    fn has(&self, ip: IpAddr) -> bool {
        // Other errors, such as a lack of descriptors, are no evidence that the address is gone.
        // With `net.ipv4.ip_nonlocal_bind=1` every bind succeeds, so a loss is not detected.
        !UdpSocket::bind((ip, 0))
            .is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
    }

    fn best(&self) -> Option<IpAddr> {
        default_route_ip().or_else(any_external_ip)
    }
}

/// Returns the address of an external interface, preferably IPv4.
fn any_external_ip() -> Option<IpAddr> {
    let interfaces = if_addrs::get_if_addrs().ok()?;
    let ips: Vec<IpAddr> = interfaces
        .iter()
        .filter(|interface| is_external(interface))
        .map(if_addrs::Interface::ip)
        .collect();

    ips.iter().find(|ip| ip.is_ipv4()).or(ips.first()).copied()
}

/// Returns false for loopback and link-local addresses, and for container bridges.
fn is_external(interface: &if_addrs::Interface) -> bool {
    const BRIDGE_PREFIXES: &[&str] = &[
        "docker",
        "br-",
        "veth",
        "virbr",
        "cni",
        BRIDGE_PREFIX,
        INGRESS_INTERFACE,
    ];

    let is_bridge = BRIDGE_PREFIXES
        .iter()
        .any(|prefix| interface.name.starts_with(prefix));
    !interface.is_loopback() && !interface.is_link_local() && !is_bridge
}

/// Returns the source address of the default route. Connecting a UDP socket sends no packet.
fn default_route_ip() -> Option<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    // An unused address that RFC 5737 reserves for documentation.
    socket.connect((Ipv4Addr::new(192, 0, 2, 1), 9)).ok()?;

    let ip = socket.local_addr().ok()?.ip();
    (!ip.is_unspecified()).then_some(ip)
}

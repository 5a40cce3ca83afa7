//! The addresses and the ports of the demo's nodes.

use anyhow::Context;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};

/// Returns a loopback address for node `number`. On Linux, each node gets its own address in 127/8,
/// so all nodes can publish the same ports.
pub fn address(number: usize) -> IpAddr {
    let last_octet = u8::try_from(number).unwrap_or(u8::MAX);
    let ip = IpAddr::V4(Ipv4Addr::new(127, 0, 0, last_octet));

    if TcpListener::bind((ip, 0)).is_ok() {
        ip
    } else {
        IpAddr::V4(Ipv4Addr::LOCALHOST)
    }
}

/// Returns a TCP address on `ip` that is currently unused.
pub fn free_tcp_addr(ip: IpAddr) -> anyhow::Result<SocketAddr> {
    let listener = TcpListener::bind((ip, 0)).context("no free TCP port")?;
    Ok(listener.local_addr()?)
}

/// Returns a UDP port on `ip` that is currently unused.
pub fn free_udp_port(ip: IpAddr) -> anyhow::Result<u16> {
    let socket = UdpSocket::bind((ip, 0)).context("no free UDP port")?;
    Ok(socket.local_addr()?.port())
}

//! Ports that no test in another process can take.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;

/// Below the ports that the kernel assigns, and below those that a cluster assigns to services.
const UDP_PORTS: Range<u16> = 20_000..30_000;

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

/// Returns a TCP port that has no listener, and reserves it until the process exits.
pub fn free_port() -> u16 {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([0, 0, 0, 0], 0).into()).unwrap();
    let port = socket.local_addr().unwrap().port();

    // While this socket is open, Linux assigns the port to no other socket, but lets a server with
    // `SO_REUSEADDR` listen on it.
    if cfg!(target_os = "linux") {
        std::mem::forget(socket);
    }
    port
}

/// Returns a [`free_port`] at the address of node `number`.
pub fn free_tcp_addr(number: usize) -> SocketAddr {
    SocketAddr::new(address(number), free_port())
}

/// Returns an unused UDP port at the address of node `number`, and reserves it until the process
/// exits. An agent can therefore bind it again after a restart.
pub fn free_udp_addr(number: usize) -> SocketAddr {
    // A test does not start at the ports of the previous one, whose processes may still be exiting.
    let first = peer_identity::random::number().unwrap() as usize % UDP_PORTS.len();

    for port in UDP_PORTS.cycle().skip(first).take(UDP_PORTS.len()) {
        // The TCP port with the same number is the lock that all tests respect.
        let Ok(lock) = TcpListener::bind((Ipv4Addr::LOCALHOST, port)) else {
            continue;
        };

        let addr = SocketAddr::new(address(number), port);
        if UdpSocket::bind(addr).is_ok() {
            std::mem::forget(lock);
            return addr;
        }
    }
    panic!("all UDP ports in {UDP_PORTS:?} are in use");
}

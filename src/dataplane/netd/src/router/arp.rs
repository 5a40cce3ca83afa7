//! Gratuitous ARP, which informs the containers on a bridge that an address is behind the router.
//!
//! Without it, a container keeps sending to the address's previous owner for up to a minute.
//!
//! An address moves behind the router when, for example, a local container's address goes to a task
//! on another node.

use super::links::mac_address;
use peer_linux::namespace::Namespace;
use socket2::{Domain, Socket, Type};
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddrV6};

const ETHERTYPE_ARP: u16 = 0x0806;
/// Ethernet, IPv4, the lengths of their addresses, and the operation "request".
const ARP_REQUEST: [u8; 8] = [0, 1, 8, 0, 6, 4, 0, 1];

/// A packet socket in the router that only sends.
pub struct Announcer(Socket);

impl Announcer {
    /// Opens the socket. That needs `CAP_NET_RAW`.
    pub fn open(namespace: &Namespace) -> io::Result<Self> {
        namespace
            .run(|| Socket::new(Domain::PACKET, Type::RAW.nonblocking(), None))
            .map(Self)
    }

    /// Announces `address` on the link with the index `link`, whose own address is `router`.
    pub fn announce(&self, link: u32, router: Ipv4Addr, address: Ipv4Addr) -> io::Result<()> {
        let mac = mac_address(router);
        let ip = address.octets();
        let broadcast = [0xff; 6];
        let unknown_mac = [0; 6];

        let frame = [
            // The Ethernet header.
            &broadcast[..],
            &mac,
            &ETHERTYPE_ARP.to_be_bytes(),
            // A request whose sender and target have the same IP address.
            &ARP_REQUEST,
            &mac,
            &ip,
            &unknown_mac,
            &ip,
        ]
        .concat();

        // Building a `sockaddr_ll` needs unsafe code. The kernel reads only its protocol and its
        // interface index, whose offsets match the port and the flow label of a `sockaddr_in6`.
        let destination = SocketAddrV6::new(Ipv6Addr::UNSPECIFIED, ETHERTYPE_ARP, link, 0);
        self.0.send_to(&frame, &destination.into()).map(drop)
    }
}

//! The socket that sends probes as ICMP echo requests.
//!
//! It is a ping socket, for which the kernel sets the identifier and the checksum, and to which it
//! delivers only the matching replies. A reply repeats the payload, so the sender keeps no state.

use super::schedule::Probe;
use crate::Context;
use peer_linux::namespace::Namespace;
use peer_model::ids::NodeId;
use peer_model::networks::NETWORK_MTU;
use rustix::net::sockopt::{Ipv4PathMtuDiscovery, set_ip_mtu_discover};
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;
use tokio::net::UdpSocket;
use tokio::time::Instant;

const IP_HEADER_BYTES: usize = 20;
/// The ICMP header of an echo request.
const ECHO_REQUEST: [u8; 8] = [8, 0, 0, 0, 0, 0, 0, 0];

/// The values of the byte in a probe that encodes its [`Probe`] variant.
const KIND_SMALL: u8 = 0;
const KIND_PADDED: u8 = 1;
const KIND_CONTROL: u8 = 2;

/// The reply to a probe.
pub(super) struct Reply {
    pub(super) sender: IpAddr,
    pub(super) node: NodeId,
    pub(super) probe: Probe,
    pub(super) round_trip: Duration,
}

/// A ping socket inside the router.
pub(super) struct ProbeSocket {
    socket: UdpSocket,
    /// The origin of the timestamps in the probes.
    opened: Instant,
}

impl ProbeSocket {
    /// Opens a socket that sends from `source`. The router does not need to have that address yet.
    pub(super) fn open(router: &Namespace, source: Ipv4Addr) -> io::Result<Self> {
        let socket = router
            .run(|| open_ping_socket(source))
            .context("cannot open a ping socket")?;

        Ok(Self {
            socket,
            opened: Instant::now(),
        })
    }

    /// Sends a probe without waiting. A probe that cannot be sent is lost like any other.
    pub(super) fn send(&self, node: NodeId, address: Ipv4Addr, probe: Probe) {
        let (kind, size) = match probe {
            Probe::Small => (KIND_SMALL, 0),
            Probe::Padded(size) => (KIND_PADDED, size),
            Probe::Control(size) => (KIND_CONTROL, size),
        };
        let sent_micros = self.opened.elapsed().as_micros() as u64;

        let mut packet = ECHO_REQUEST.to_vec();
        packet.extend(node.as_u128().to_be_bytes());
        packet.extend(sent_micros.to_be_bytes());
        packet.extend(size.to_be_bytes());
        packet.push(kind);
        if let Probe::Padded(size) = probe {
            packet.resize(usize::from(size) - IP_HEADER_BYTES, 0);
        }

        let destination = SocketAddr::from((address, 0)).into();
        if let Err(error) = SockRef::from(&self.socket).send_to(&packet, &destination) {
            tracing::trace!(%node, %error, "failed to send a probe");
        }
    }

    /// Waits for a well-formed reply. It is safe to cancel.
    pub(super) async fn receive(&self) -> Reply {
        let mut buffer = [0; NETWORK_MTU as usize];
        loop {
            if let Ok((length, sender)) = self.socket.recv_from(&mut buffer).await
                && let Some(reply) = self.parse(&buffer[..length], sender.ip())
            {
                return reply;
            }
        }
    }

    /// Parses a reply, which repeats the payload that [`Self::send`] wrote.
    fn parse(&self, packet: &[u8], sender: IpAddr) -> Option<Reply> {
        let payload = packet.get(ECHO_REQUEST.len()..)?;
        let (node, rest) = payload.split_first_chunk()?;
        let (sent_micros, rest) = rest.split_first_chunk()?;
        let (size, rest) = rest.split_first_chunk()?;

        let size = u16::from_be_bytes(*size);
        let probe = match *rest.first()? {
            KIND_SMALL => Probe::Small,
            KIND_PADDED => Probe::Padded(size),
            KIND_CONTROL => Probe::Control(size),
            _ => return None,
        };

        let sent_at = Duration::from_micros(u64::from_be_bytes(*sent_micros));
        Some(Reply {
            sender,
            node: NodeId::from_u128(u128::from_be_bytes(*node)),
            probe,
            round_trip: self.opened.elapsed().checked_sub(sent_at)?,
        })
    }
}

/// Opens a ping socket in the calling thread's namespace.
fn open_ping_socket(source: Ipv4Addr) -> io::Result<UdpSocket> {
    // The setting belongs to the namespace. By default, not even root may open a ping socket.
    let group = rustix::process::getegid().as_raw();
    std::fs::write(
        "/proc/sys/net/ipv4/ping_group_range",
        format!("{group} {group}"),
    )?;

    let socket = Socket::new(
        Domain::IPV4,
        Type::DGRAM.nonblocking(),
        Some(Protocol::ICMPV4),
    )?;
    socket.set_freebind_v4(true)?;
    // Forbids fragmentation and ignores the route's MTU, so that an increase can be found.
    set_ip_mtu_discover(&socket, Ipv4PathMtuDiscovery::PROBE)?;

    socket.bind(&SocketAddr::from((source, 0)).into())?;
    UdpSocket::from_std(socket.into())
}

//! The socket of a published UDP port, which replies from the address to which the client sent.

use super::FlowKey;
use quinn::udp::{RecvMeta, Transmit, UdpSockRef, UdpSocketState};
use std::io::{self, IoSliceMut};
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd};
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// The socket of a published UDP port.
pub struct Listener {
    socket: UdpSocket,
    /// Reports the destination address of each datagram, and sets the source address of replies.
    state: UdpSocketState,
    /// The address to which the socket is bound.
    ip: IpAddr,
}

impl AsFd for Listener {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Listener {
    /// Wraps a socket that is bound to `ip`.
    pub fn new(socket: socket2::Socket, ip: IpAddr) -> io::Result<Self> {
        let state = UdpSocketState::new(UdpSockRef::from(&socket))?;
        allow_fragmentation(&socket, ip.is_ipv6());

        Ok(Self {
            socket: UdpSocket::from_std(socket.into())?,
            state,
            ip,
        })
    }

    /// Returns the address to which the client of `flow` has sent.
    pub(super) fn destination(&self, flow: FlowKey) -> IpAddr {
        flow.local_ip.unwrap_or(self.ip)
    }

    /// Receives one datagram, or a batch from one client (GRO). In a batch, all datagrams except
    /// the last have the same length.
    pub(super) async fn receive(&self, buffer: &mut [u8]) -> io::Result<RecvMeta> {
        let mut meta = [RecvMeta::default()];
        let receive = || {
            self.state.recv(
                UdpSockRef::from(&self.socket),
                &mut [IoSliceMut::new(buffer)],
                &mut meta,
            )
        };
        self.socket.async_io(Interest::READABLE, receive).await?;
        Ok(meta[0])
    }

    /// Sends a reply to a client. Drops it if the socket buffer is full.
    pub(super) fn send_reply(&self, flow: FlowKey, datagram: &[u8]) {
        let transmit = Transmit {
            destination: flow.client,
            ecn: None,
            contents: datagram,
            segment_size: None,
            src_ip: flow.local_ip,
        };
        let _ = self.socket.try_io(Interest::WRITABLE, || {
            self.state
                .try_send(UdpSockRef::from(&self.socket), &transmit)
        });
    }
}

/// Allows IP fragmentation again. quinn's socket setup disables it, but a replica's replies can
/// have any size. `v6` is true for an IPv6 socket.
fn allow_fragmentation(socket: &socket2::Socket, v6: bool) {
    #[cfg(target_os = "linux")]
    {
        use rustix::net::sockopt::{
            Ipv4PathMtuDiscovery, Ipv6PathMtuDiscovery, set_ip_mtu_discover, set_ipv6_mtu_discover,
        };

        let _ = set_ip_mtu_discover(socket, Ipv4PathMtuDiscovery::WANT);
        if v6 {
            let _ = set_ipv6_mtu_discover(socket, Ipv6PathMtuDiscovery::WANT);
        }
    }
    #[cfg(not(target_os = "linux"))]
    let _ = (socket, v6);
}

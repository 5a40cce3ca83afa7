//! The UDP socket of the userspace tunnel, with segmentation offload.

use crate::port_sharing::MAX_DATAGRAM_BYTES;
use gotatun::packet::Packet;
use quinn_udp::{RecvMeta, Transmit, UdpSocketState};
use rustix::net::sockopt;
use socket2::{Domain, Type};
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd};

/// The size of each of the kernel's queues. Datagrams beyond it are dropped.
const QUEUE_BYTES: usize = 4 << 20;
/// The maximum payload of one send call, which must fit into an IP packet.
const MAX_BATCH_BYTES: usize = 65_000;

/// A non-blocking UDP socket.
pub struct Socket {
    socket: UdpSocket,
    state: UdpSocketState,
    port: u16,
    /// The kernel's limit for one send call. `state` permanently lowers its limit after a single
    /// batch exceeds the MTU of one path, so that limit is not used.
    max_segments: usize,
}

impl Socket {
    /// Binds to a free port on `ip`.
    pub fn bind(ip: IpAddr) -> io::Result<Self> {
        let address = SocketAddr::new(ip, 0);
        let socket = socket2::Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
        if ip.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        socket.bind(&address.into())?;
        // Exceeding the system's limit is not permitted in a user namespace.
        if sockopt::set_socket_recv_buffer_size_force(&socket, QUEUE_BYTES).is_err() {
            socket.set_recv_buffer_size(QUEUE_BYTES)?;
        }
        if sockopt::set_socket_send_buffer_size_force(&socket, QUEUE_BYTES).is_err() {
            socket.set_send_buffer_size(QUEUE_BYTES)?;
        }
        let socket = UdpSocket::from(socket);
        let state = UdpSocketState::new((&socket).into())?;
        Ok(Self {
            port: socket.local_addr()?.port(),
            max_segments: state.max_gso_segments(),
            socket,
            state,
        })
    }

    /// Returns the local port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Receives into `buffers`, and returns how many were filled. Each may hold several datagrams.
    pub fn receive(
        &self,
        buffers: &mut [IoSliceMut<'_>],
        metadata: &mut [RecvMeta],
    ) -> io::Result<usize> {
        self.state.recv((&self.socket).into(), buffers, metadata)
    }

    /// Sends `datagrams` in as few calls as possible, and drops those that the kernel rejects.
    pub fn send(&self, mut datagrams: &[(SocketAddr, Packet)]) {
        while let [(destination, first), ..] = datagrams {
            let batch;
            (batch, datagrams) =
                datagrams.split_at(self.batch_len(*destination, first.len(), datagrams));
            // The port sharing rules recognize a batch by its size.
            if batch.len() > 1
                && batch
                    .iter()
                    .map(|(_, datagram)| datagram.len())
                    .sum::<usize>()
                    > MAX_DATAGRAM_BYTES
            {
                let parts: Vec<&[u8]> = batch.iter().map(|(_, datagram)| &**datagram).collect();
                if self.transmit(*destination, &parts.concat(), Some(first.len())) {
                    continue;
                }
            }
            // Older kernels reject a batch if the network card has no checksum offload.
            for (_, datagram) in batch {
                self.transmit(*destination, datagram, None);
            }
        }
    }

    /// Returns how many of the first datagrams form a batch. They have the same destination and
    /// size, except that the last one may be smaller.
    fn batch_len(
        &self,
        destination: SocketAddr,
        size: usize,
        datagrams: &[(SocketAddr, Packet)],
    ) -> usize {
        let limit = self.max_segments.min(MAX_BATCH_BYTES / size.max(1));
        let mut previous_size = size;
        let batch = datagrams.iter().take(limit).take_while(|(to, datagram)| {
            let follows_full_size = std::mem::replace(&mut previous_size, datagram.len()) == size;
            *to == destination && follows_full_size && datagram.len() <= size
        });
        batch.count().max(1)
    }

    fn transmit(
        &self,
        destination: SocketAddr,
        contents: &[u8],
        segment_size: Option<usize>,
    ) -> bool {
        let transmit = Transmit {
            destination,
            ecn: None,
            contents,
            segment_size,
            src_ip: None,
        };
        let result = self.state.try_send((&self.socket).into(), &transmit);
        result
            .inspect_err(|error| tracing::trace!(%error, %destination, "cannot send to a peer"))
            .is_ok()
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

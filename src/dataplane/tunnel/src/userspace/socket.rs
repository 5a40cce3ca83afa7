//! The UDP socket of the userspace tunnel, with segmentation offload: one send call carries a
//! *batch* of datagrams, which the kernel splits again.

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
        while !datagrams.is_empty() {
            let (batch, rest) = datagrams.split_at(self.batch_len(datagrams));
            self.send_batch(batch);
            datagrams = rest;
        }
    }

    /// Sends a batch in one call if possible, and otherwise one datagram at a time.
    fn send_batch(&self, batch: &[(SocketAddr, Packet)]) {
        // The nftables rules that map this socket's port to the agent's recognize a batch by a size
        // above `MAX_DATAGRAM_BYTES`. A smaller batch is therefore not combined.
        let total_bytes: usize = batch.iter().map(|(_, datagram)| datagram.len()).sum();
        if batch.len() > 1
            && let Some((destination, first)) = batch.first()
            && total_bytes > MAX_DATAGRAM_BYTES
        {
            let parts: Vec<&[u8]> = batch.iter().map(|(_, datagram)| &**datagram).collect();
            let is_sent = self.transmit(*destination, &parts.concat(), Some(first.len()));
            if is_sent {
                return;
            }
        }

        // This is also the fallback for older kernels, which reject a batch if the network card has
        // no checksum offload.
        for (destination, datagram) in batch {
            self.transmit(*destination, datagram, None);
        }
    }

    /// Returns how many of the first datagrams form a batch. They have the same destination and
    /// size, except that the last one may be smaller. `datagrams` must not be empty.
    fn batch_len(&self, datagrams: &[(SocketAddr, Packet)]) -> usize {
        let (destination, first) = &datagrams[0];
        let size = first.len();
        let limit = self.max_segments.min(MAX_BATCH_BYTES / size.max(1));

        let mut count = 0;
        for (to, datagram) in datagrams.iter().take(limit) {
            if to != destination || datagram.len() > size {
                break;
            }

            count += 1;
            if datagram.len() < size {
                break;
            }
        }

        count.max(1)
    }

    /// Makes one send call. Returns false if it failed.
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
        if let Err(error) = &result {
            tracing::trace!(%error, %destination, "cannot send to a peer");
        }
        result.is_ok()
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

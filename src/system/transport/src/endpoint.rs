//! The UDP socket, and the QUIC endpoint on it.

use crate::{Timing, TlsError, quic_config, state, timers, tls};
use peer_identity::Identity;
use quinn::Endpoint;
use socket2::{Domain, Protocol, Socket, Type};
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

/// The requested size of the socket buffers. The kernel may grant less.
const SOCKET_BUFFER_BYTES: usize = 4 * 1024 * 1024;
/// Maximum number of bytes that are buffered per incoming connection before its handshake starts.
/// The total limit is eight times this.
const INCOMING_BUFFER_BYTES: u64 = 64 * 1024;

/// Binds the agent's port and creates the QUIC endpoint on it.
pub fn open_endpoint(
    listen: SocketAddr,
    identity: &Identity,
    server: quinn::ServerConfig,
) -> io::Result<Endpoint> {
    let socket = bind(listen)?;
    #[cfg(target_os = "linux")]
    let same_socket = socket.try_clone()?;

    let endpoint = Endpoint::new(
        quic_config::endpoint(identity),
        Some(server),
        socket,
        Arc::new(timers::LowWakeupRuntime),
    )?;

    // quinn turns on receive offload (GRO). The kernel would then merge QUIC datagrams with those
    // of the cluster network's tunnel, which shares the port, and deliver each batch to only one of
    // the two sockets. That tunnel carries the containers' packets, and is not one of this crate's
    // streams. The call fails only on kernels without that offload.
    #[cfg(target_os = "linux")]
    let _ = nix::sys::socket::setsockopt(
        &same_socket,
        nix::sys::socket::sockopt::UdpGroSegment,
        &false,
    );

    Ok(endpoint)
}

pub fn server_config(
    identity: &Identity,
    timing: &Timing,
) -> Result<quinn::ServerConfig, TlsError> {
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(tls::server_config(identity)?));
    config.transport_config(Arc::new(quic_config::unauthenticated(timing)));
    config.max_incoming(2 * state::MAX_HANDSHAKES);
    config
        .incoming_buffer_size(INCOMING_BUFFER_BYTES)
        .incoming_buffer_size_total(8 * INCOMING_BUFFER_BYTES);
    Ok(config)
}

pub fn bind(addr: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(addr), Type::DGRAM, Some(Protocol::UDP))?;
    if addr.is_ipv6() {
        socket.set_only_v6(false)?;
    }

    // The kernel silently caps these sizes at its configured maximum.
    socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES)?;
    socket.set_send_buffer_size(SOCKET_BUFFER_BYTES)?;

    socket.bind(&addr.into())?;
    Ok(socket.into())
}

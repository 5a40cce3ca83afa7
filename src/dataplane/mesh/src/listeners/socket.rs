//! One bound socket of a published port.
//!
//! The [network daemon](super::socket_set) keeps a copy of each socket's descriptor, so that the
//! port stays open while the agent restarts.

use crate::copy::configure_socket;
use crate::udp;
use peer_model::spec::Protocol;
use peer_routing::Port;
use socket2::{Domain, SockRef, Type};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use tokio::net::TcpListener;

/// The number of connections that may wait for an accept, also while the agent restarts.
const BACKLOG: i32 = 4_096;

/// A listening TCP socket, or a bound UDP socket.
pub enum Socket {
    Tcp(Arc<TcpListener>),
    Udp(Arc<udp::Listener>),
}

impl Socket {
    /// Binds `port` on `ip`. For `0.0.0.0`, first tries a dual-stack socket, so that IPv6 clients
    /// are also served.
    pub fn bind(port: Port, ip: IpAddr) -> io::Result<Self> {
        if ip == IpAddr::V4(Ipv4Addr::UNSPECIFIED) {
            match Self::bind_exactly(port, Ipv6Addr::UNSPECIFIED.into()) {
                // The machine has no IPv6.
                Err(error) if error.kind() != io::ErrorKind::AddrInUse => {}
                result => return result,
            }
        }

        Self::bind_exactly(port, ip)
    }

    fn bind_exactly((protocol, number): Port, ip: IpAddr) -> io::Result<Self> {
        let addr = SocketAddr::new(ip, number);
        let is_udp = protocol == Protocol::Udp;
        let kind = if is_udp { Type::DGRAM } else { Type::STREAM };

        let socket = socket2::Socket::new(Domain::for_address(addr), kind, None)?;
        if ip.is_ipv6() {
            socket.set_only_v6(!ip.is_unspecified())?;
        }

        // This permits a bind beside the connections of an earlier listener. With UDP, it would
        // let two programs share the port.
        if !is_udp {
            socket.set_reuse_address(true)?;
        }

        socket.bind(&addr.into())?;
        Self::from_bound(socket, protocol, ip)
    }

    /// Takes over a socket of the previous agent. Returns it with its port and its address.
    pub fn inherit(descriptor: OwnedFd) -> io::Result<(Self, Port, IpAddr)> {
        let socket = socket2::Socket::from(descriptor);
        let Some(addr) = socket.local_addr()?.as_socket() else {
            return Err(io::ErrorKind::InvalidInput.into());
        };
        let protocol = if socket.r#type()? == Type::DGRAM {
            Protocol::Udp
        } else {
            Protocol::Tcp
        };

        let socket = Self::from_bound(socket, protocol, addr.ip())?;
        Ok((socket, (protocol, addr.port()), addr.ip()))
    }

    fn from_bound(socket: socket2::Socket, protocol: Protocol, ip: IpAddr) -> io::Result<Self> {
        if protocol == Protocol::Udp {
            return Ok(Self::Udp(Arc::new(udp::Listener::new(socket, ip)?)));
        }

        socket.set_nonblocking(true)?;
        configure_socket(&socket);

        // An inherited socket keeps its waiting connections. It also works again if the previous
        // agent was killed just after `shut_down`.
        socket.listen(BACKLOG)?;
        Ok(Self::Tcp(Arc::new(TcpListener::from_std(socket.into())?)))
    }

    /// Returns another reference to the socket, which keeps it open.
    pub fn share(&self) -> Arc<dyn AsFd + Send + Sync> {
        match self {
            Self::Tcp(listener) => listener.clone(),
            Self::Udp(listener) => listener.clone(),
        }
    }

    /// Makes a TCP socket refuse connections and free its address at once, even if the network
    /// daemon hangs with its copy. UDP has no equivalent.
    pub fn shut_down(&self) {
        if let Self::Tcp(listener) = self {
            // Only Linux supports this. Other systems have no network daemon.
            let _ = SockRef::from(&**listener).shutdown(Shutdown::Read);
        }
    }
}

//! Building blocks of `peer demo`: the [`greeter`] server, its [`image`]s, node addresses and a
//! temporary directory.
//!
//! The command runs each agent as a separate process.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O"
)]

mod archive;
pub mod greeter;
pub mod image;
mod self_bundle;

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

/// Private temporary directories.
pub mod temp_dir {
    use peer_identity::random;
    use std::os::unix::fs::DirBuilderExt;
    use std::path::{Path, PathBuf};

    /// A temporary directory that is removed on drop.
    pub struct PrivateTempDir(PathBuf);

    impl PrivateTempDir {
        /// Creates a directory that only the current user can access.
        pub fn new() -> anyhow::Result<Self> {
            let name = format!("peer-demo-{:08x}", random::number()? as u32);
            let path = std::env::temp_dir().join(name);

            // The agents' sockets and keys grant control of this user's engine.
            std::fs::DirBuilder::new().mode(0o700).create(&path)?;
            Ok(Self(path))
        }

        /// Returns the directory's path.
        pub fn path(&self) -> &Path {
            &self.0
        }
    }

    impl Drop for PrivateTempDir {
        fn drop(&mut self) {
            let _ = std::fs::remove_dir_all(&self.0);
        }
    }
}

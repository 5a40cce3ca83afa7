//! Connections to a TCP port of a task's container, for `peer port-forward`.
//!
//! The caller names only a task and a port. Every address comes from the engine, so a connection
//! never leaves the task's network namespace for another destination.

use crate::{AnyEngine, Engine};
use peer_model::engine::{ContainerOwner, ContainerState, OpError};
use peer_model::ids::TaskId;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use tokio::net::{TcpSocket, TcpStream};

const LOOPBACK: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::LOCALHOST),
    IpAddr::V6(Ipv6Addr::LOCALHOST),
];

/// The reason why there is no connection to a task's port.
#[derive(Debug, thiserror::Error)]
pub enum TaskPortError {
    /// The engine did not describe the container.
    #[error(transparent)]
    Engine(#[from] OpError),
    /// The task has no running container on this node.
    #[error("the task has no running container")]
    NotRunning,
    /// The port accepted no connection.
    #[error(transparent)]
    Connect(#[from] io::Error),
}

/// A container's network namespace.
pub(crate) struct Sandbox {
    /// The engine's path of the namespace.
    pub path: String,
    /// The container's addresses on all of its networks.
    pub addresses: Vec<IpAddr>,
}

impl AnyEngine {
    /// Connects to `port` of the running container of `task`. The caller is responsible for the
    /// timeout.
    pub async fn connect_to_task(
        &self,
        owner: ContainerOwner,
        task: TaskId,
        port: u16,
    ) -> Result<TcpStream, TaskPortError> {
        let container = self
            .list(owner)
            .await?
            .into_iter()
            .filter(|container| container.task == task)
            .find(|container| matches!(container.state, ContainerState::Running { .. }))
            .ok_or(TaskPortError::NotRunning)?;

        let sandbox = match self {
            Self::Docker(engine) => engine.sandbox(owner, &container.name).await?,
            Self::Demo(engine) if engine.has_port(owner, &container.name, port) => None,
            // A simulated container has a loopback address of this machine. On any other port, that
            // address would reach the machine's own servers.
            Self::Demo(_) => return Err(io::Error::from(io::ErrorKind::ConnectionRefused).into()),
        };

        // A refusal inside the namespace is final. Any other error means that this process cannot
        // enter it, or that the container's runtime has its own network stack.
        if let Some(sandbox) = sandbox {
            match connect_inside(&sandbox, port).await {
                Ok(stream) => return Ok(stream),
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                    return Err(error.into());
                }
                Err(error) => tracing::debug!(%task, %error, "cannot connect inside the container"),
            }
        }

        let address = container
            .address
            .ok_or_else(|| io::Error::from(io::ErrorKind::AddrNotAvailable))?;
        Ok(TcpStream::connect((address, port)).await?)
    }
}

/// Tries the container's loopback addresses and then its own, from inside its namespace. Returns
/// the first connection, or the last error.
async fn connect_inside(sandbox: &Sandbox, port: u16) -> io::Result<TcpStream> {
    let mut last_error = io::Error::from(io::ErrorKind::AddrNotAvailable);

    for ip in LOOPBACK.iter().chain(&sandbox.addresses) {
        let connected = match socket_in(&sandbox.path, *ip) {
            Ok(socket) => socket.connect(SocketAddr::new(*ip, port)).await,
            Err(error) => Err(error),
        };
        match connected {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }

    Err(last_error)
}

/// Opens a socket for the address family of `ip` in a container's network namespace.
#[cfg(target_os = "linux")]
pub(crate) fn socket_in(sandbox: &str, ip: IpAddr) -> io::Result<TcpSocket> {
    let path = peer_io_util::engine_config::engine_path(sandbox);
    peer_linux::namespace::Namespace::open(&path)?.run(|| match ip {
        IpAddr::V4(_) => TcpSocket::new_v4(),
        IpAddr::V6(_) => TcpSocket::new_v6(),
    })
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn socket_in(_sandbox: &str, _ip: IpAddr) -> io::Result<TcpSocket> {
    Err(io::ErrorKind::Unsupported.into())
}

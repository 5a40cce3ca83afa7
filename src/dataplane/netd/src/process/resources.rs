//! The kernel objects that outlive the agent and the daemon, and the lock that allows one router.
//!
//! The agent and the daemon both hold these objects open, and each passes them to the other's
//! successor.

use super::{POLL_INTERVAL, PROCESS_TIMEOUT};
use crate::descriptors::{receive_descriptors, send_descriptors};
use crate::protocol::{read_frame, write_frame};
use crate::{Context, Unavailable, dns, router};
use peer_linux::namespace::Namespace;
use serde::Serialize;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net as blocking;
use std::path::Path;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::time::{Instant, sleep, timeout};

/// Name of the abstract Unix socket that allows one router per network namespace. It accepts no
/// requests, because any container on the host's network can connect to it.
const LOCK_NAME: &[u8] = b"peer-router";
/// How long an exiting process may take to release the lock after it has closed its connections.
const LOCK_RELEASE_TIMEOUT: Duration = Duration::from_millis(300);
/// The number of file descriptors in [`Resources`].
const DESCRIPTORS: usize = 4;

/// The kernel objects that must outlive both the agent and the daemon.
pub struct Resources {
    /// The router's network namespace.
    pub namespace: Namespace,
    /// The DNS server's sockets.
    pub dns: dns::Sockets,
    /// The socket with the [`LOCK_NAME`].
    pub lock: blocking::UnixListener,
}

impl Resources {
    /// Takes the lock, and creates an empty router.
    pub async fn create() -> Result<Self, Unavailable> {
        let lock = take_lock()
            .await
            .context("cannot lock the router")?
            .ok_or(Unavailable::InUse)?;
        let namespace = Namespace::create().context("cannot create a network namespace")?;
        router::configure(&namespace)?;
        let dns = dns::Sockets::bind(&namespace).context("cannot open the DNS server's sockets")?;

        Ok(Self {
            namespace,
            dns,
            lock,
        })
    }

    /// Sends copies of the descriptors, followed by `message`.
    pub async fn send(&self, stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
        let descriptors = [
            self.namespace.as_fd(),
            self.dns.udp.as_fd(),
            self.dns.tcp.as_fd(),
            self.lock.as_fd(),
        ];

        send_descriptors(stream, &descriptors).await?;
        write_frame(stream, message).await
    }

    /// Receives what [`Resources::send`] sent.
    pub async fn receive<T: serde::de::DeserializeOwned>(
        stream: &mut UnixStream,
    ) -> io::Result<(Self, T)> {
        let descriptors = receive_descriptors(stream).await?;
        let [namespace, udp, tcp, lock]: [OwnedFd; DESCRIPTORS] = descriptors
            .try_into()
            .map_err(|_| io::Error::other("the router's descriptors are missing"))?;

        let resources = Self {
            namespace: namespace.into(),
            dns: dns::Sockets {
                udp: udp.into(),
                tcp: tcp.into(),
            },
            lock: lock.into(),
        };
        let message = read_frame(stream).await?;
        Ok((resources, message))
    }
}

/// Takes the lock. Returns `None` if the router of another data directory has it.
pub(super) async fn take_lock() -> io::Result<Option<blocking::UnixListener>> {
    if let Some(lock) = try_lock()? {
        return Ok(Some(lock));
    }

    // A connection makes the other daemon check its data directory. If that was deleted, the daemon
    // closes the connection only after it has removed its router.
    let abstract_path = format!("\0{}", LOCK_NAME.escape_ascii());
    if let Ok(mut stream) = UnixStream::connect(Path::new(&abstract_path)).await {
        let _ = timeout(PROCESS_TIMEOUT, stream.read_u8()).await;
    }

    let deadline = Instant::now() + LOCK_RELEASE_TIMEOUT;
    loop {
        let lock = try_lock()?;
        if lock.is_some() || Instant::now() >= deadline {
            return Ok(lock);
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn try_lock() -> io::Result<Option<blocking::UnixListener>> {
    let addr = blocking::SocketAddr::from_abstract_name(LOCK_NAME)?;
    match blocking::UnixListener::bind_addr(&addr) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Ok(None),
        result => result.map(Some),
    }
}

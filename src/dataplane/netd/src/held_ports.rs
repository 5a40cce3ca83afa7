//! Keeps the sockets of published ports open while the agent restarts.
//!
//! The daemon has a copy of each socket, but never reads from it. It sends its copies to each agent
//! that connects to [`SOCKET_FILE`] (the *greeting*). An agent that serves ports stays connected,
//! and sends all its sockets after each change.
//!
//! The format must not change, because an upgraded agent takes the sockets from the old daemon
//! before it replaces that daemon. A set of sockets is a frame with the `is_split` of each,
//! followed by the descriptors in groups of [`MAX_DESCRIPTORS`]. A port is *split* if it has one
//! socket for each address, and none for the wildcard address.
//!
//! # Invariants
//!
//! - The daemon closes its copies a *hold time* after the agent that sent them has disconnected.
//! - Taking the sockets does not extend that time, so an agent that fails at every start cannot
//!   keep clients waiting.

use crate::descriptors::{MAX_DESCRIPTORS, receive_descriptors, send_descriptors};
use crate::process;
use crate::protocol::{read_frame, write_frame};
use peer_io_util::held_sockets::{HeldSocket, SharedSocket, SocketHolder};
use peer_io_util::task;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncReadExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

/// Name of the socket in the data directory.
pub const SOCKET_FILE: &str = "ports.sock";
/// How long a new agent waits for the sockets.
const TAKE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Holds the sockets of one agent after another. This is the daemon's side.
pub async fn serve(listener: UnixListener, hold_time: Duration) {
    let mut held: Vec<HeldSocket> = Vec::new();
    let mut close_at = Instant::now();

    loop {
        let accepted = tokio::select! {
            biased;
            () = sleep_until(close_at), if !held.is_empty() => {
                held.clear();
                continue;
            }
            accepted = listener.accept() => accepted,
        };

        let Ok((mut stream, _)) = accepted else {
            sleep(RETRY_DELAY).await;
            continue;
        };
        if !process::is_trusted(&stream) {
            continue;
        }
        if send(&mut stream, &held).await.is_err() {
            continue;
        }

        // One connection at a time is enough, because an agent locks its data directory.
        let mut has_served = false;
        while let Ok(sockets) = receive(&mut stream).await {
            held = sockets;
            has_served = true;
        }
        if has_served {
            close_at = Instant::now() + hold_time;
        }
    }
}

/// Implements [`crate::RouterHandle::hold_ports`]. After `release` is cancelled, the daemon holds
/// no socket. After `stop` is cancelled, it keeps those that it has for the hold time.
pub async fn start(
    data_dir: Arc<Path>,
    release: CancellationToken,
    stop: CancellationToken,
) -> SocketHolder {
    let inherited = match take(&data_dir).await {
        Ok(sockets) => sockets,
        Err(error) => {
            tracing::warn!(
                %error,
                "cannot take the sockets of the published ports from the network daemon, so \
                 clients that have waited for this agent must connect again"
            );
            Vec::new()
        }
    };

    let (current, sockets) = watch::channel(Vec::new());
    task::spawn(stop.run_until_cancelled_owned(update_daemons(data_dir, sockets, release)));
    SocketHolder { inherited, current }
}

/// Returns copies of the sockets that the daemon holds.
async fn take(data_dir: &Path) -> io::Result<Vec<HeldSocket>> {
    let mut stream = process::connect(data_dir, SOCKET_FILE).await?;
    timeout(TAKE_TIMEOUT, receive(&mut stream)).await?
}

/// Sends the data plane's sockets to the daemon and its successors, until the data plane closes.
async fn update_daemons(
    data_dir: Arc<Path>,
    mut sockets: watch::Receiver<Vec<SharedSocket>>,
    release: CancellationToken,
) {
    // Until the data plane has a route table, the daemon keeps the previous agent's sockets.
    if sockets.changed().await.is_err() {
        return;
    }

    // The supervisor reports and replaces a daemon that has failed.
    while update_daemon(&data_dir, &mut sockets, &release)
        .await
        .is_err()
    {
        let is_data_plane_closed = sockets.has_changed().is_err();
        if is_data_plane_closed {
            return;
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Sends each version of `sockets` to one daemon. Fails if that daemon exits.
async fn update_daemon(
    data_dir: &Path,
    sockets: &mut watch::Receiver<Vec<SharedSocket>>,
    release: &CancellationToken,
) -> io::Result<()> {
    let mut stream = process::connect(data_dir, SOCKET_FILE).await?;

    // The greeting has the daemon's copies, which this agent does not need here.
    drop(receive(&mut stream).await?);

    while !release.is_cancelled() {
        let current = sockets.borrow_and_update().clone();
        send(&mut stream, &current).await?;
        drop(current);

        tokio::select! {
            changed = sockets.changed() => {
                let Ok(()) = changed else { return Ok(()) };
            }
            () = release.cancelled() => {}
            // The daemon sends nothing after its greeting.
            _ = stream.read_u8() => return Err(io::ErrorKind::ConnectionReset.into()),
        }
    }

    // An empty set makes the daemon close its copies.
    let none: Vec<HeldSocket> = Vec::new();
    send(&mut stream, &none).await
}

async fn send<S: AsFd>(stream: &mut UnixStream, sockets: &[HeldSocket<S>]) -> io::Result<()> {
    let mut flags: Vec<bool> = Vec::new();
    let mut descriptors: Vec<BorrowedFd<'_>> = Vec::new();
    for held in sockets {
        flags.push(held.is_split);
        descriptors.push(held.socket.as_fd());
    }

    write_frame(stream, &flags).await?;
    for group in descriptors.chunks(MAX_DESCRIPTORS) {
        send_descriptors(stream, group).await?;
    }
    Ok(())
}

/// Receives a set of sockets. Those that would use up the reserve of descriptors are left out.
async fn receive(stream: &mut UnixStream) -> io::Result<Vec<HeldSocket>> {
    let flags: Vec<bool> = read_frame(stream).await?;

    let mut sockets = Vec::new();
    for group in flags.chunks(MAX_DESCRIPTORS) {
        let descriptors = receive_descriptors(stream).await?;
        for (socket, &is_split) in descriptors.into_iter().zip(group) {
            if peer_io_util::descriptors::check(&socket).is_ok() {
                sockets.push(HeldSocket { socket, is_split });
            }
        }
    }

    if sockets.len() < flags.len() {
        tracing::warn!(
            "too many open files, so some published ports refuse connections while the agent \
             restarts: raise LimitNOFILE in the agent's unit"
        );
    }
    Ok(sockets)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{SocketAddr, TcpListener, TcpStream};

    const DEADLINE: Duration = Duration::from_secs(30);
    const FOREVER: Duration = Duration::from_secs(3_600);

    fn start_daemon(dir: &Path, hold_time: Duration) {
        let listener = process::listen(dir, SOCKET_FILE).unwrap();
        tokio::spawn(serve(listener, hold_time));
    }

    async fn start_agent(dir: &Path, release: CancellationToken) -> SocketHolder {
        start(dir.into(), release, CancellationToken::new()).await
    }

    fn open_port(is_split: bool) -> (SharedSocket, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = listener.local_addr().unwrap();
        let socket: Arc<dyn AsFd + Send + Sync> = Arc::new(listener);
        (HeldSocket { socket, is_split }, addr)
    }

    /// Takes the sockets again and again, as agents that fail to start do.
    async fn wait_until_held(dir: &Path, count: usize) {
        let waiting = async {
            while take(dir).await.unwrap().len() != count {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(DEADLINE, waiting).await.unwrap();
    }

    #[tokio::test]
    async fn next_agent_accepts_client_that_connected_without_an_agent() {
        let dir = tempfile::tempdir().unwrap();
        start_daemon(dir.path(), FOREVER);

        // These need two groups of descriptors.
        let (last, addr) = open_port(true);
        let (other, _) = open_port(false);
        let mut sockets = vec![other; MAX_DESCRIPTORS];
        sockets.push(last);

        let first = start_agent(dir.path(), CancellationToken::new()).await;
        first.current.send_replace(sockets);
        drop(first);
        wait_until_held(dir.path(), MAX_DESCRIPTORS + 1).await;
        let client = TcpStream::connect(addr).unwrap();

        let mut second = start_agent(dir.path(), CancellationToken::new()).await;
        let last = second.inherited.pop().unwrap();
        assert!(last.is_split && !second.inherited[0].is_split);
        let (_, from) = TcpListener::from(last.socket).accept().unwrap();
        assert_eq!(from, client.local_addr().unwrap());
    }

    #[tokio::test]
    async fn sockets_close_although_failing_agents_take_them() {
        let dir = tempfile::tempdir().unwrap();
        start_daemon(dir.path(), Duration::from_millis(200));
        let (socket, addr) = open_port(false);

        let mut stream = process::connect(dir.path(), SOCKET_FILE).await.unwrap();
        assert!(receive(&mut stream).await.unwrap().is_empty());
        send(&mut stream, &[socket]).await.unwrap();
        drop(stream);

        wait_until_held(dir.path(), 0).await;
        assert!(TcpStream::connect(addr).is_err());
    }

    #[tokio::test]
    async fn new_daemon_gets_the_sockets_until_they_are_released() {
        let dir = tempfile::tempdir().unwrap();
        let listener = process::listen(dir.path(), SOCKET_FILE).unwrap();
        let none: Vec<HeldSocket> = Vec::new();
        let release = CancellationToken::new();

        let (current, sockets) = watch::channel(Vec::new());
        tokio::spawn(update_daemons(dir.path().into(), sockets, release.clone()));
        current.send_replace(vec![open_port(false).0]);

        let greet_as_daemon = async || {
            let (mut stream, _) = timeout(DEADLINE, listener.accept()).await.unwrap().unwrap();
            send(&mut stream, &none).await.unwrap();
            assert_eq!(receive(&mut stream).await.unwrap().len(), 1);
            stream
        };
        drop(greet_as_daemon().await);
        let mut stream = greet_as_daemon().await;

        release.cancel();
        assert!(receive(&mut stream).await.unwrap().is_empty());
    }
}

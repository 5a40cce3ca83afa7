//! The network daemon's main loop.
//!
//! The main loop changes the kernel's state. Such a call blocks its thread while any other process
//! changes a link, which takes seconds on a busy machine. The DNS server and the agent's connection
//! therefore run on a second thread, the *responder*.
//!
//! The agent sends the network table. A new daemon changes nothing and answers no DNS query until
//! it has received one.
//!
//! `startup` has the entry point, `agent_socket` receives the requests, and `state` handles them.

mod agent_socket;
mod startup;
mod state;

use crate::process::{self, Resources, SOCKET_FILE, Settings};
use crate::{Context, held_ports, host, router};
use agent_socket::{AgentSocket, serve_agents};
use peer_io_util::clock::aligned_interval;
use peer_io_util::held_sockets::HOLD_TIME;
use peer_io_util::task;
use peer_model::backoff::Backoff;
use peer_network::NetworkEvent;
pub use startup::run_daemon;
use state::Daemon;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::UnixListener;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

/// Interval between checks of the tunnel, the node's rules and the data directory.
const CHECK_INTERVAL: Duration = Duration::from_secs(4);
/// Time from a change in the node's namespace to the repair. It combines bursts of changes.
const REPAIR_DELAY: Duration = Duration::from_millis(250);
/// The delays between retries after a failure.
const RETRY_BACKOFF: Backoff = Backoff {
    first: Duration::from_millis(100),
    max: CHECK_INTERVAL,
};

/// The main loop. It updates the kernel's state after each event, except where an event's branch
/// ends with `continue`.
async fn run(
    resources: Arc<Resources>,
    settings: Settings,
    warnings: mpsc::Receiver<String>,
    responder: Handle,
) -> io::Result<()> {
    let notifications = host::Notifications::open().context("cannot watch the node's links")?;
    let mut daemon = Daemon::new(resources.clone(), &settings, responder.clone()).await?;
    let mut probe_reports = daemon.prober.reports();
    let mut forwarding_problems = daemon.forwarding.clone();

    // The lock is a listening socket, which allows only one daemon on the node.
    resources.lock.set_nonblocking(true)?;
    let lock = UnixListener::from_std(resources.lock.try_clone()?)?;

    // Open the socket for held ports first. An agent that has connected to the main socket expects
    // it to exist.
    let listen = |file| {
        process::listen(&settings.config.data_dir, file)
            .context("cannot listen in the data directory")
    };
    task::spawn(held_ports::serve(
        listen(held_ports::SOCKET_FILE)?,
        HOLD_TIME,
    ));
    let (input_sender, mut inputs) = mpsc::unbounded_channel();
    let (progress, last_progress) = watch::channel(Instant::now());
    {
        let _context = responder.enter();
        task::spawn(serve_agents(AgentSocket {
            listener: listen(SOCKET_FILE)?,
            resources,
            identity: settings.identity(),
            warnings,
            inputs: input_sender,
            last_progress,
        }));
    }

    let socket_file = SocketFile::find(&settings)?;
    let mut check = aligned_interval(CHECK_INTERVAL);
    let mut repair_at = None;

    loop {
        tokio::select! {
            Some(input) = inputs.recv() => {
                // Handle all queued inputs, so that one update of the kernel covers them.
                daemon.handle(input).await;
                while let Ok(input) = inputs.try_recv() {
                    daemon.handle(input).await;
                }
            }
            () = notifications.changed() => {
                repair_at.get_or_insert(Instant::now() + REPAIR_DELAY);
                continue;
            }
            () = sleep_until(repair_at.unwrap_or_else(Instant::now)), if repair_at.is_some() => {
                repair_at = None;
                daemon.report_routes();
                daemon.router.request_link_repair();
            }
            Ok(()) = probe_reports.changed() => {
                let report = probe_reports.borrow_and_update().clone();
                daemon.agent.event(NetworkEvent::Unreachable(report.unreachable));
                daemon.router.set_mtus(report.reduced_mtus);
            }
            Ok(()) = forwarding_problems.changed() => {
                daemon.report_forwarding();
                continue;
            }
            _ = check.tick() => {
                if socket_file.is_gone() {
                    return router::uninstall().await;
                }
                daemon.router.request_host_repair().await;
                daemon.report_ambiguous_names();
            }
            // An agent with another data directory is trying to take the lock.
            Ok((contender, _)) = lock.accept() => {
                if !socket_file.is_gone() {
                    continue;
                }

                // The other agent waits for this connection to close, which the exit does.
                std::mem::forget(contender);
                return router::uninstall().await;
            }
        }

        daemon.sync().await?;
        progress.send_replace(Instant::now());

        if daemon.failure.is_some() {
            repair_at.get_or_insert(Instant::now() + RETRY_BACKOFF.delay(daemon.retries));
        }
    }
}

/// The file of the daemon's socket in the data directory.
struct SocketFile {
    path: PathBuf,
    inode: u64,
}

impl SocketFile {
    fn find(settings: &Settings) -> io::Result<Self> {
        let path = settings.config.data_dir.join(SOCKET_FILE);
        let inode = path.metadata()?.ino();
        Ok(Self { path, inode })
    }

    /// Returns true if no agent can connect any more, because the file was deleted, or was replaced
    /// by a restored copy.
    fn is_gone(&self) -> bool {
        match self.path.metadata() {
            Ok(file) => file.ino() != self.inode,
            Err(error) => error.kind() == io::ErrorKind::NotFound,
        }
    }
}

//! The daemon as a process: its socket, the resources that outlive it, and its start and removal.
//!
//! The daemon's [`Resources`] are the router's namespace, the DNS sockets, and a *lock* that allows
//! only one router on the node. The agent and the daemon both hold them, and each passes them to
//! the other's successor. The router thus exists, and DNS queries are queued, while either runs.
//!
//! A new daemon receives the resources and its [`Settings`] on standard input, and then listens on
//! a socket in the data directory. It sends each connection a *greeting* with the resources and its
//! *identity*, which describes its executable and its settings. The format of that greeting must
//! not change, because an upgraded agent reads it.

mod resources;

use crate::{Context, RouterConfig, held_ports, router};
use peer_io_util::task;
pub use resources::Resources;
use resources::take_lock;
use rustix::process::{Pid, PidfdFlags, Signal};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncBufReadExt, BufReader, Interest};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{Instant, sleep, timeout};

/// Name of the daemon's socket in the data directory.
pub const SOCKET_FILE: &str = "network.sock";
/// How long the daemon may take to start, to send its greeting, or to exit.
const PROCESS_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Everything that a daemon is started with.
#[derive(Clone, Serialize, Deserialize)]
pub struct Settings {
    /// The agent's settings.
    pub config: RouterConfig,
    /// The node's WireGuard key.
    pub private_key: [u8; 32],
    /// Describes the executable.
    build: String,
}

impl Settings {
    /// Returns the settings for a daemon of this executable.
    pub fn new(mut config: RouterConfig, private_key: [u8; 32]) -> io::Result<Self> {
        config.data_dir = config
            .data_dir
            .canonicalize()
            .context("cannot open the data directory")?;

        // The size and the time of modification distinguish builds of the same version.
        let program =
            fs::metadata("/proc/self/exe").context("cannot find the running executable")?;
        let build = (
            env!("CARGO_PKG_VERSION"),
            program.len(),
            program.mtime(),
            program.mtime_nsec(),
        );

        Ok(Self {
            config,
            private_key,
            build: format!("{build:?}"),
        })
    }

    /// Describes the executable and the settings. An agent replaces a daemon with another identity.
    pub fn identity(&self) -> String {
        format!(
            "{} {:?} {:?}",
            self.build,
            self.config,
            peer_tunnel::PrivateKey(self.private_key).public_key()
        )
    }
}

/// Returns a path to the socket `file` that is short enough for a socket address. It is valid while
/// `data_dir` is open.
fn socket_path(data_dir: &File, file: &str) -> String {
    format!("/proc/self/fd/{}/{file}", data_dir.as_raw_fd())
}

/// Connects to the daemon's socket `file`. Fails if it belongs to another user.
pub async fn connect(data_dir: &Path, file: &str) -> io::Result<UnixStream> {
    let directory = File::open(data_dir)?;
    let stream = UnixStream::connect(socket_path(&directory, file)).await?;
    if !is_trusted(&stream) {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    Ok(stream)
}

/// Creates the daemon's socket `file`, replacing that of an earlier daemon.
pub fn listen(data_dir: &Path, file: &str) -> io::Result<UnixListener> {
    let directory = File::open(data_dir)?;
    let path = socket_path(&directory, file);
    let _ = fs::remove_file(&path);
    let listener = UnixListener::bind(&path)?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// Returns true if the other end of `stream` belongs to the same user as this process.
pub fn is_trusted(stream: &UnixStream) -> bool {
    stream
        .peer_cred()
        .is_ok_and(|peer| peer.uid() == rustix::process::geteuid().as_raw())
}

/// A running daemon.
pub struct Process {
    /// Refers to the process even after its id has been reused (see pidfd_open(2)). `None` if the
    /// process had already exited, or is in another pid namespace.
    ///
    /// The connection cannot serve this purpose, because a running daemon closes it too.
    pidfd: Option<OwnedFd>,
}

/// A new connection to a daemon, with the contents of its greeting.
pub struct Greeting {
    /// The daemon.
    pub process: Process,
    /// The connection.
    pub stream: UnixStream,
    /// The daemon's resources.
    pub resources: Resources,
    /// See [`Settings::identity`].
    pub identity: String,
}

impl Process {
    /// Connects to the daemon of `data_dir`. Returns `None` if there is none, or if it did not
    /// respond and was therefore killed.
    pub async fn connect(data_dir: &Path) -> Option<Greeting> {
        let (process, mut stream) = Self::open(data_dir).await?;
        let received = timeout(PROCESS_TIMEOUT, Resources::receive(&mut stream)).await;
        if let Ok(Ok((resources, identity))) = received {
            return Some(Greeting {
                process,
                stream,
                resources,
                identity,
            });
        }

        process.kill().await;
        None
    }

    /// Connects to the daemon's socket without reading the greeting.
    async fn open(data_dir: &Path) -> Option<(Self, UnixStream)> {
        let stream = connect(data_dir, SOCKET_FILE).await.ok()?;
        let pidfd = open_peer_process(&stream);
        Some((Self { pidfd }, stream))
    }

    /// Runs this process's executable with `args` as a daemon, and connects to it.
    pub async fn spawn(
        args: &[&str],
        settings: &Settings,
        resources: &Resources,
    ) -> io::Result<Greeting> {
        let (mut stream, stdin) = UnixStream::pair()?;
        resources.send(&mut stream, settings).await?;

        // This path is valid even after an upgrade has replaced the file.
        let mut child = tokio::process::Command::new("/proc/self/exe")
            .arg0("peer")
            .args(args)
            .env_remove("PEER_TOKEN")
            .current_dir("/")
            .stdin(OwnedFd::from(stdin.into_std()?))
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()?;

        if let Some(stderr) = child.stderr.take() {
            // Only fatal errors arrive here. Warnings arrive on the connection.
            task::spawn(async move {
                let mut lines = BufReader::new(stderr).lines();
                while let Ok(Some(line)) = lines.next_line().await {
                    tracing::error!("network daemon: {line}");
                }
            });
        }

        let deadline = Instant::now() + PROCESS_TIMEOUT;
        while Instant::now() < deadline {
            if let Some(status) = child.try_wait()? {
                return Err(io::Error::other(format!(
                    "it ended with {status}; the agent's log has the cause"
                )));
            }

            if let Some(greeting) = Self::connect(&settings.config.data_dir).await {
                // Reap the process when it exits.
                task::spawn(async move {
                    crate::scope::move_daemon(&child).await;
                    child.wait().await
                });
                return Ok(greeting);
            }
            sleep(POLL_INTERVAL).await;
        }

        child.kill().await?;
        Err(io::Error::other(format!(
            "it did not respond within {} s",
            PROCESS_TIMEOUT.as_secs()
        )))
    }

    /// Kills the daemon and waits until it has exited. The router's kernel state remains.
    #[allow(
        deprecated,
        reason = "an OwnedFd stays open, and the replacement needs unsafe code"
    )]
    pub async fn kill(self) {
        let Some(pidfd) = self.pidfd else {
            return;
        };

        // This fails only if the process has exited.
        let _ = rustix::process::pidfd_send_signal(&pidfd, Signal::KILL);

        // The descriptor becomes readable when the process has exited.
        if let Ok(pidfd) = AsyncFd::with_interest(pidfd, Interest::READABLE) {
            let _ = timeout(PROCESS_TIMEOUT, pidfd.readable()).await;
        }
    }
}

/// Returns a descriptor for the process at the other end of a new connection.
fn open_peer_process(stream: &UnixStream) -> Option<OwnedFd> {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    let pid = Pid::from_raw(stream.peer_cred().ok()?.pid()?)?;
    let opened = rustix::process::pidfd_open(pid, PidfdFlags::empty());

    // If the connection is closed, the id may already belong to another process.
    let mut hangup = [PollFd::new(stream, PollFlags::RDHUP)];
    if poll(&mut hangup, Some(&Timespec::default())) == Ok(1) {
        return None;
    }

    opened
        .inspect_err(|error| tracing::warn!(%error, "cannot open the network daemon's process"))
        .ok()
}

/// Implements [`crate::uninstall`].
pub async fn uninstall(data_dir: &Path) -> io::Result<()> {
    if !data_dir.join(SOCKET_FILE).exists() {
        return Ok(());
    }

    if let Some((process, _)) = Process::open(data_dir).await {
        process.kill().await;
    }

    // If the lock is taken, the devices and rules belong to another agent's router.
    if let Some(_lock) = take_lock().await? {
        router::uninstall().await?;
    }

    // The daemon may never have created these files.
    let _ = fs::remove_file(data_dir.join(held_ports::SOCKET_FILE));
    let _ = fs::remove_file(data_dir.join(crate::forwarding::RULES_FILE));
    fs::remove_file(data_dir.join(SOCKET_FILE))
}

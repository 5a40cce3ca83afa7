//! The watchdog, a process that stops at-most-once tasks while the agent is dead or frozen.
//!
//! Such a task must never run twice at the same time. It therefore needs a run permit from the
//! leader.
//!
//! The agent sends its permits to a datagram socket in the data directory, and starts a watchdog if
//! none is reading it. The watchdog outlives the agent, so the next agent extends the same permits.
//! It exits when it has no permit left. A node without at-most-once tasks therefore has none.
//!
//! Invariant: the watchdog forgets a permit only after it has expired and the task has no running
//! container. A message can extend a permit, but never withdraws one.
//!
//! This file is the agent's side, and `process` is the watchdog's.

mod process;

use crate::options::{AgentConfig, EngineChoice};
use peer_core::view::RunPermit;
use peer_io_util::problems::ProblemReporter;
use peer_io_util::task;
use peer_model::problem::{ConditionKind, NodeProblem};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::process::Child;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

pub use process::run_watchdog;

/// The name of the socket in the data directory.
const SOCKET_FILE: &str = "watchdog.sock";
/// How often the agent repeats its permits, which also replaces a watchdog that was killed.
const RESEND_INTERVAL: Duration = Duration::from_secs(1);
/// How long the crash of a watchdog is reported, although another one has been started.
const CRASH_REPORT_TIME: Duration = Duration::from_secs(10);
const PERMITS_PER_MESSAGE: usize = 256;

/// The agent's link to its watchdog.
pub struct WatchdogLink {
    permits: watch::Sender<Vec<RunPermit>>,
}

impl WatchdogLink {
    /// Starts the task that sends the permits. The built-in engine ends with its agent, so it needs
    /// no watchdog.
    pub fn start(config: &AgentConfig, problems: ProblemReporter) -> Self {
        let (permits, updates) = watch::channel(Vec::new());
        if let EngineChoice::Docker(engine) = &config.engine {
            let sender = PermitSender {
                data_dir: config.data_dir.clone(),
                engine: engine.clone(),
                last_crash: watch::Sender::new(None),
            };
            task::spawn(sender.run(updates, problems));
        }

        Self { permits }
    }

    /// Replaces the permits that the watchdog enforces.
    pub fn update(&self, permits: Vec<RunPermit>) {
        let has_changed = *self.permits.borrow() != permits;
        if has_changed {
            self.permits.send_replace(permits);
        }
    }
}

/// An unsuccessful exit of a watchdog.
#[derive(Clone, Copy)]
struct Crash {
    at: Instant,
    status: ExitStatus,
}

/// Sends the permits, and starts the watchdogs that receive them.
struct PermitSender {
    data_dir: PathBuf,
    /// The socket of the engine.
    engine: PathBuf,
    last_crash: watch::Sender<Option<Crash>>,
}

impl PermitSender {
    /// Sends the permits after each change, and regularly, until the link is dropped.
    async fn run(self, mut updates: watch::Receiver<Vec<RunPermit>>, problems: ProblemReporter) {
        loop {
            let permits = updates.borrow_and_update().clone();
            problems.set(ConditionKind::WatchdogFailed, self.send(&permits));

            tokio::select! {
                changed = updates.changed() => {
                    if changed.is_err() {
                        return;
                    }
                }
                () = sleep(RESEND_INTERVAL), if !permits.is_empty() => {}
            }
        }
    }

    /// Sends `permits`. Returns a problem if a watchdog may not be enforcing them.
    fn send(&self, permits: &[RunPermit]) -> Option<NodeProblem> {
        if permits.is_empty() {
            return None;
        }

        for part in permits.chunks(PERMITS_PER_MESSAGE) {
            if let Err(error) = self.deliver(part) {
                let fix = "check that the data directory is writable, and that `peer watchdog` is \
                           not suspended";
                return Some(problem(&error.to_string(), fix));
            }
        }

        // A message to a new watchdog is accepted even if that process exits at once.
        let crash = (*self.last_crash.borrow())?;
        if crash.at.elapsed() >= CRASH_REPORT_TIME {
            return None;
        }
        Some(problem(
            &format!("the watchdog has ended with {}", crash.status),
            "check in the system's log what ends `peer watchdog`, such as a lack of memory",
        ))
    }

    /// Sends one message, and starts a watchdog first if none has the socket.
    fn deliver(&self, permits: &[RunPermit]) -> io::Result<()> {
        let message = serde_json::to_vec(permits)?;
        let directory = File::open(&self.data_dir)?;
        // The path of the data directory may be too long for a socket address.
        let path = if cfg!(target_os = "linux") {
            PathBuf::from(format!(
                "/proc/self/fd/{}/{SOCKET_FILE}",
                directory.as_raw_fd()
            ))
        } else {
            self.data_dir.join(SOCKET_FILE)
        };

        let sender = UnixDatagram::unbound()?;
        sender.set_nonblocking(true)?;
        match sender.send_to(&message, &path) {
            Ok(_) => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Err(error),
            // No watchdog is reading the socket.
            Err(_) => {}
        }

        let watchdog = spawn_watchdog(&path, &self.engine)?;
        task::spawn(record_crash(watchdog, self.last_crash.clone()));
        sender.send_to(&message, &path)?;
        Ok(())
    }
}

fn problem(reason: &str, fix: &str) -> NodeProblem {
    NodeProblem::warning(
        ConditionKind::WatchdogFailed,
        format!("nothing would stop its at-most-once tasks if the agent died: {reason}"),
        fix,
    )
}

/// Waits until `watchdog` exits, and records a failure.
async fn record_crash(mut watchdog: Child, last_crash: watch::Sender<Option<Crash>>) {
    if let Ok(status) = watchdog.wait().await
        && !status.success()
    {
        let at = Instant::now();
        last_crash.send_replace(Some(Crash { at, status }));
    }
}

/// Creates the socket, and starts a watchdog that has it as its standard input.
fn spawn_watchdog(path: &Path, engine: &Path) -> io::Result<Child> {
    // The file usually does not exist.
    let _ = fs::remove_file(path);
    let socket = UnixDatagram::bind(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;

    // On Linux, this path is valid even after an upgrade has replaced the file.
    let program = if cfg!(target_os = "linux") {
        PathBuf::from("/proc/self/exe")
    } else {
        std::env::current_exe()?
    };

    tokio::process::Command::new(program)
        .arg0("peer")
        .arg("watchdog")
        .arg(std::path::absolute(engine)?)
        // The watchdog outlives the agent, and does not need the token.
        .env_remove("PEER_TOKEN")
        .current_dir("/")
        .stdin(OwnedFd::from(socket))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
}

//! Guard against starting a stopped Docker Engine through socket activation.
//!
//! Docker's packages let systemd listen on the engine's socket. While the engine is stopped, a
//! connection is therefore not refused: it waits, and makes systemd start the engine. The agent
//! connects every few seconds, so an operator could not keep the engine stopped.
//!
//! A running `dockerd` has a copy of the listening socket, and closes it as the first step of its
//! shutdown. [`check`] looks for that copy in `/proc`.
//!
//! Connections are allowed until this process has seen `dockerd` with the socket, because some
//! systems start the engine only on demand. They are also allowed if `/proc` does not show the
//! descriptors of other users.

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::net::UnixStream;

/// The minimum time between two searches for an engine that is not running.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);
/// The flags of a listening socket in `/proc/net/unix`.
const LISTENING: &str = "00010000";

/// The state of each socket. All clients in this process share it.
static SOCKETS: Mutex<BTreeMap<PathBuf, Socket>> = Mutex::new(BTreeMap::new());

/// Checks that a connection to the engine's socket at `path` would not start a stopped engine. Call
/// it before each connection that [`connect`] does not make.
///
/// # Errors
/// Fails if the engine was running and has stopped, while systemd still listens.
pub fn check(path: &Path) -> io::Result<()> {
    // Reading `/proc` can be slow, so it works on a copy and does not block other clients.
    let before = sockets().get(path).cloned().unwrap_or_default();
    let mut socket = before.clone();
    let is_stopped = socket.detect_stopped_engine(path, Path::new("/proc"));

    // An unchanged copy must not overwrite the result of a concurrent check.
    if socket != before {
        sockets().insert(path.to_owned(), socket);
    }

    if is_stopped {
        return Err(io::Error::other("the engine is stopped"));
    }
    Ok(())
}

/// Connects to the engine's socket at `path`.
///
/// # Errors
/// Fails like [`check`], or if the connection fails.
pub async fn connect(path: &Path) -> io::Result<UnixStream> {
    check(path)?;
    UnixStream::connect(path).await
}

fn sockets() -> MutexGuard<'static, BTreeMap<PathBuf, Socket>> {
    SOCKETS.lock()
}

/// Distinguishes the successive files at one path.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FileId {
    inode: u64,
    changed_secs: i64,
    changed_nanos: i64,
}

/// The cached findings about one of the engine's socket paths.
#[derive(Clone, Default, PartialEq, Eq)]
struct Socket {
    file: Option<FileId>,
    /// The target of a link to the listening socket in `/proc`. `None` unless systemd has it.
    listener: Option<PathBuf>,
    /// The link in `/proc` to the engine's copy of the socket, when it was last seen.
    engine_descriptor: Option<PathBuf>,
    /// When a search last found no engine.
    missed_at: Option<Instant>,
}

impl Socket {
    /// Examines the socket at `path`, and caches the findings in `self`. Returns true if the engine
    /// has stopped. `procfs` is the directory `/proc`.
    fn detect_stopped_engine(&mut self, path: &Path, procfs: &Path) -> bool {
        // The connection reports a missing socket.
        let Ok(metadata) = fs::metadata(path) else {
            return false;
        };

        let file = FileId {
            inode: metadata.ino(),
            changed_secs: metadata.ctime(),
            changed_nanos: metadata.ctime_nsec(),
        };
        if self.file != Some(file) {
            self.file = Some(file);
            self.listener = find_listener(path, procfs).filter(|name| systemd_has(name, procfs));
        }

        // Without socket activation, a connection cannot start the engine.
        let Some(listener) = &self.listener else {
            return false;
        };

        // The engine still has the descriptor that was found last.
        let known = self.engine_descriptor.as_ref();
        if known.is_some_and(|link| points_to(link, listener)) {
            return false;
        }

        let is_search_due = self
            .missed_at
            .is_none_or(|at| at.elapsed() >= SEARCH_INTERVAL);
        if is_search_due {
            if let Some(descriptor) = find_engine_descriptor(listener, procfs) {
                self.engine_descriptor = Some(descriptor);
                self.missed_at = None;
                return false;
            }
            self.missed_at = Some(Instant::now());
        }

        // No engine has the socket now. It counts as stopped only if it was seen before.
        self.engine_descriptor.is_some()
    }
}

/// Returns the name of the socket that listens at `path`, such as `socket:[1234]`.
fn find_listener(path: &Path, procfs: &Path) -> Option<PathBuf> {
    let path = path.canonicalize().ok()?;
    let table = fs::read(procfs.join("net/unix")).ok()?;

    for line in String::from_utf8_lossy(&table).lines() {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [_, _, _, LISTENING, _, _, inode, bound] = fields[..] else {
            continue;
        };
        if fs::canonicalize(bound).is_ok_and(|bound| bound == path) {
            return Some(format!("socket:[{inode}]").into());
        }
    }
    None
}

fn systemd_has(listener: &Path, procfs: &Path) -> bool {
    find_descriptor(&procfs.join("1"), listener).is_some()
}

fn find_engine_descriptor(listener: &Path, procfs: &Path) -> Option<PathBuf> {
    let processes = fs::read_dir(procfs).ok()?.flatten();
    processes
        .map(|process| process.path())
        .filter(|process| fs::read(process.join("comm")).is_ok_and(|name| name == b"dockerd\n"))
        .find_map(|process| find_descriptor(&process, listener))
}

/// Returns the link to `listener` among the descriptors of `process`, a directory in `/proc`.
fn find_descriptor(process: &Path, listener: &Path) -> Option<PathBuf> {
    let descriptors = fs::read_dir(process.join("fd")).ok()?.flatten();
    descriptors
        .map(|descriptor| descriptor.path())
        .find(|link| points_to(link, listener))
}

fn points_to(link: &Path, target: &Path) -> bool {
    fs::read_link(link).is_ok_and(|actual| actual == target)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A directory that imitates `/proc`, and contains a file in place of the engine's socket.
    struct Machine {
        root: PathBuf,
        socket: Socket,
    }

    impl Machine {
        fn new(name: &str) -> Self {
            let root = std::env::temp_dir().join(format!("peer-{name}-{}", std::process::id()));
            fs::create_dir_all(root.join("net")).unwrap();

            let path = root.join("docker.sock");
            fs::write(&path, "").unwrap();
            let entry = format!("0: 2 0 {LISTENING} 0001 01 77 {}\n", path.display());
            fs::write(root.join("net/unix"), entry).unwrap();

            Self {
                root,
                socket: Socket::default(),
            }
        }

        /// Adds a process that has the listening socket.
        fn start(&self, pid: &str, name: &str) {
            let process = self.root.join(pid);
            fs::create_dir_all(process.join("fd")).unwrap();
            fs::write(process.join("comm"), format!("{name}\n")).unwrap();
            std::os::unix::fs::symlink("socket:[77]", process.join("fd/3")).unwrap();
        }

        fn stop(&self, pid: &str) {
            fs::remove_dir_all(self.root.join(pid)).unwrap();
        }

        /// Checks the socket as if [`SEARCH_INTERVAL`] had passed.
        fn detect_stopped_engine(&mut self) -> bool {
            self.socket.missed_at = None;
            let path = self.root.join("docker.sock");
            self.socket.detect_stopped_engine(&path, &self.root)
        }
    }

    impl Drop for Machine {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.root);
        }
    }

    #[test]
    fn activated_engine_counts_as_stopped_only_after_it_has_run() {
        let mut machine = Machine::new("activated-engine");
        machine.start("1", "systemd");
        assert!(!machine.detect_stopped_engine());

        machine.start("20", "dockerd");
        assert!(!machine.detect_stopped_engine());

        machine.stop("20");
        assert!(machine.detect_stopped_engine());

        machine.start("30", "dockerd");
        assert!(!machine.detect_stopped_engine());
    }

    #[test]
    fn engine_without_socket_activation_never_counts_as_stopped() {
        let mut machine = Machine::new("plain-engine");
        machine.start("20", "dockerd");
        assert!(!machine.detect_stopped_engine());

        machine.stop("20");
        assert!(!machine.detect_stopped_engine());
    }
}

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

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The minimum time between two searches for an engine that is not running.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);
/// The flags of a listening socket in `/proc/net/unix`.
const LISTENING: &str = "00010000";

/// The state of each socket. All clients in this process share it.
static SOCKETS: Mutex<BTreeMap<PathBuf, Socket>> = Mutex::new(BTreeMap::new());

/// Checks that a connection to the engine's socket at `path` would not start a stopped engine. Call
/// it before every connection.
///
/// # Errors
/// Fails if the engine was running and has stopped, while systemd still listens.
pub fn check(path: &Path) -> io::Result<()> {
    // The connection reports a missing socket.
    let Ok(metadata) = fs::metadata(path) else {
        return Ok(());
    };
    let file = FileId {
        inode: metadata.ino(),
        changed_secs: metadata.ctime(),
        changed_nanos: metadata.ctime_nsec(),
    };

    let mut sockets = SOCKETS.lock().unwrap_or_else(PoisonError::into_inner);
    let socket = sockets.entry(path.to_owned()).or_default();
    if socket.file != Some(file) {
        socket.file = Some(file);
        socket.listener = find_listener(path).filter(|name| systemd_has(name));
    }

    if socket.is_engine_stopped() {
        return Err(io::Error::other("the engine is stopped"));
    }
    Ok(())
}

/// Distinguishes the successive files at one path.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FileId {
    inode: u64,
    changed_secs: i64,
    changed_nanos: i64,
}

#[derive(Default)]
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
    fn is_engine_stopped(&mut self) -> bool {
        let Some(listener) = &self.listener else {
            return false;
        };
        let known = self.engine_descriptor.as_ref();
        if known.is_some_and(|link| points_to(link, listener)) {
            return false;
        }

        let is_search_due = self
            .missed_at
            .is_none_or(|at| at.elapsed() >= SEARCH_INTERVAL);
        if is_search_due {
            if let Some(descriptor) = find_engine_descriptor(listener) {
                self.engine_descriptor = Some(descriptor);
                self.missed_at = None;
                return false;
            }
            self.missed_at = Some(Instant::now());
        }

        self.engine_descriptor.is_some()
    }
}

/// Returns the name of the socket that listens at `path`, such as `socket:[1234]`.
fn find_listener(path: &Path) -> Option<PathBuf> {
    let path = path.canonicalize().ok()?;
    let table = fs::read("/proc/net/unix").ok()?;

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

fn systemd_has(listener: &Path) -> bool {
    find_descriptor(Path::new("/proc/1"), listener).is_some()
}

fn find_engine_descriptor(listener: &Path) -> Option<PathBuf> {
    let processes = fs::read_dir("/proc").ok()?.flatten();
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

//! Network namespaces.
//!
//! A socket stays in the namespace in which it was opened, and a child process starts in the
//! namespace of the thread that spawned it. A short-lived thread is therefore enough to work inside
//! another namespace.

use nix::sched::{CloneFlags, setns, unshare};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;

/// A handle to a network namespace. The namespace exists while any handle, process or socket refers
/// to it.
#[derive(Debug, Clone)]
pub struct Namespace(Arc<OwnedFd>);

impl Namespace {
    /// Returns the namespace of the calling thread.
    ///
    /// # Errors
    /// Fails if `/proc` is not mounted.
    pub fn current() -> io::Result<Self> {
        Self::open(Path::new("/proc/thread-self/ns/net"))
    }

    /// Returns the namespace that the file at `path` refers to.
    ///
    /// # Errors
    /// Fails if the file cannot be opened.
    pub fn open(path: &Path) -> io::Result<Self> {
        Ok(OwnedFd::from(File::open(path)?).into())
    }

    /// Creates an empty namespace.
    ///
    /// # Errors
    /// Fails without `CAP_SYS_ADMIN`.
    pub fn create() -> io::Result<Self> {
        on_new_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET)?;
            Self::current()
        })
    }

    /// Calls `work` on a new thread inside this namespace, and blocks until it returns. The thread
    /// is in the caller's tokio runtime, if there is one, so it can create asynchronous sockets.
    ///
    /// # Errors
    /// Fails without `CAP_SYS_ADMIN`, or with the error of `work`.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        let runtime = tokio::runtime::Handle::try_current().ok();
        on_new_thread(|| {
            setns(self, CloneFlags::CLONE_NEWNET)?;
            let _guard = runtime.as_ref().map(tokio::runtime::Handle::enter);
            work()
        })
    }
}

/// Calls `work` on a new thread and waits for it, so that the caller's namespace does not change.
fn on_new_thread<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, work)?;
        thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

impl From<OwnedFd> for Namespace {
    fn from(fd: OwnedFd) -> Self {
        Self(Arc::new(fd))
    }
}

impl AsFd for Namespace {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

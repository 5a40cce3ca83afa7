//! The threads of the HTTP proxy.
//!
//! Each has a runtime of its own. A client's connection, and the connections to replicas that serve
//! it, stay on one thread. On a runtime that moves tasks between threads, each request would take
//! half as much CPU time again, to wake another core and to move its data there.

use std::num::NonZeroUsize;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Handle, RuntimeFlavor};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// More threads would mostly contend for the route table's lock.
pub const MAX_THREADS: usize = 8;
/// How long the tasks of a thread get to reset their connections when the agent stops.
const STOP_GRACE: Duration = Duration::from_secs(1);

static THREADS: LazyLock<usize> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    cores.min(MAX_THREADS)
});

thread_local! {
    static INDEX: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// Returns the number of the proxy's thread that runs the caller, counted from 1. It is 0 on any
/// other.
pub fn current_index() -> usize {
    INDEX.get()
}

/// Runs the connections of HTTP clients.
pub struct ProxyThreads {
    /// They start with the first connection.
    runtimes: OnceLock<Vec<Handle>>,
    stop: CancellationToken,
}

impl ProxyThreads {
    /// The threads end after `stop` is cancelled.
    pub fn new(stop: CancellationToken) -> Arc<Self> {
        Arc::new(Self {
            runtimes: OnceLock::new(),
            stop,
        })
    }

    /// Moves `stream` to the thread with the fewest tasks, and serves it there in one of `tasks`.
    pub fn spawn<F>(
        &self,
        stream: TcpStream,
        tasks: &TaskTracker,
        serve: impl FnOnce(TcpStream) -> F,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let runtimes = self.runtimes.get_or_init(|| self.start());
        let Some(runtime) = runtimes
            .iter()
            .min_by_key(|it| it.metrics().num_alive_tasks())
        else {
            tasks.spawn(serve(stream));
            return;
        };

        let _context = runtime.enter();
        match stream.into_std().and_then(TcpStream::from_std) {
            Ok(stream) => drop(tasks.spawn(serve(stream))),
            Err(error) => tracing::warn!(%error, "cannot serve a connection"),
        }
    }

    /// Starts no thread if the caller's runtime has only one itself.
    fn start(&self) -> Vec<Handle> {
        if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
            return Vec::new();
        }

        let mut runtimes = Vec::new();
        for index in 1..=*THREADS {
            match start_thread(index, self.stop.clone()) {
                Ok(runtime) => runtimes.push(runtime),
                Err(error) => tracing::warn!(%error, "cannot start a thread of the proxy"),
            }
        }
        runtimes
    }
}

fn start_thread(index: usize, stop: CancellationToken) -> std::io::Result<Handle> {
    let (sender, receiver) = std::sync::mpsc::sync_channel(1);

    // A runtime must not be dropped inside another, so the thread creates its own.
    std::thread::Builder::new()
        .name("peer-proxy".to_owned())
        .spawn(move || {
            INDEX.set(index);
            match Builder::new_current_thread().enable_all().build() {
                Ok(runtime) => {
                    let _ = sender.send(Ok(runtime.handle().clone()));
                    runtime.block_on(async {
                        stop.cancelled().await;
                        tokio::time::sleep(STOP_GRACE).await;
                    });
                }
                Err(error) => drop(sender.send(Err(error))),
            }
        })?;

    receiver.recv().map_err(std::io::Error::other)?
}

//! The Tokio runtime of the event loop and the transport.
//!
//! Tokio has no task priorities, so a task waits for all tasks that became ready before it. Work
//! that must not wait for the API or the data plane therefore needs a separate runtime.
//!
//! The loop and the transport share their threads on purpose. With one thread each, the transports
//! of busy nodes fell behind while 100 agents formed a cluster on two cores, and joins timed out.

use anyhow::Context;
use tokio::runtime::{Builder, Handle, Runtime};

/// The event loop occupies at most one thread, which leaves one for the transport.
const THREADS: usize = 2;

/// A runtime with its own threads. Dropping it aborts its tasks without blocking.
pub struct ClusterRuntime {
    handle: Handle,
    /// `None` only during the drop.
    runtime: Option<Runtime>,
}

impl ClusterRuntime {
    /// Starts the threads.
    pub fn start() -> anyhow::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(THREADS)
            .thread_name("peer-cluster")
            .enable_all()
            .build()
            .context("cannot start the threads of the event loop")?;

        Ok(Self {
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }

    /// Returns the handle for spawning tasks.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for ClusterRuntime {
    fn drop(&mut self) {
        // The default drop blocks, which Tokio forbids inside another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

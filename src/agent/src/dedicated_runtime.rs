//! A Tokio runtime with one thread of its own.
//!
//! Tokio has no task priorities, so a task waits for all tasks that became ready before it. Work
//! that must not wait for the API or the data plane therefore needs a separate runtime.

use anyhow::Context;
use tokio::runtime::{Builder, Handle, Runtime};

/// A runtime with one worker thread. Dropping it aborts its tasks without blocking.
pub struct DedicatedRuntime {
    handle: Handle,
    /// `None` only during the drop.
    runtime: Option<Runtime>,
}

impl DedicatedRuntime {
    /// Starts the thread. `name` appears in tools such as `top`, which show 15 bytes of it.
    pub fn start(name: &str) -> anyhow::Result<Self> {
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name(name).enable_all().build();
        let runtime = runtime.with_context(|| format!("cannot start the thread {name}"))?;
        Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }

    /// Returns the handle for spawning tasks.
    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for DedicatedRuntime {
    fn drop(&mut self) {
        // The default drop blocks, which Tokio forbids inside another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

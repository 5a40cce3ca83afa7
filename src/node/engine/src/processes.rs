//! Detection of containers' exits without the engine.
//!
//! An engine that hangs or restarts reports an exit late. The kernel reports it at once, through a
//! file descriptor for the container's main process (see pidfd_open(2)).
//!
//! A container is not watched if this process cannot see its pid, as when the agent runs in a
//! container or the engine in a virtual machine.

use peer_model::engine::{EngineEvent, ObservedContainer};
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

/// Sends [`EngineEvent::ProcessExited`] for the containers of the latest list.
pub(super) struct ProcessWatcher {
    events: mpsc::Sender<EngineEvent>,
    /// The task that waits for each pid. `None` if the process cannot be watched.
    waiters: BTreeMap<i64, Option<AbortOnDropHandle<()>>>,
}

impl ProcessWatcher {
    pub fn new(events: mpsc::Sender<EngineEvent>) -> Self {
        Self {
            events,
            waiters: BTreeMap::new(),
        }
    }

    /// Watches the processes of `containers`, and no others.
    pub fn update(&mut self, containers: &[ObservedContainer]) {
        let mut previous = std::mem::take(&mut self.waiters);

        for container in containers {
            let Some(pid) = container.pid else { continue };

            // The containers of the demo engine share one process.
            if self.waiters.contains_key(&pid) {
                continue;
            }

            let waiter = previous
                .remove(&pid)
                .unwrap_or_else(|| self.spawn_waiter(container, pid));
            self.waiters.insert(pid, waiter);
        }
    }

    fn spawn_waiter(
        &self,
        container: &ObservedContainer,
        pid: i64,
    ) -> Option<AbortOnDropHandle<()>> {
        let process = open_process(pid)?;

        // In another pid namespace, the number belongs to an unrelated process.
        let cgroups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
        if !cgroups.contains(&container.id) {
            return None;
        }

        let task = container.task;
        let events = self.events.clone();
        let waiter = peer_io_util::task::spawn(async move {
            if wait_for_exit(process).await.is_ok() {
                // Fails only if the agent has exited.
                let _ = events.send(EngineEvent::ProcessExited { task, pid }).await;
            }
        });
        Some(AbortOnDropHandle::new(waiter))
    }
}

#[allow(
    deprecated,
    reason = "an OwnedFd stays open, and the replacement needs unsafe code"
)]
async fn wait_for_exit(process: OwnedFd) -> std::io::Result<()> {
    let process = AsyncFd::with_interest(process, Interest::READABLE)?;
    process.readable().await.map(drop)
}

#[cfg(target_os = "linux")]
fn open_process(pid: i64) -> Option<OwnedFd> {
    use rustix::process::{Pid, PidfdFlags, pidfd_open};

    let pid = i32::try_from(pid).ok().filter(|pid| *pid > 0)?;
    pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok()
}

#[cfg(not(target_os = "linux"))]
fn open_process(_pid: i64) -> Option<OwnedFd> {
    None
}

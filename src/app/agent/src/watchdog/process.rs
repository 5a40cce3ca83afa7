//! The watchdog's process. It stops at-most-once tasks even if the agent is dead or frozen.
//!
//! Such a task may run only until the deadline in its run permit. The agent sends each new permit
//! to a datagram socket, which is this process's standard input.

use futures_util::future::join_all;
use peer_core::view::RunPermit;
use peer_engine::DockerEngine;
use peer_io_util::clock::Clock;
use peer_io_util::task;
use peer_model::ids::TaskId;
use peer_model::limits::WATCHDOG_DELAY;
use peer_model::time::MonoTime;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// How often the watchdog reads the clock. A longer timer would not cover a suspend.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The watchdog exits after this long without a permit or a message.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The watchdog gives up on an engine that is still unreachable this long after an expiry.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(3_600);
const MAX_MESSAGE_BYTES: usize = 64 * 1024;

/// Runs the watchdog for the engine with the socket `engine`, until it has no permit left.
///
/// # Errors
/// Fails if the process was not started by an agent.
pub fn run_watchdog(engine: &Path) -> io::Result<()> {
    let socket = UnixDatagram::from(io::stdin().as_fd().try_clone_to_owned()?);
    socket
        .local_addr()
        .map_err(|_| io::Error::other("only the agent can start the watchdog: run `peer start`"))?;
    socket.set_nonblocking(true)?;

    // Signals from the agent's terminal must not reach the watchdog.
    rustix::process::setsid()?;

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(receive_permits(socket, DockerEngine::new(engine)))
}

/// Keeps one guard for each task with a permit. Returns when it is idle and has no guard left.
async fn receive_permits(socket: UnixDatagram, engine: DockerEngine) -> io::Result<()> {
    let socket = tokio::net::UnixDatagram::from_std(socket)?;
    let mut buffer = vec![0; MAX_MESSAGE_BYTES];
    let mut guards: BTreeMap<TaskId, Guard> = BTreeMap::new();

    loop {
        let received = timeout(IDLE_TIMEOUT, socket.recv(&mut buffer)).await;
        guards.retain(|_, guard| !guard.task.is_finished());
        let Ok(length) = received else {
            if guards.is_empty() {
                return Ok(());
            }
            continue;
        };

        let permits: Vec<RunPermit> =
            serde_json::from_slice(&buffer[..length?]).unwrap_or_default();
        for permit in permits {
            let guard = guards
                .entry(permit.task)
                .or_insert_with(|| Guard::start(&engine, permit));
            guard.extend(permit);
        }
    }
}

/// The enforcement of one task's permit.
struct Guard {
    permit: watch::Sender<RunPermit>,
    task: JoinHandle<()>,
}

impl Guard {
    /// Starts to enforce `permit` in the background.
    fn start(engine: &DockerEngine, permit: RunPermit) -> Self {
        let (sender, latest) = watch::channel(permit);
        Self {
            permit: sender,
            task: task::spawn(enforce(engine.clone(), latest)),
        }
    }

    /// Replaces the permit, unless the new one expires earlier.
    fn extend(&self, permit: RunPermit) {
        let is_current = permit.expires_us >= self.permit.borrow().expires_us;
        if is_current {
            self.permit.send_replace(permit);
        }
    }
}

/// Stops the task whenever its latest permit has expired. Returns once nothing is left to stop.
async fn enforce(engine: DockerEngine, latest: watch::Receiver<RunPermit>) {
    let clock = Clock::new();

    loop {
        sleep(CHECK_INTERVAL).await;
        let permit = *latest.borrow();
        let overdue = clock.now().mono.since(MonoTime(permit.expires_us));

        // Many programs quit at once on a second stop signal. If the agent has sent one, only the
        // kill at the end of the grace period is left to enforce.
        let (wait, grace) = if permit.is_stopping {
            (WATCHDOG_DELAY + permit.stop_grace, Duration::ZERO)
        } else {
            (WATCHDOG_DELAY, permit.stop_grace)
        };
        if overdue < wait {
            continue;
        }

        let listed = engine.running_containers_of(permit.task).await;
        // A container in the list may have started under a new permit.
        if *latest.borrow() != permit {
            continue;
        }

        match listed {
            Ok(containers) if containers.is_empty() => return,
            Ok(containers) => {
                // After a failure, the next round lists the container again.
                let stops = containers.iter().map(|id| engine.stop_container(id, grace));
                join_all(stops).await;
            }
            Err(_) if overdue >= ENGINE_TIMEOUT => return,
            Err(_) => {}
        }
    }
}

//! The entry point of the network daemon, which prepares the process and starts the main loop.

use super::run;
use crate::Context;
use crate::process::Resources;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use tokio::net::UnixStream;
use tokio::runtime::Builder;
use tokio::sync::mpsc;

/// The number of warnings that are kept while no agent is connected.
const MAX_WARNINGS: usize = 64;

/// Runs the network daemon until its data directory is deleted. Standard input must be the socket
/// that [`crate::RouterHandle::start`] passes.
///
/// # Errors
/// Fails if the process was not started by an agent, or cannot open its sockets.
pub fn run_daemon() -> io::Result<()> {
    let stdin = std::os::unix::net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    stdin.local_addr().map_err(|_| {
        io::Error::other("only the agent can start the network daemon: run `peer start`")
    })?;

    // Signals from the agent's terminal must not reach the daemon.
    rustix::process::setsid()
        .map_err(io::Error::from)
        .context("cannot start a session")?;
    let _ = rustix::thread::set_name(c"peer-net");
    raise_descriptor_limit();
    abort_on_panic();
    let warnings = capture_warnings();

    let responder = Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("peer-responder")
        .enable_all()
        .build()?;
    let runtime = Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let (resources, settings) = Resources::receive(&mut UnixStream::from_std(stdin)?).await?;
        run(
            Arc::new(resources),
            settings,
            warnings,
            responder.handle().clone(),
        )
        .await
    })
}

/// Forwarded DNS queries and held ports can use more descriptors than the usual soft limit allows.
fn raise_descriptor_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        ..limit
    };
    let _ = setrlimit(Resource::Nofile, raised);
}

/// The agent restarts a process that has exited, but would not notice a task that has panicked.
fn abort_on_panic() {
    let print_panic = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print_panic(panic);
        std::process::abort();
    }));
}

/// Sets up logging, and returns the queue of the logged lines. The agent writes them to its log.
fn capture_warnings() -> mpsc::Receiver<String> {
    let (sender, warnings) = mpsc::channel(MAX_WARNINGS);
    let _ = tracing_subscriber::fmt()
        .with_max_level(tracing::Level::WARN)
        .with_ansi(false)
        .without_time()
        .with_level(false)
        .with_target(false)
        .with_writer(move || WarningWriter(sender.clone()))
        .try_init();
    warnings
}

/// Queues each line of the daemon's log for the agent.
struct WarningWriter(mpsc::Sender<String>);

impl io::Write for WarningWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        // The line is dropped if the queue is full.
        let text = String::from_utf8_lossy(line).trim().to_owned();
        let _ = self.0.try_send(text);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

//! A client that writes to every running container of the service.
//!
//! It reaches the containers through the sockets of the engines, so a partition does not stop it.
//! If two containers could write at the same time, the history would show that.

use super::{Commit, History, Program, SERVICE, Session, TIMEOUT};
use crate::process::search_path;
use crate::{Lab, http, wait_until};
use anyhow::{Context, Result};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The pause between two rows.
const THINK_TIME: Duration = Duration::from_millis(20);
/// The pause between two attempts to connect.
const RETRY_DELAY: Duration = Duration::from_millis(150);

/// Writes numbered rows until it is dropped.
pub struct Client {
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    history: Mutex<History>,
    is_stopped: AtomicBool,
}

impl Shared {
    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::Relaxed)
    }
}

impl Client {
    /// Starts one thread for each node.
    pub fn start(lab: &Lab, program: Program) -> Self {
        let shared = Arc::new(Shared::default());

        for node in 1..=lab.config.nodes {
            let writer = NodeWriter {
                node,
                socket: lab.engine_socket(node),
                program,
                shared: Arc::clone(&shared),
            };
            std::thread::spawn(move || writer.run());
        }
        Self { shared }
    }

    /// Returns the commits so far.
    pub fn history(&self) -> History {
        self.shared.history().clone()
    }

    /// Waits for a new commit on a node that `accepts`, and returns that node.
    pub fn wait_for_commit(&self, accepts: impl Fn(usize) -> bool) -> Result<usize> {
        let started_at = Instant::now();
        let mut found = None;

        wait_until("a row is committed", TIMEOUT, || {
            let history = self.shared.history();
            let sessions = history.sessions.iter();
            found = sessions
                .filter(|session| session.last().at > started_at)
                .map(|session| session.node)
                .find(|node| accepts(*node));
            found.is_some()
        })?;
        found.context("no row was committed")
    }
}

impl Drop for Client {
    /// Does not join the threads, because one may wait for a container until the lab ends.
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
    }
}

/// The part of the client that writes to the containers of one node.
struct NodeWriter {
    node: usize,
    socket: PathBuf,
    program: Program,
    shared: Arc<Shared>,
}

impl NodeWriter {
    fn run(&self) {
        while !self.shared.is_stopped() {
            // Failures are normal: the node may be off, or the program may still be starting.
            if let Ok(mut process) = self.connect() {
                let _ = self.write_rows(&mut process);
                let _ = process.kill();
                let _ = process.wait();
            }
            std::thread::sleep(RETRY_DELAY);
        }
    }

    /// Starts the program's client in a running container.
    fn connect(&self) -> Result<Child> {
        let filters = json!({"label": [format!("com.docker.swarm.service.name={SERVICE}")]});
        let filters = utf8_percent_encode(&filters.to_string(), NON_ALPHANUMERIC).to_string();
        let path = format!("/containers/json?filters={filters}");
        let containers = http::request_json(&self.socket, "GET", &path, None)?;
        let id = containers[0]["Id"].as_str().context("no container runs")?;

        let process = Command::new("docker")
            .args(["exec", "-i", id, "sh", "-c", self.program.client()])
            .env("PATH", search_path())
            .env("DOCKER_HOST", format!("unix://{}", self.socket.display()))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        Ok(process)
    }

    /// Records one session, which ends with the first failure.
    fn write_rows(&self, process: &mut Child) -> Result<()> {
        let mut input = process.stdin.take().context("no input")?;
        let mut replies = BufReader::new(process.stdout.take().context("no output")?).lines();
        writeln!(input, "{}", self.program.prelude())?;

        let mut session_index = None;
        while !self.shared.is_stopped() {
            writeln!(input, "{}", self.program.insert())?;
            let row = replies.next().context("the client has exited")??.parse()?;

            session_index = Some(self.record(session_index, row));
            std::thread::sleep(THINK_TIME);
        }
        Ok(())
    }

    /// Adds a commit to the session with this index, or to a new one. Returns the session's index.
    fn record(&self, session_index: Option<usize>, row: u64) -> usize {
        let sessions = &mut self.shared.history().sessions;
        let commit = Commit {
            row,
            at: Instant::now(),
        };

        if let Some(index) = session_index {
            sessions[index].commits.push(commit);
            return index;
        }

        sessions.push(Session {
            node: self.node,
            commits: vec![commit],
        });
        sessions.len() - 1
    }
}

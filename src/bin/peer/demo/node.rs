//! A demo node: an agent that runs as a `peer start` child process.

use super::addresses::{address, free_udp_port};
use anyhow::{Context, bail};
use peer_agent::JoinTarget;
use peer_cli::Client;
use rustix::process::{Pid, Signal};
use std::fs::File;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::process::{Child, ChildStdin, Command};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// How long to wait for a started agent to respond.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Number of log lines to show when an agent fails to start.
const LOG_LINES: usize = 10;

/// Notification that a node's process has exited.
pub struct NodeExit {
    /// Zero-based index of the node.
    pub index: usize,
    /// Exit status of the process.
    pub status: ExitStatus,
}

impl NodeExit {
    /// Returns true if a signal terminated the process.
    pub fn was_killed(&self) -> bool {
        self.status.signal().is_some()
    }
}

/// Configuration of a demo node, and its process once it has been started.
pub struct Node {
    index: usize,
    /// Hostname, such as `node1`.
    pub name: String,
    /// The loopback address on which the node listens and publishes ports.
    pub ip: IpAddr,
    listen: SocketAddr,
    /// The agent's data directory.
    dir: PathBuf,
    /// Value of `--engine`.
    engine: String,
    /// Value of `--dashboard`.
    dashboard: Option<String>,
    /// Log file. It is outside the node's data directory, which the agent may delete when it exits.
    log: PathBuf,
    exits: mpsc::UnboundedSender<NodeExit>,
    process: Option<Process>,
}

/// A started agent process.
struct Process {
    pid: u32,
    /// The agent's stdin. The pipe closes when the demo exits for any reason, which stops the
    /// agent.
    _stdin: Option<ChildStdin>,
    /// Cancelling this token kills the process.
    kill: CancellationToken,
    /// The task that owns the child. It finishes when the process has exited.
    monitor: JoinHandle<()>,
}

impl Node {
    /// Configures node `index` under the demo directory `dir`, without starting it. Process exits
    /// are reported on `exits`.
    pub fn new(
        index: usize,
        dir: &Path,
        engine: &str,
        dashboard: Option<String>,
        exits: mpsc::UnboundedSender<NodeExit>,
    ) -> anyhow::Result<Self> {
        let name = format!("node{}", index + 1);
        let ip = address(index + 1);
        let listen = SocketAddr::new(ip, free_udp_port(ip)?);

        Ok(Self {
            index,
            ip,
            listen,
            dir: dir.join(&name),
            engine: engine.to_owned(),
            dashboard,
            log: dir.join(format!("{name}.log")),
            name,
            exits,
            process: None,
        })
    }

    /// Returns the path of the agent's API socket.
    pub fn socket(&self) -> PathBuf {
        self.dir.join("peer.sock")
    }

    /// Returns a client for the agent's API.
    pub fn client(&self) -> Client {
        Client::new(self.socket())
    }

    /// Returns the process id while the agent runs. After it exits, the id may belong to an
    /// unrelated process.
    pub fn pid(&self) -> Option<u32> {
        self.process
            .as_ref()
            .filter(|process| !process.monitor.is_finished())
            .map(|process| process.pid)
    }

    /// Returns the address that other nodes pass to `--join`.
    pub fn join_addr(&self) -> String {
        self.listen.to_string()
    }

    /// Starts the agent and waits until it responds.
    pub async fn start(&mut self, join: Option<&JoinTarget>) -> anyhow::Result<()> {
        let log = File::options().create(true).append(true).open(&self.log)?;

        // Use a separate process group, so that Ctrl-C reaches only the demo process.
        let child = self
            .start_command(join)?
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("starting an agent")?;
        self.process = Some(Process::watch(child, self.index, self.exits.clone())?);

        self.wait_until_ready()
            .await
            .with_context(|| self.name.clone())
    }

    /// Returns the `peer start` command for this node.
    fn start_command(&self, join: Option<&JoinTarget>) -> anyhow::Result<Command> {
        let listen = self.listen.to_string();

        let mut command = Command::new(std::env::current_exe()?);
        command.args(["start", "--until-eof"]);
        command.args(["--engine", &self.engine]);
        command.args(["--hostname", &self.name]);
        command.arg("--data-dir").arg(&self.dir);
        command.arg("--socket").arg(self.socket());
        command.args(["--listen-addr", &listen]);
        command.args(["--advertise-addr", &listen]);
        command.args(["--publish-addr", &self.ip.to_string()]);
        command.args(["--mesh", "userspace"]);

        if let Some(dashboard) = &self.dashboard {
            command.args(["--dashboard", dashboard]);
        }
        if let Some(target) = join {
            command.args(["--join", &target.host]);
            command.env("PEER_TOKEN", &target.token);
        }
        Ok(command)
    }

    /// Restarts a killed agent. It loads its identity from its data directory.
    pub async fn restart(&mut self) -> anyhow::Result<()> {
        self.start(None).await
    }

    async fn wait_until_ready(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        while self.client().get_text("/peer/status").await.is_err() {
            if self.pid().is_none() {
                bail!("the agent exited:\n{}", self.log_tail());
            }
            if Instant::now() > deadline {
                bail!("the agent is not responding:\n{}", self.log_tail());
            }

            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn log_tail(&self) -> String {
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
    }

    /// Kills the agent. No graceful shutdown is needed, because its state is about to be deleted.
    pub async fn kill(&mut self) {
        if let Some(process) = self.process.take() {
            process.kill.cancel();
            // The monitor task cannot fail.
            let _ = process.monitor.await;
        }
    }
}

/// Sends a signal to a process.
pub fn signal(pid: u32, signal: Signal) -> anyhow::Result<()> {
    let pid = i32::try_from(pid)
        .ok()
        .and_then(Pid::from_raw)
        .context("invalid process id")?;
    Ok(rustix::process::kill_process(pid, signal)?)
}

impl Process {
    /// Starts the task that monitors `child`. It reports any exit that `kill` did not request.
    fn watch(
        mut child: Child,
        index: usize,
        exits: mpsc::UnboundedSender<NodeExit>,
    ) -> anyhow::Result<Self> {
        let pid = child.id().context("the agent exited immediately")?;
        let stdin = child.stdin.take();

        let kill = CancellationToken::new();
        let kill_requested = kill.clone();
        let monitor = tokio::spawn(async move {
            tokio::select! {
                status = child.wait() => {
                    if let Ok(status) = status {
                        // The receiver may be gone while the demo shuts down.
                        let _ = exits.send(NodeExit { index, status });
                    }
                }
                // Killing fails only if the agent has already exited.
                () = kill_requested.cancelled() => drop(child.kill().await),
            }
        });

        Ok(Self {
            pid,
            _stdin: stdin,
            kill,
            monitor,
        })
    }
}

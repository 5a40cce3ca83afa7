//! A demo node: an agent that runs as a `peer start` child process.

use anyhow::{Context, bail};
use peer_cli::Client;
use peer_demo::{address, free_udp_port};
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
    dir: PathBuf,
    engine: String,
    /// Value of `--dashboard`.
    dashboard: Option<String>,
    /// Log file. It is outside the node's data directory, which the agent may delete when it exits.
    log: PathBuf,
    exits: mpsc::UnboundedSender<NodeExit>,
    process: Option<Process>,
}

struct Process {
    pid: u32,
    /// The agent's stdin. The pipe closes when the demo exits for any reason, which stops the
    /// agent.
    _stdin: Option<ChildStdin>,
    kill: CancellationToken,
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
        let (dir, log) = (dir.join(&name), dir.join(format!("{name}.log")));
        Ok(Self {
            index,
            name,
            ip,
            listen,
            dir,
            engine: engine.to_owned(),
            dashboard,
            log,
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

    /// Starts the agent and waits until it responds. `join` is the host and token of the cluster to
    /// join.
    pub async fn start(&mut self, join: Option<(&str, &str)>) -> anyhow::Result<()> {
        let log = File::options().create(true).append(true).open(&self.log)?;
        let mut command = Command::new(std::env::current_exe()?);
        command.args([
            "start",
            "--until-eof",
            "--engine",
            &self.engine,
            "--hostname",
            &self.name,
        ]);
        command
            .arg("--data-dir")
            .arg(&self.dir)
            .arg("--socket")
            .arg(self.socket());
        for flag in ["--listen-addr", "--advertise-addr"] {
            command.args([flag, &self.listen.to_string()]);
        }
        command.args([
            "--publish-addr",
            &self.ip.to_string(),
            "--mesh",
            "userspace",
        ]);
        if let Some(dashboard) = &self.dashboard {
            command.args(["--dashboard", dashboard]);
        }
        if let Some((host, token)) = join {
            command.args(["--join", host]).env("PEER_TOKEN", token);
        }
        // Use a separate process group, so that Ctrl-C reaches only the demo process.
        command
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(log.try_clone()?)
            .stderr(log);
        let child = command.spawn().context("starting an agent")?;
        self.process = Some(Process::watch(child, self.index, self.exits.clone())?);
        self.wait_until_ready()
            .await
            .with_context(|| self.name.clone())
    }

    /// Restarts a killed agent. It loads its identity from its data directory.
    pub async fn restart(&mut self) -> anyhow::Result<()> {
        self.start(None).await
    }

    async fn wait_until_ready(&self) -> anyhow::Result<()> {
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        while self.client().get_text("/peer/status").await.is_err() {
            let exited = self
                .process
                .as_ref()
                .is_none_or(|process| process.monitor.is_finished());
            if exited || Instant::now() > deadline {
                let log = std::fs::read_to_string(&self.log).unwrap_or_default();
                let lines: Vec<&str> = log.lines().collect();
                let tail = lines[lines.len().saturating_sub(LOG_LINES)..].join("\n");
                bail!(
                    "the agent {}:\n{tail}",
                    if exited {
                        "exited"
                    } else {
                        "is not responding"
                    }
                );
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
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

impl Process {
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

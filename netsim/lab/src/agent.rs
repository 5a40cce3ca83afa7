//! Control of the lab's agents, of the `peer` client, and of each node's simulated power supply.

use super::http::request;
use super::process::{
    MARKER_ENV, kill, running_pid, search_path, sh, sh_ok, shell, write_pid_file,
};
use super::wait_until;
use super::{Lab, STARTUP_TIMEOUT, address, namespace};
use anyhow::{Context, Result, bail, ensure};
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::PoisonError;

/// Resources that one agent uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AgentUsage {
    /// Resident memory in MiB.
    pub resident_mib: u64,
    /// Number of open file descriptors.
    pub open_files: u64,
    /// Size of the data directory in KiB.
    pub disk_kib: u64,
}

impl fmt::Display for AgentUsage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            resident_mib,
            open_files,
            disk_kib,
        } = self;
        write!(
            f,
            "{resident_mib} MiB, {open_files} open files, {disk_kib} KiB on disk"
        )
    }
}

impl Lab {
    /// Starts an agent and waits until it responds. With a token, the agent joins the cluster of
    /// node 1. Without a token, the agent resumes from its data directory or creates a cluster.
    pub fn start_agent(&self, node: usize, token: Option<&str>) -> Result<()> {
        let mut command = self.agent_command(node)?;
        if let Some(token) = token {
            command
                .args(["--join", &address(1)])
                .env("PEER_TOKEN", token);
        }

        self.run_agent(node, command, || self.reports_status(node))
    }

    /// Starts a member's agent with its API on TCP port 2376.
    pub fn start_agent_with_tcp_api(&self, node: usize) -> Result<()> {
        let mut command = self.agent_command(node)?;
        command.args(["--api", &format!("tcp://{}:2376", address(node))]);

        self.run_agent(node, command, || self.reports_status(node))
    }

    /// Starts an agent that creates a cluster from a backup with the passphrase in a file.
    pub fn start_agent_from_backup(
        &self,
        node: usize,
        backup: &Path,
        passphrase: &Path,
    ) -> Result<()> {
        let mut command = self.agent_command(node)?;
        command
            .arg("--restore")
            .arg(backup)
            .arg("--restore-passphrase-file")
            .arg(passphrase);

        self.run_agent(node, command, || self.reports_status(node))
    }

    /// Starts an agent that creates a cluster from its backup in the restic repository at `url`.
    pub fn start_agent_from_repository(
        &self,
        node: usize,
        url: &str,
        password: &Path,
    ) -> Result<()> {
        let mut command = self.agent_command(node)?;
        command
            .args(["--restore-repo", url, "--restore-password-file"])
            .arg(password);

        self.run_agent(node, command, || self.reports_status(node))
    }

    /// Turns a node into a fresh machine: kills its agent and its network daemon, and deletes its
    /// data directory, containers, networks and volumes. The engine keeps its images.
    pub fn wipe(&self, node: usize) -> Result<()> {
        self.kill_agent(node)?;
        self.kill_network_daemon(node)?;
        fs::remove_dir_all(self.agent_data_dir(node))?;

        let script = "docker ps -aq | xargs -r docker rm -f && docker network prune -f \
            && docker volume ls -q | xargs -r docker volume rm";
        let output = self.exec(node, &["sh", "-c", script].map(str::to_owned))?;
        ensure!(
            output.status.success(),
            "cannot wipe node {node}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }

    /// Starts an agent that belongs to no cluster. `POST /swarm/init` or `/swarm/join` on its
    /// socket makes it a member.
    pub fn start_agent_on_standby(&self, node: usize) -> Result<()> {
        let mut command = self.agent_command(node)?;
        command.arg("--standby");

        self.run_agent(node, command, || {
            request(&self.socket(node), "GET", "/_ping", None).is_ok()
        })
    }

    /// Starts a member's agent without `--advertise-addr`, and discards its saved options.
    pub fn start_agent_with_detected_address(&self, node: usize) -> Result<()> {
        let command = self.agent_command_without_address(node)?;
        fs::remove_file(self.agent_data_dir(node).join("settings.json"))?;

        self.run_agent(node, command, || self.reports_status(node))
    }

    /// Returns true if `peer status` succeeds against the node's agent.
    fn reports_status(&self, node: usize) -> bool {
        self.peer(node, &["status"])
            .is_ok_and(|output| output.status.success())
    }

    /// Builds the command that starts an agent. Its output goes to [`Lab::log_file`].
    fn agent_command(&self, node: usize) -> Result<Command> {
        let mut command = self.agent_command_without_address(node)?;
        command.args(["--advertise-addr", &address(node)]);
        Ok(command)
    }

    fn agent_command_without_address(&self, node: usize) -> Result<Command> {
        let peer = self.agent_binary(node)?;
        if self.is_agent_running(node) {
            bail!("the agent of node {node} is already running");
        }

        let log = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.log_file(node))?;

        let mut command = self.marked_command("ip");
        command
            .args(["netns", "exec", &namespace(node)])
            .args(["sh", "-c", r#"mount --bind "$0" /srv && exec setsid "$@""#])
            .arg(self.host_directory(node))
            .arg(peer)
            .arg("start");
        command
            .arg("--data-dir")
            .arg(self.agent_data_dir(node))
            .arg("--socket")
            .arg(self.socket(node));
        command
            .arg("--engine")
            .arg(format!("unix://{}", self.engine_socket(node).display()));
        command.args(["--hostname", &format!("node{node}")]);

        // The agent persists this setting, so a later start without the flag keeps the setting.
        if let Some(mesh) = &self.agents.mesh {
            command.args(["--mesh", mesh]);
        }
        if self.agents.traced {
            command.arg("--trace-file").arg(self.trace_file(node));
        }
        if self.agents.adjustable_clocks {
            command.envs(self.clock_env(node));
        }

        command.stdout(log.try_clone()?).stderr(log);
        Ok(command)
    }

    /// Returns the binary of the node's next start.
    pub(super) fn agent_binary(&self, node: usize) -> Result<PathBuf> {
        let overrides = self
            .agents
            .binary_overrides
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        overrides
            .get(&node)
            .or(self.config.peer.as_ref())
            .cloned()
            .context("this lab has no agents")
    }

    /// Sets the binary of the node's next start.
    pub fn install(&self, node: usize, binary: &std::path::Path) {
        self.agents
            .binary_overrides
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(node, binary.to_owned());
    }

    /// Starts an agent that is already a cluster member, without waiting for it.
    pub fn spawn_agent(&self, node: usize) -> Result<()> {
        let command = self.agent_command(node)?;
        self.spawn_agent_process(node, command)
    }

    fn spawn_agent_process(&self, node: usize, mut command: Command) -> Result<()> {
        // `ip netns exec` and `setsid` exec the agent, so the child's pid is the agent's pid.
        let child = command.spawn()?;
        write_pid_file(&self.agent_pid_file(node), child.id())?;
        self.add_to_cpu_group(node, child.id())
    }

    /// Starts an agent and waits until `responds` returns true. Fails if the agent exits.
    fn run_agent(&self, node: usize, command: Command, responds: impl Fn() -> bool) -> Result<()> {
        self.spawn_agent_process(node, command)?;

        wait_until(
            &format!("the agent of node {node} responds"),
            STARTUP_TIMEOUT,
            || responds() || !self.is_agent_running(node),
        )?;

        if !self.is_agent_running(node) {
            let log = fs::read_to_string(self.log_file(node)).unwrap_or_default();
            bail!(
                "the agent of node {node} exited: {}",
                log.lines().last().unwrap_or("(empty log)")
            );
        }
        Ok(())
    }

    /// Sends SIGKILL to the agent and waits for it to exit. The engine and the network daemon keep
    /// running.
    pub fn kill_agent(&self, node: usize) -> Result<()> {
        kill(&self.agent_pid_file(node), "KILL")
            .with_context(|| format!("the agent of node {node}"))
    }

    /// Sends SIGTERM to the agent and waits for it to exit.
    pub fn stop_agent(&self, node: usize) -> Result<()> {
        kill(&self.agent_pid_file(node), "TERM")
            .with_context(|| format!("the agent of node {node}"))
    }

    /// Sends a signal, such as `STOP` or `CONT`, to the agent.
    pub fn signal_agent(&self, node: usize, signal: &str) -> Result<()> {
        sh(&format!("kill -{signal} {}", self.agent_pid(node)?))
    }

    /// Returns the path of the agent's trace, which covers all of its generations. The file exists
    /// only if [`AgentOptions::traced`](super::AgentOptions::traced) is set.
    pub fn trace_file(&self, node: usize) -> PathBuf {
        self.node_dir(node).join("trace.jsonl")
    }

    /// Returns the path of the agent's log.
    pub fn log_file(&self, node: usize) -> PathBuf {
        self.node_dir(node).join("peer.log")
    }

    /// Returns the pid of the node's network daemon (`peer net`), if it is running. The daemon
    /// detaches from the agent, so the lab finds it by its network namespace.
    pub fn network_daemon_pid(&self, node: usize) -> Option<u32> {
        let output = shell(&format!("ip netns pids {}", namespace(node))).ok()?;
        String::from_utf8_lossy(&output.stdout)
            .lines()
            .filter_map(|line| line.parse().ok())
            .find(|pid| is_network_daemon(*pid))
    }

    /// Sends SIGKILL to the node's network daemon, if it is running, and waits for it to exit. A
    /// running agent then starts a new daemon.
    pub fn kill_network_daemon(&self, node: usize) -> Result<()> {
        let Some(pid) = self.network_daemon_pid(node) else {
            return Ok(());
        };

        sh(&format!("kill -KILL {pid}"))?;
        wait_until(
            &format!("process {pid} has exited"),
            STARTUP_TIMEOUT,
            || self.network_daemon_pid(node) != Some(pid),
        )
    }

    /// Returns the pids of the node's agent and network daemon, if they are running.
    pub fn peer_pids(&self, node: usize) -> Vec<u32> {
        let agent = running_pid(&self.agent_pid_file(node));
        let daemon = self.network_daemon_pid(node);
        [agent, daemon].into_iter().flatten().collect()
    }

    /// Simulates a power cut: takes the link down and kills the agent, the network daemon, the
    /// engine and the containers.
    pub fn power_off(&self, node: usize) -> Result<()> {
        self.set_link(node, false)?;

        if let Ok(pid) = self.agent_pid(node) {
            self.kill_agent(node)?;

            // The agent's children, such as `btrfs receive`, are in its session. Usually it has none.
            sh_ok(&format!("kill -KILL $(ps -o pid= --sid {pid})"));
        }
        self.kill_network_daemon(node)?;
        self.kill_engine(node)
    }

    /// Restores power: brings the link up and starts the engine and the agent with their existing
    /// data.
    pub fn power_on(&self, node: usize) -> Result<()> {
        self.set_link(node, true)?;
        self.start_engine(node)?;
        if self.config.peer.is_some() {
            self.start_agent(node, None)?;
        }
        Ok(())
    }

    /// Returns true if the node's agent process is running.
    pub fn is_agent_running(&self, node: usize) -> bool {
        running_pid(&self.agent_pid_file(node)).is_some()
    }

    /// Returns the agent's data directory.
    pub fn agent_data_dir(&self, node: usize) -> PathBuf {
        self.node_dir(node).join("peer")
    }

    fn agent_pid_file(&self, node: usize) -> PathBuf {
        self.node_dir(node).join("peer.pid")
    }

    /// Returns the path of the agent's API socket.
    pub fn socket(&self, node: usize) -> PathBuf {
        self.node_dir(node).join("peer.sock")
    }

    /// Returns the agent's pid. Fails if the agent is not running.
    pub fn agent_pid(&self, node: usize) -> Result<u32> {
        running_pid(&self.agent_pid_file(node))
            .with_context(|| format!("the agent of node {node} is not running"))
    }

    /// Runs `peer ARGS` against a node's agent.
    pub fn peer(&self, node: usize, args: &[&str]) -> Result<Output> {
        let peer = self
            .config
            .peer
            .as_ref()
            .context("this lab has no agents")?;
        let host = format!("unix://{}", self.socket(node).display());

        Ok(Command::new(peer)
            .args(["-H", &host])
            .args(args)
            .stdin(Stdio::null())
            .output()?)
    }

    /// Like [`Lab::peer`], but kills the command after `seconds`.
    pub fn peer_with_timeout(&self, node: usize, seconds: u64, args: &[&str]) -> Result<Output> {
        let peer = self
            .config
            .peer
            .as_ref()
            .context("this lab has no agents")?;
        let host = format!("unix://{}", self.socket(node).display());

        let mut command = Command::new("timeout");
        command
            .args(["-s", "KILL", &seconds.to_string()])
            .arg(peer)
            .args(["-H", &host])
            .args(args);
        Ok(command.stdin(Stdio::null()).output()?)
    }

    /// Like [`Lab::peer`], but returns stdout and fails on a non-zero exit status.
    pub fn peer_ok(&self, node: usize, args: &[&str]) -> Result<String> {
        let output = self.peer(node, args)?;
        let stdout = String::from_utf8_lossy(&output.stdout);
        let stderr = String::from_utf8_lossy(&output.stderr);

        ensure!(
            output.status.success(),
            "peer {} on node {node}: {stdout}{stderr}",
            args.join(" ")
        );
        Ok(stdout.into_owned())
    }

    /// Runs a command in a node's network namespace. `PEER_HOST` points to the node's agent and
    /// `DOCKER_HOST` to its engine.
    pub fn exec(&self, node: usize, command: &[String]) -> Result<Output> {
        Ok(self.command(node, command).stdin(Stdio::null()).output()?)
    }

    /// Builds the command that [`Lab::exec`] would run. The teardown kills it.
    pub fn command(&self, node: usize, command: &[String]) -> Command {
        let mut process = Command::new("ip");
        process
            .args(["netns", "exec", &namespace(node)])
            .args(command)
            .env(MARKER_ENV, &self.config.dir);

        // With the binary's directory first, the command `peer` runs the lab's binary.
        let binary_dir = self.config.peer.as_deref().and_then(Path::parent);
        let path = match binary_dir {
            Some(binary_dir) => format!("{}:{}", binary_dir.display(), search_path()),
            None => search_path(),
        };
        process.env("PATH", path);

        process.env(
            "PEER_HOST",
            format!("unix://{}", self.socket(node).display()),
        );
        process.env(
            "DOCKER_HOST",
            format!("unix://{}", self.engine_socket(node).display()),
        );
        process
    }

    /// Measures the resources that a running agent uses.
    pub fn agent_usage(&self, node: usize) -> Result<AgentUsage> {
        let pid = self.agent_pid(node)?;
        let resident_mib = super::bench::memory_kib(pid, "Rss")? / 1024;
        let open_files = fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64;

        Ok(AgentUsage {
            resident_mib,
            open_files,
            disk_kib: self.disk_kib(node)?,
        })
    }

    /// Returns one line per node with the state of its engine, agent and link.
    pub fn status(&self) -> String {
        let mut text = String::new();
        for node in 1..=self.config.nodes {
            let engine = describe_process(self.engine_pid(node).ok());
            let agent = describe_process(self.agent_pid(node).ok());
            let link_state = if self.is_link_up(node) { "up" } else { "down" };
            text += &format!(
                "node {node} {}: engine {engine}, agent {agent}, link {link_state}\n",
                address(node)
            );
        }
        text
    }
}

/// Returns true if the process's first argument is `net`, as in `peer net`.
fn is_network_daemon(pid: u32) -> bool {
    let arguments = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    arguments.split(|byte| *byte == 0).nth(1) == Some(b"net")
}

fn describe_process(pid: Option<u32>) -> String {
    match pid {
        Some(pid) => format!("is running (pid {pid})"),
        None => "is not running".to_owned(),
    }
}

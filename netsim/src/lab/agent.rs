//! Control of the lab's agents, of the `peer` client, and of each node's power.

use super::http::ask;
use super::process::{alive, kill, record, search_path, sh, wait_until};
use super::{Lab, UP_LIMIT, address, namespace};
use anyhow::{Context, Result, bail, ensure};
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::PoisonError;

/// Resources that one agent uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AgentSize {
    /// Resident memory in MiB.
    pub resident_mib: u64,
    /// Number of open file descriptors.
    pub open_files: u64,
    /// Size of the data directory in KiB.
    pub disk_kib: u64,
}

impl fmt::Display for AgentSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { resident_mib, open_files, disk_kib } = self;
        write!(f, "{resident_mib} MiB, {open_files} open files, {disk_kib} KiB on disk")
    }
}

impl Lab {
    /// Starts an agent and waits until it responds. With a token, the agent joins the cluster of
    /// node 1. Without one, it resumes from its data directory or creates a cluster.
    pub fn start_agent(&self, node: usize, token: Option<&str>) -> Result<()> {
        let mut command = self.agent_command(node)?;
        if let Some(token) = token {
            command.args(["--join", &address(1)]).env("PEER_TOKEN", token);
        }
        self.run_agent(node, command, || self.peer(node, &["status"]).is_ok_and(|o| o.status.success()))
    }

    /// Starts an agent that belongs to no cluster. `POST /swarm/init` or `/swarm/join` on its
    /// socket makes it a member.
    pub fn start_agent_on_standby(&self, node: usize) -> Result<()> {
        let mut command = self.agent_command(node)?;
        command.arg("--standby");
        self.run_agent(node, command, || ask(&self.socket(node), "GET", "/_ping", None).is_ok())
    }

    /// Builds the command that starts an agent. Its output goes to [`Lab::log_file`].
    fn agent_command(&self, node: usize) -> Result<Command> {
        let peer = self.program(node)?;
        if alive(&self.agent_file(node)).is_some() {
            bail!("the agent of node {node} is already running");
        }
        let log = fs::OpenOptions::new().create(true).append(true).open(self.log_file(node))?;
        let mut command = self.marked("ip");
        command.args(["netns", "exec", &namespace(node), "setsid"]).arg(peer).arg("start");
        command.arg("--data-dir").arg(self.agent_data(node)).arg("--socket").arg(self.socket(node));
        command.arg("--engine").arg(format!("unix://{}", self.engine_socket(node).display()));
        command.args(["--advertise-addr", &address(node), "--hostname", &format!("node{node}")]);
        // The agent persists this setting, so a later start without the flag keeps it.
        if let Some(mesh) = &self.agents.mesh {
            command.args(["--mesh", mesh]);
        }
        if self.agents.traced {
            command.arg("--trace-file").arg(self.trace_file(node));
        }
        if self.agents.clocks {
            command.envs(self.clock_of(node));
        }
        command.stdout(log.try_clone()?).stderr(log);
        Ok(command)
    }

    fn program(&self, node: usize) -> Result<PathBuf> {
        let programs = self.agents.programs.lock().unwrap_or_else(PoisonError::into_inner);
        programs.get(&node).or(self.config.peer.as_ref()).cloned().context("this lab has no agents")
    }

    /// Removes the node's binary override, so that its next start uses the lab's binary.
    pub fn upgrade(&self, node: usize) {
        self.agents.programs.lock().unwrap_or_else(PoisonError::into_inner).remove(&node);
    }

    /// Starts an agent that is already a cluster member, without waiting for it.
    pub fn spawn_agent(&self, node: usize) -> Result<()> {
        let command = self.agent_command(node)?;
        self.spawn(node, command)
    }

    fn spawn(&self, node: usize, mut command: Command) -> Result<()> {
        // `ip netns exec` and `setsid` exec the agent, so the child's pid is the agent's pid.
        let child = command.spawn()?;
        record(&self.agent_file(node), child.id())?;
        self.account(node, child.id())
    }

    fn run_agent(&self, node: usize, command: Command, answers: impl Fn() -> bool) -> Result<()> {
        self.spawn(node, command)?;
        wait_until(&format!("the agent of node {node} responds"), UP_LIMIT, || {
            answers() || alive(&self.agent_file(node)).is_none()
        })?;
        if alive(&self.agent_file(node)).is_none() {
            let log = fs::read_to_string(self.log_file(node)).unwrap_or_default();
            bail!("the agent of node {node} exited: {}", log.lines().last().unwrap_or("(empty log)"));
        }
        Ok(())
    }

    /// Sends SIGKILL to the agent and waits for it to exit. The engine keeps running.
    pub fn kill_agent(&self, node: usize) -> Result<()> {
        kill(&self.agent_file(node), "KILL").with_context(|| format!("the agent of node {node}"))
    }

    /// Sends SIGTERM to the agent and waits for it to exit.
    pub fn stop_agent(&self, node: usize) -> Result<()> {
        kill(&self.agent_file(node), "TERM").with_context(|| format!("the agent of node {node}"))
    }

    /// Sends a signal, such as `STOP` or `CONT`, to the agent.
    pub fn signal_agent(&self, node: usize, signal: &str) -> Result<()> {
        sh(&format!("kill -{signal} {}", self.agent_pid(node)?))
    }

    /// Returns the path of the agent's trace, which covers all of its generations. The file exists
    /// only if [`AgentOptions::traced`] is set.
    pub fn trace_file(&self, node: usize) -> PathBuf {
        self.node_dir(node).join("trace.jsonl")
    }

    /// Returns the path of the agent's log.
    pub fn log_file(&self, node: usize) -> PathBuf {
        self.node_dir(node).join("peer.log")
    }

    /// Simulates a power cut: takes the link down and kills the agent, the engine and the
    /// containers.
    pub fn power_off(&self, node: usize) -> Result<()> {
        self.set_link(node, false)?;
        if alive(&self.agent_file(node)).is_some() {
            self.kill_agent(node)?;
        }
        self.kill_engine(node)
    }

    /// Restores power: brings the link up and starts the engine and the agent with their existing
    /// data.
    pub fn power_on(&self, node: usize) -> Result<()> {
        self.set_link(node, true)?;
        self.start_engine(node)?;
        if self.config.peer.is_some() { self.start_agent(node, None) } else { Ok(()) }
    }

    /// Returns true if the node's agent process is running.
    pub fn agent_runs(&self, node: usize) -> bool {
        alive(&self.agent_file(node)).is_some()
    }

    /// Returns the agent's data directory.
    pub(super) fn agent_data(&self, node: usize) -> PathBuf {
        self.node_dir(node).join("peer")
    }

    fn agent_file(&self, node: usize) -> PathBuf {
        self.node_dir(node).join("peer.pid")
    }

    /// Returns the path of the agent's API socket.
    pub fn socket(&self, node: usize) -> PathBuf {
        self.node_dir(node).join("peer.sock")
    }

    /// Returns the agent's pid. Fails if the agent is not running.
    pub fn agent_pid(&self, node: usize) -> Result<u32> {
        alive(&self.agent_file(node)).with_context(|| format!("the agent of node {node} is not running"))
    }

    /// Runs `peer ARGS` against a node's agent.
    pub fn peer(&self, node: usize, args: &[&str]) -> Result<Output> {
        let peer = self.config.peer.as_ref().context("this lab has no agents")?;
        let host = format!("unix://{}", self.socket(node).display());
        Ok(Command::new(peer).args(["-H", &host]).args(args).stdin(Stdio::null()).output()?)
    }

    /// Like [`Lab::peer`], but kills the command after `seconds`.
    pub fn peer_within(&self, node: usize, seconds: u64, args: &[&str]) -> Result<Output> {
        let peer = self.config.peer.as_ref().context("this lab has no agents")?;
        let host = format!("unix://{}", self.socket(node).display());
        let mut command = Command::new("timeout");
        command.args(["-s", "KILL", &seconds.to_string()]).arg(peer).args(["-H", &host]).args(args);
        Ok(command.stdin(Stdio::null()).output()?)
    }

    /// Like [`Lab::peer`], but returns stdout and fails on a non-zero exit status.
    pub fn peer_ok(&self, node: usize, args: &[&str]) -> Result<String> {
        let output = self.peer(node, args)?;
        let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        ensure!(output.status.success(), "peer {} on node {node}: {out}{err}", args.join(" "));
        Ok(out.into_owned())
    }

    /// Runs a command in a node's network namespace. `PEER_HOST` points to the node's agent and
    /// `DOCKER_HOST` to its engine.
    pub fn exec(&self, node: usize, command: &[String]) -> Result<Output> {
        Ok(self.command(node, command).stdin(Stdio::null()).output()?)
    }

    /// Builds the command that [`Lab::exec`] would run.
    pub fn command(&self, node: usize, command: &[String]) -> Command {
        let mut run = Command::new("ip");
        run.args(["netns", "exec", &namespace(node)]).args(command);
        let beside = self.config.peer.as_ref().and_then(|p| p.parent()).map(Path::display);
        run.env("PATH", beside.map_or(search_path(), |beside| format!("{beside}:{}", search_path())));
        run.env("PEER_HOST", format!("unix://{}", self.socket(node).display()));
        run.env("DOCKER_HOST", format!("unix://{}", self.engine_socket(node).display()));
        run
    }

    /// Measures the resources that a running agent uses.
    pub fn agent_size(&self, node: usize) -> Result<AgentSize> {
        let pid = self.agent_pid(node)?;
        let resident_mib = super::bench::memory_kib(pid, "Rss")? / 1024;
        let open_files = fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64;
        Ok(AgentSize { resident_mib, open_files, disk_kib: self.disk_kib(node)? })
    }

    /// Returns one line per node with the state of its engine, agent and link.
    pub fn status(&self) -> String {
        let runs = |pid: Result<u32>| pid.map_or("is not running".to_owned(), |pid| format!("is running (pid {pid})"));
        let line = |node: usize| {
            let (engine, agent) = (runs(self.engine_pid(node)), runs(self.agent_pid(node)));
            let cable = if self.is_plugged(node) { "up" } else { "down" };
            format!("node {node} {}: engine {engine}, agent {agent}, link {cable}\n", address(node))
        };
        (1..=self.config.nodes).map(line).collect()
    }
}

//! A cluster of agent processes on loopback, with the built-in engine.

use super::ClusterConfig;
use super::agent_log::AgentLog;
use anyhow::{Context, Result, bail, ensure};
use netsim_lab::bench::cpu_s;
use netsim_lab::http::request_json_with_timeout;
use netsim_lab::process::sh;
use netsim_lab::sandbox::{Sandbox, Traffic};
use serde_json::Value;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Child, ExitStatus, Stdio};
use std::time::{Duration, Instant};

/// The lifetime of the join token, which is one day.
const TOKEN_LIFETIME_NS: u64 = 24 * 3_600 * 1_000_000_000;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// One agent process.
pub struct Agent {
    process: Child,
    /// The agent's state according to its log.
    pub log: AgentLog,
}

impl Agent {
    /// Returns the CPU seconds that the process has used.
    pub fn cpu_s(&self) -> Result<f64> {
        cpu_s(self.process.id())
    }

    /// Returns the resident anonymous memory in MiB. It excludes the pages of the binary.
    pub fn anonymous_mib(&self) -> Result<f64> {
        // An agent is not dumpable, so only root could read `smaps_rollup`.
        let status = fs::read_to_string(format!("/proc/{}/status", self.process.id()))?;
        let field = status
            .lines()
            .find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next());
        Ok(field.context("the agent has exited")?.parse::<f64>()? / 1024.0)
    }

    /// Sends a signal, such as `STOP` or `CONT`.
    pub fn signal(&self, signal: &str) -> Result<()> {
        sh(&format!("kill -{signal} {}", self.process.id()))
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        // Both calls fail only if the process is gone.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A client of one agent's API. Its requests end at the cluster's deadline.
pub struct Client {
    socket: PathBuf,
    deadline: Instant,
}

impl Client {
    /// Sends a `GET` request.
    pub fn get(&self, path: &str) -> Result<Value> {
        self.request("GET", path, None)
    }

    /// Sends a `POST` request.
    pub fn post(&self, path: &str, body: &Value) -> Result<Value> {
        self.request("POST", path, Some(body))
    }

    /// Sends a `DELETE` request.
    pub fn delete(&self, path: &str) -> Result<()> {
        self.request("DELETE", path, None).map(drop)
    }

    fn request(&self, method: &str, path: &str, body: Option<&Value>) -> Result<Value> {
        let remaining = self.deadline.saturating_duration_since(Instant::now());
        request_json_with_timeout(remaining, &self.socket, method, path, body)
    }
}

/// A running cluster. Dropping it kills the agents.
pub struct Cluster {
    /// The agents. The first one created the cluster.
    pub agents: Vec<Agent>,
    /// How often an agent failed to join and was started again.
    pub failed_joins: usize,
    sandbox: Sandbox,
    peer: PathBuf,
    log_dir: PathBuf,
    token: String,
    time_limit: Duration,
    deadline: Instant,
}

impl Cluster {
    /// Starts a cluster of one node. `name` is the subdirectory of [`ClusterConfig::logs`].
    pub fn create(config: &ClusterConfig, name: &str) -> Result<Self> {
        let sandbox = Sandbox::create(&config.dir)?;
        let log_dir = match &config.logs {
            Some(logs) => logs.join(name),
            None => config.dir.clone(),
        };
        fs::create_dir_all(&log_dir)?;

        let mut cluster = Self {
            agents: Vec::new(),
            failed_joins: 0,
            sandbox,
            peer: config.peer.clone(),
            log_dir,
            token: String::new(),
            time_limit: config.time_limit,
            deadline: Instant::now() + config.time_limit,
        };
        cluster.agents.push(cluster.spawn(0)?);
        cluster.wait_until("the first node leads", |cluster| {
            Ok(cluster.is_formed() && cluster.leader().is_some())
        })?;

        let request = serde_json::json!({ "ExpiresIn": TOKEN_LIFETIME_NS });
        let issued = cluster.client(0).post("/peer/tokens", &request)?;
        cluster.token = issued["Token"]
            .as_str()
            .context("no join token")?
            .to_owned();
        Ok(cluster)
    }

    /// Starts all further agents at once. Returns the seconds until each considers all others up.
    pub fn grow_to(&mut self, nodes: usize) -> Result<f64> {
        let started_at = Instant::now();
        for index in self.agents.len()..nodes {
            self.agents.push(self.spawn(index)?);
        }

        self.wait_until("all nodes are up", |cluster| Ok(cluster.is_formed()))?;
        Ok(started_at.elapsed().as_secs_f64())
    }

    /// Returns true if every agent considers all others up.
    pub fn is_formed(&self) -> bool {
        self.agents
            .iter()
            .all(|agent| agent.log.id.is_some() && agent.log.up.len() + 1 == self.agents.len())
    }

    fn spawn(&self, index: usize) -> Result<Agent> {
        let addr = address(index);
        let mut command = self.sandbox.command(&self.peer);
        command.args([
            "start",
            "--engine",
            "demo",
            "--log-format",
            "json",
            "--log-level",
            "info",
        ]);
        command.args([
            "--hostname",
            &hostname(index),
            "--publish-addr",
            &addr.ip().to_string(),
        ]);
        command.args([
            "--listen-addr",
            &addr.to_string(),
            "--dashboard",
            &addr.to_string(),
        ]);
        command.arg("--socket").arg(self.client(index).socket);
        command
            .arg("--data-dir")
            .arg(self.sandbox.dir().join(hostname(index)));

        if index > 0 {
            command
                .args(["--join", &address(0).to_string()])
                .env("PEER_TOKEN", &self.token);
        }

        let log_path = self.log_path(index);
        command
            .stdout(Stdio::null())
            .stderr(fs::File::create(&log_path)?);
        let log = AgentLog::open(&log_path)?;

        let process = command
            .spawn()
            .with_context(|| format!("cannot start {}", self.peer.display()))?;
        Ok(Agent { process, log })
    }

    fn log_path(&self, index: usize) -> PathBuf {
        self.log_dir.join(format!("{}.log", hostname(index)))
    }

    /// Returns a client of an agent's API.
    pub fn client(&self, index: usize) -> Client {
        Client {
            socket: self.sandbox.dir().join(format!("{}.sock", hostname(index))),
            deadline: self.deadline,
        }
    }

    /// Returns the index of the agent that holds the lease.
    pub fn leader(&self) -> Option<usize> {
        self.agents.iter().position(|agent| agent.log.is_leader)
    }

    /// Returns the indexes of the other agents, highest first.
    pub fn followers(&self) -> impl Iterator<Item = usize> {
        (0..self.agents.len())
            .rev()
            .filter(|index| Some(*index) != self.leader())
    }

    /// Returns the sum of a count over the logs of all agents.
    pub fn total(&self, count: impl Fn(&AgentLog) -> usize) -> usize {
        self.agents.iter().map(|agent| count(&agent.log)).sum()
    }

    /// Returns the CPU seconds that each agent has used.
    pub fn cpu_s_by_agent(&self) -> Result<Vec<f64>> {
        self.agents.iter().map(Agent::cpu_s).collect()
    }

    /// Returns the cluster's cumulative traffic.
    pub fn traffic(&self) -> Result<Traffic> {
        self.sandbox.traffic()
    }

    /// Grants the next step the whole time limit.
    pub fn reset_deadline(&mut self) {
        self.deadline = Instant::now() + self.time_limit;
    }

    /// Lets the cluster run for `duration`. This does not count towards the time limit.
    pub fn run_for(&mut self, duration: Duration) -> Result<()> {
        std::thread::sleep(duration);
        self.deadline += duration;
        self.refresh()
    }

    /// Follows the logs until `condition` holds. Fails at the deadline, or if an agent exits.
    pub fn wait_until(
        &mut self,
        description: &str,
        mut condition: impl FnMut(&Self) -> Result<bool>,
    ) -> Result<()> {
        // Each round reads one file per agent, and the benchmark shares the CPUs with them.
        let interval = Duration::from_millis(10.max(self.agents.len() as u64 / 2));
        let mut reported_at = Instant::now();

        loop {
            self.refresh()?;
            if condition(self)? {
                return Ok(());
            }

            let limit = self.time_limit.as_secs();
            ensure!(
                Instant::now() < self.deadline,
                "waited {limit} s until {description}; {}",
                self.progress()
            );

            if reported_at.elapsed() >= PROGRESS_INTERVAL {
                eprintln!("  waiting until {description}; {}", self.progress());
                reported_at = Instant::now();
            }
            std::thread::sleep(interval);
        }
    }

    fn progress(&self) -> String {
        let started = self.total(|log| usize::from(log.id.is_some()));
        let complete = self.total(|log| usize::from(log.up.len() + 1 == self.agents.len()));
        let running = self.total(|log| log.running.len());
        let tasks = self.total(|log| log.tasks.len());

        format!(
            "{started} agents started, {complete} see all nodes, {running} of {tasks} tasks run"
        )
    }

    /// Reads the logs, and restarts agents that failed to join, as a service manager would.
    fn refresh(&mut self) -> Result<()> {
        for index in 0..self.agents.len() {
            let agent = &mut self.agents[index];
            let exit_status = agent.process.try_wait()?;
            agent.log.refresh()?;

            if let Some(status) = exit_status {
                self.handle_exit(index, status)?;
            }
        }
        Ok(())
    }

    /// Starts an agent again if it exited while joining. Any other exit is an error.
    fn handle_exit(&mut self, index: usize, status: ExitStatus) -> Result<()> {
        let log = fs::read_to_string(self.log_path(index))?;
        let reason = log
            .lines()
            .rfind(|line| !line.starts_with("hint:"))
            .unwrap_or_default();

        let is_joining = index > 0 && self.agents[index].log.id.is_none();
        if !is_joining {
            bail!("{} exited with {status}: {reason}", hostname(index));
        }

        if self.failed_joins == 0 {
            eprintln!(
                "  {} failed to join and starts again: {reason}",
                hostname(index)
            );
        }
        self.failed_joins += 1;
        self.agents[index] = self.spawn(index)?;
        Ok(())
    }
}

fn hostname(index: usize) -> String {
    format!("node{}", index + 1)
}

/// Returns an agent's address. The port depends on the pid, so that two benchmarks without network
/// namespaces rarely collide.
fn address(index: usize) -> SocketAddr {
    let ip = Ipv4Addr::from_bits(Ipv4Addr::new(127, 78, 0, 1).to_bits() + index as u32);
    SocketAddr::from((ip, 10_000 + (std::process::id() % 20_000) as u16))
}

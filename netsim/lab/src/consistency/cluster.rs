//! The agents of one round: processes with the built-in engine, on loopback in a sandbox.

use crate::chaos::locked;
use crate::clock::{self, NodeClock};
use crate::http::request_json_with_timeout;
use crate::process::{has_exited, search_path, sh};
use crate::sandbox::Sandbox;
use crate::wait_until;
use anyhow::{Context, Result, ensure};
use serde_json::Value;
use std::fs::{self, File};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Limits a wait for something that must happen once the current fault has ended.
pub const TIMEOUT: Duration = Duration::from_secs(60);
/// Limits a query of a node that may be paused.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// A direction in which all packets are dropped.
#[derive(Debug, Clone, Copy)]
pub struct Cut {
    pub from: usize,
    pub to: usize,
}

#[derive(Default)]
struct Node {
    process: Mutex<Option<Child>>,
    /// Held by the thread that may stop or start the agent.
    reservation: Mutex<()>,
}

/// A cluster whose nodes are numbered from 0. Dropping it kills the agents.
pub struct Cluster {
    nodes: Vec<Node>,
    peer: PathBuf,
    sandbox: Sandbox,
}

impl Cluster {
    /// Prepares the nodes in `dir`, which must not exist. Starts no agent.
    pub fn prepare(dir: &Path, peer: &Path, size: usize) -> Result<Self> {
        // Without a namespace, a partition would change the host's firewall.
        ensure!(
            Sandbox::supports_namespace(),
            "cannot create a network namespace: allow unprivileged user namespaces, or run as root"
        );

        let cluster = Self {
            nodes: (0..size).map(|_| Node::default()).collect(),
            peer: peer.to_owned(),
            sandbox: Sandbox::create(dir)?,
        };
        cluster.set_cuts(&[])?;

        clock::compile_library(dir)?;
        for node in cluster.nodes() {
            cluster.clock(node).create()?;
        }
        Ok(cluster)
    }

    /// Starts all agents as full nodes, and waits until the cluster can lose one.
    pub fn form(&self) -> Result<()> {
        self.start(0)?;
        let mut token = Value::Null;
        wait_until("the first node issues a token", TIMEOUT, || {
            token = self.issue_token(0, "full").unwrap_or_default();
            token.is_string()
        })?;

        for node in self.nodes().skip(1) {
            self.join(node, 0, &token)?;
        }
        wait_until("there are three voters", TIMEOUT, || self.voters(0) >= 3)
    }

    /// Returns the numbers of all nodes.
    pub fn nodes(&self) -> Range<usize> {
        0..self.nodes.len()
    }

    /// Returns the numbers of all nodes except one.
    pub fn others(&self, node: usize) -> Vec<usize> {
        self.nodes().filter(|other| *other != node).collect()
    }

    /// Grants the exclusive right to stop and start an agent, unless another thread has it.
    pub fn reserve(&self, node: usize) -> Option<MutexGuard<'_, ()>> {
        self.nodes[node].reservation.try_lock().ok()
    }

    /// Starts an agent with its existing data, and waits until it responds.
    pub fn start(&self, node: usize) -> Result<()> {
        self.spawn(node, &[])?;
        self.wait_started(node)
    }

    /// Starts an agent without data, and waits until it has joined through the node `via`.
    pub fn join(&self, node: usize, via: usize, token: &Value) -> Result<()> {
        let data_dir = self.file(node, "data");
        if data_dir.exists() {
            fs::remove_dir_all(data_dir)?;
        }

        let token = token.as_str().context("no join token")?;
        self.spawn(node, &["--join", &endpoint(via), "--token", token])?;
        self.wait_started(node)
    }

    /// Starts an agent without waiting for it.
    pub fn spawn(&self, node: usize, args: &[&str]) -> Result<()> {
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_file(node))?;

        let mut command = self.sandbox.command(&self.peer);
        command
            .args(["start", "--engine", "demo", "--mesh", "userspace"])
            .args(["--dashboard", "none", "--hostname", &hostname(node)])
            .args(["--listen-addr", &endpoint(node)])
            .args(args);
        command.arg("--socket").arg(self.socket(node));
        command.arg("--data-dir").arg(self.file(node, "data"));
        command.envs(self.clock(node).env(self.sandbox.dir()));

        let process = command.stdout(Stdio::null()).stderr(log).spawn()?;
        *locked(&self.nodes[node].process) = Some(process);
        Ok(())
    }

    /// Waits until an agent responds. Fails if it exits.
    pub fn wait_started(&self, node: usize) -> Result<()> {
        wait_until(&format!("n{node} responds"), TIMEOUT, || {
            !self.is_running(node) || self.get(node, "/peer/status").is_ok()
        })?;
        self.check_running(node)
    }

    /// Returns true if the agent's process exists.
    pub fn is_running(&self, node: usize) -> bool {
        let mut process = locked(&self.nodes[node].process);
        process.as_mut().is_some_and(|child| !has_exited(child))
    }

    /// Fails with the end of the agent's log if the agent has exited.
    pub fn check_running(&self, node: usize) -> Result<()> {
        if self.is_running(node) {
            return Ok(());
        }

        let log = fs::read_to_string(self.log_file(node))?;
        let reason = log.lines().rfind(|line| !line.starts_with("hint:"));
        anyhow::bail!("n{node} has exited: {}", reason.unwrap_or_default())
    }

    /// Sends SIGKILL to an agent, if it is running, and waits until it has exited.
    pub fn kill(&self, node: usize) -> Result<()> {
        if let Some(mut process) = locked(&self.nodes[node].process).take() {
            process.kill()?;
            process.wait()?;
        }
        Ok(())
    }

    /// Pauses a node as a hypervisor does: the agent stops, its packets are dropped and its clocks
    /// stand still. Returns the argument for [`Self::resume`].
    pub fn pause(&self, node: usize) -> Result<Instant> {
        self.signal(node, "STOP")?;
        self.set_cuts(&self.cuts_around(&[node]))?;
        Ok(Instant::now())
    }

    /// Lets a paused agent continue. Its packets are still dropped until [`Self::set_cuts`].
    pub fn resume(&self, node: usize, paused_at: Instant) -> Result<()> {
        self.clock(node).hide_pause(paused_at.elapsed())?;
        self.signal(node, "CONT")
    }

    fn signal(&self, node: usize, signal: &str) -> Result<()> {
        self.check_running(node)?;
        let pid = locked(&self.nodes[node].process).as_ref().map(Child::id);
        sh(&format!("kill -{signal} {}", pid.context("no process")?))
    }

    /// Returns the cuts that separate `side` from all other nodes, in both directions.
    pub fn cuts_around(&self, side: &[usize]) -> Vec<Cut> {
        let mut cuts = Vec::new();
        for from in self.nodes() {
            for to in self.nodes() {
                if side.contains(&from) != side.contains(&to) {
                    cuts.push(Cut { from, to });
                }
            }
        }
        cuts
    }

    /// Replaces all cuts, atomically.
    pub fn set_cuts(&self, cuts: &[Cut]) -> Result<()> {
        let mut rules = String::new();
        for Cut { from, to } in cuts {
            rules += &format!("ip saddr {} ip daddr {} drop; ", ip(*from), ip(*to));
        }

        // Adding the table first lets the deletion succeed if there is none.
        let script = format!(
            "add table ip cuts; delete table ip cuts; \
             table ip cuts {{ chain input {{ type filter hook input priority 0; {rules} }}; }}"
        );
        let mut nft = self.sandbox.command(Path::new("nft"));
        let output = nft.env("PATH", search_path()).arg(script).output()?;

        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "nft: {}", error.trim());
        Ok(())
    }

    /// Issues a join token for `role` through `node`.
    pub fn issue_token(&self, node: usize, role: &str) -> Result<Value> {
        let body = serde_json::json!({ "Role": role });
        let socket = self.socket(node);
        let mut issued =
            request_json_with_timeout(QUERY_TIMEOUT, &socket, "POST", "/peer/tokens", Some(&body))?;
        Ok(issued["Token"].take())
    }

    /// Sends a `GET` request with a short timeout.
    pub fn get(&self, node: usize, path: &str) -> Result<Value> {
        request_json_with_timeout(QUERY_TIMEOUT, &self.socket(node), "GET", path, None)
    }

    /// Returns the leader according to one node.
    pub fn leader_seen_by(&self, node: usize) -> Option<usize> {
        let status = self.get(node, "/peer/status").ok()?;
        self.nodes()
            .find(|leader| status["Leader"]["Hostname"] == hostname(*leader))
    }

    /// Returns the leader according to the first node that reports one.
    pub fn leader(&self) -> Option<usize> {
        self.nodes().find_map(|node| self.leader_seen_by(node))
    }

    /// Returns the number of voters according to one node, or 0 if it does not respond.
    pub fn voters(&self, node: usize) -> usize {
        let status = self.get(node, "/peer/status").unwrap_or_default();
        status["Voters"].as_array().map_or(0, Vec::len)
    }

    /// Returns the path of an agent's API socket.
    pub fn socket(&self, node: usize) -> PathBuf {
        self.file(node, "sock")
    }

    /// Returns the path of the log of all agents that have run as this node.
    pub fn log_file(&self, node: usize) -> PathBuf {
        self.file(node, "log")
    }

    fn clock(&self, node: usize) -> NodeClock {
        NodeClock {
            file: self.file(node, "clock"),
        }
    }

    fn file(&self, node: usize, extension: &str) -> PathBuf {
        let name = format!("{}.{extension}", hostname(node));
        self.sandbox.dir().join(name)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in self.nodes() {
            // The sandbox kills what remains.
            let _ = self.kill(node);
        }
    }
}

/// Returns a node's hostname.
pub fn hostname(node: usize) -> String {
    format!("n{node}")
}

fn ip(node: usize) -> String {
    format!("127.78.0.{}", node + 1)
}

fn endpoint(node: usize) -> String {
    format!("{}:7373", ip(node))
}

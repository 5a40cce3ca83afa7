//! The lab: a cluster of real nodes on one machine.
//!
//! Each node has its own network, mount, pid and UTS namespaces, a `dockerd` and a peer agent. A
//! bridge connects the nodes and an image registry. Nodes are numbered from 1. The lab needs root,
//! `dockerd`, `docker-registry`, `ip`, `iptables`, `nft` and `tini`.
//!
//! The lab never modifies a resource that it did not create, and it leaves nothing behind:
//!
//! - Its processes and network resources carry a marker. Network resources are also listed in the
//!   state file before they are created.
//! - [`Lab::down`] works from any process.
//! - A [`Lab`] is torn down when it is dropped. If its process dies, a watchdog tears it down.
//! - If the watchdog dies too, the next [`Lab::up`] removes the remains.

#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod swarm_bench;
mod agent;
pub mod bench;
pub mod chaos;
pub mod cli;
mod clock;
mod disk;
mod teardown;
mod engine;
pub mod faults;
mod watchdog;
mod http;
mod images;
pub mod load;
mod mesh_bench;
mod network;
mod process;
mod state;

pub use images::image;
pub use process::wait_until;

use anyhow::{Result, bail, ensure};
use watchdog::Guard;
use process::{MARK, search_path, sh_ok};
use state::State;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;

const SUBNET: &str = "10.77.0";
const BRIDGE: &str = "br-peerlab";
const CGROUP: &str = "peerlab";
const UP_LIMIT: Duration = Duration::from_secs(60);
/// Maximum number of nodes in a lab.
pub const NODES_MAX: usize = 20;
/// A Unix socket path is limited to 107 bytes, and dockerd and containerd append up to 50.
const DIR_LEN_MAX: usize = 40;

/// Settings of a lab.
#[derive(Debug, Clone)]
pub struct LabConfig {
    /// Number of nodes, from 1 to [`NODES_MAX`].
    pub nodes: usize,
    /// Directory for all of the lab's files. Must be an absolute path, shorter than 40 bytes, that
    /// does not exist yet.
    pub dir: PathBuf,
    /// Path of the `peer` binary. With `None`, the lab has no agents.
    pub peer: Option<PathBuf>,
}

/// Options for starting a lab's agents.
#[derive(Debug, Default)]
pub struct Agents {
    /// Makes the agents write traces for invariant checking. See [`Lab::trace_file`].
    pub traced: bool,
    /// Value of the agents' `--mesh` flag, if any.
    pub mesh: Option<String>,
    /// Leaves starting the agents to the caller.
    pub later: bool,
    /// Enables [`Lab::set_clock`].
    pub clocks: bool,
    /// Binaries to use instead of [`LabConfig::peer`], by node number.
    pub programs: Mutex<BTreeMap<usize, PathBuf>>,
}

/// Handle to a running lab, which this process or another one started.
pub struct Lab {
    /// The settings that the lab was started with.
    pub config: LabConfig,
    agents: Agents,
    made: BTreeSet<String>,
    /// True if dropping this handle tears the lab down.
    owned: bool,
    guard: Option<Guard>,
}

impl Lab {
    /// Returns the first prerequisite that this machine lacks, or `None` if a lab can run here.
    pub fn missing() -> Option<String> {
        if !sh_ok("test \"$(id -u)\" = 0") {
            return Some("it needs root".to_owned());
        }
        let tools = [
            "dockerd",
            "ip",
            "iptables",
            "nft",
            "tini",
            "nsenter",
            "unshare",
            "curl",
            "docker",
            "docker-registry",
            "rustc",
        ];
        tools
            .iter()
            .find(|tool| !sh_ok(&format!("command -v {tool} >/dev/null")))
            .map(|tool| format!("{tool} is not installed"))
    }

    /// Starts a lab with default agent options.
    pub fn up(config: LabConfig) -> Result<Self> {
        Self::up_with(config, Agents::default())
    }

    /// Starts a lab with engines only. The caller can start agents later.
    pub fn up_bare(config: LabConfig) -> Result<Self> {
        Self::up_with(config, Agents { later: true, ..Agents::default() })
    }

    /// Starts a lab whose agents use this data plane: `kernel` or `userspace`.
    pub fn up_on(config: LabConfig, mesh: &str) -> Result<Self> {
        Self::up_with(config, Agents { mesh: Some(mesh.to_owned()), ..Agents::default() })
    }

    /// Starts a lab. Fails if a prerequisite is missing, the settings are invalid, or another lab
    /// is running. A partly started lab is torn down.
    pub fn up_with(config: LabConfig, agents: Agents) -> Result<Self> {
        if let Some(why) = Self::missing() {
            bail!("the lab can't run here: {why}");
        }
        ensure!((1..=NODES_MAX).contains(&config.nodes), "--nodes {}: must be 1 to {NODES_MAX}", config.nodes);
        let dir = config.dir.display();
        // The path is inserted into shell commands without quoting.
        let plain = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
        ensure!(
            config.dir.is_absolute() && dir.to_string().chars().all(plain),
            "--dir {dir}: must be an absolute path with only letters, digits and /._-"
        );
        ensure!(
            config.dir.as_os_str().len() < DIR_LEN_MAX,
            "--dir {dir}: too long for the Unix socket paths inside it"
        );
        ensure!(!config.dir.exists(), "{dir} exists: is a lab up already? Stop it with: lab down");
        Self::bury_the_dead()?;
        Self::check_names(config.nodes)?;
        let made = Self::names(config.nodes).collect();
        fs::create_dir_all(&config.dir)?;
        let state = State { nodes: config.nodes, peer: config.peer.clone(), made };
        state.save(&config.dir)?;
        let mut lab = Self { config, agents, made: state.made, owned: true, guard: None };
        lab.guard = Some(Guard::post(&lab.config.dir)?);
        lab.build()?;
        Ok(lab)
    }

    /// Returns a handle to the running lab in `dir`. Dropping the handle does not tear the lab
    /// down.
    pub fn attach(dir: PathBuf) -> Result<Self> {
        let State { nodes, peer, made } = State::load(&dir)?;
        let config = LabConfig { nodes, dir, peer };
        Ok(Self { config, agents: Agents::default(), made, owned: false, guard: None })
    }

    /// Leaves the lab running after this handle is dropped and this process exits.
    pub fn keep(mut self) {
        self.owned = false;
        if let Some(mut guard) = self.guard.take() {
            guard.dismiss();
        }
    }

    fn build(&self) -> Result<()> {
        let dir = self.config.dir.display();
        self.make_bridge()?;
        self.sh(&format!(
            "mkdir -p {dir}/cg && mount --rbind /sys/fs/cgroup {dir}/cg && mount --make-rprivate {dir}/cg"
        ))?;
        let nodes = 1..=self.config.nodes;
        for node in nodes.clone() {
            self.make_node(node)?;
            self.spawn_engine(node)?;
        }
        images::serve(self)?;
        images::compile(self)?;
        nodes.clone().try_for_each(|node| self.await_engine(node))?;
        images::fill(self)?;
        if self.agents.clocks {
            self.make_clocks()?;
        }
        if self.config.peer.is_some() && !self.agents.later {
            self.start_agent(1, None)?;
            let token = self.peer_ok(1, &["token", "-q"])?;
            nodes.skip(1).try_for_each(|node| self.start_agent(node, Some(token.trim())))?;
        }
        Ok(())
    }

    /// Fails if the lab has no node with this number.
    pub fn check(&self, node: usize) -> Result<()> {
        let count = self.config.nodes;
        ensure!((1..=count).contains(&node), "there is no node {node}: this lab has 1 to {count}");
        Ok(())
    }

    /// Returns a command with the lab's marker in its environment. Child processes inherit the
    /// marker.
    fn marked(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.env(MARK, &self.config.dir).env("PATH", search_path()).stdin(Stdio::null());
        command
    }

    /// Runs a shell command with the lab's marker. Fails on a non-zero exit status.
    fn sh(&self, command: &str) -> Result<()> {
        let output = self.marked("bash").args(["-c", command]).output()?;
        ensure!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(())
    }

    fn node_dir(&self, node: usize) -> PathBuf {
        self.config.dir.join(node.to_string())
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if self.owned
            && let Err(error) = self.down()
        {
            eprintln!("lab: {error:#}");
        }
    }
}

/// Returns the IPv4 address of a node.
pub fn address(node: usize) -> String {
    format!("{SUBNET}.{node}")
}

/// Returns the name of a node's network namespace.
pub fn namespace(node: usize) -> String {
    format!("peerlab{node}")
}

/// Returns the name of the host side of a node's veth pair.
fn link(node: usize) -> String {
    format!("vpeerlab{node}")
}

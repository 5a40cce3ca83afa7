//! The lab: a cluster of real nodes on one machine.
//!
//! Each node has its own network, mount, pid and UTS namespaces, a `dockerd` and a peer agent. A
//! bridge connects the nodes and an image registry. Nodes are numbered from 1. The lab needs root,
//! `dockerd`, `docker-registry`, `ip`, `iptables`, `nft`, `tini` and a static `busybox`.
//!
//! The whole lab has its own network and mount namespaces, so several labs can run side by side.
//! While a [`Lab`] exists, the thread that created it is in these namespaces. It then reaches the
//! nodes, but not the internet.
//!
//! The lab leaves nothing behind:
//!
//! - Its processes carry a marker, and [`Lab::remove`] works from any process.
//! - A [`Lab`] is torn down when it is dropped. If the creating process dies, a watchdog tears the
//!   lab down.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the lab uses real clocks and files"
)]

mod agent;
pub mod bench;
pub mod chaos;
pub mod cli;
mod clock;
pub mod consistency;
mod disk;
mod engine;
mod engine_choice;
pub mod example_images;
pub mod faults;
pub mod http;
mod images;
mod isolation;
pub mod load;
pub mod machines;
mod network;
pub mod process;
pub mod sandbox;
pub mod self_signed;
pub mod soak;
pub mod standby;
mod state;
mod teardown;
mod wait;
mod watchdog;

pub use engine_choice::{EngineChoice, ImageStore};
pub use images::{busybox_image, compile_greeter_in, image};
pub use wait::{StopOnDrop, poll, wait_patiently, wait_until};

use anyhow::{Context, Result, bail, ensure};
use isolation::Isolation;
use process::{MARKER_ENV, is_installed, running_pid, search_path, sh_ok, write_pid_file};
use state::LabState;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Duration;
use watchdog::{Watchdog, lab_program};

const SUBNET: &str = "10.77.0";
const BRIDGE: &str = "br-peerlab";
/// The pid file of an idle process that keeps the lab's namespaces alive.
const ANCHOR_FILE: &str = "anchor.pid";
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of nodes in a lab.
pub const NODES_MAX: usize = 20;
/// Exclusive limit on the length of the lab's directory path. A Unix socket path is limited to 107
/// bytes, and dockerd and containerd append up to 50.
const MAX_DIR_LEN: usize = 40;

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

impl LabConfig {
    /// Fails if the number of nodes is out of range or the directory cannot be used.
    fn validate(&self) -> Result<()> {
        ensure!(
            (1..=NODES_MAX).contains(&self.nodes),
            "--nodes {}: must be 1 to {NODES_MAX}",
            self.nodes
        );

        // The path is inserted into shell commands without quoting.
        let dir = self.dir.display();
        let is_shell_safe = |c: char| c.is_ascii_alphanumeric() || "/._-".contains(c);
        ensure!(
            self.dir.is_absolute() && dir.to_string().chars().all(is_shell_safe),
            "--dir {dir}: must be an absolute path with only letters, digits and /._-"
        );

        ensure!(
            self.dir.as_os_str().len() < MAX_DIR_LEN,
            "--dir {dir}: too long for the Unix socket paths inside it"
        );
        ensure!(
            !self.dir.exists(),
            "{dir} exists: is a lab up already? Stop it with: lab down"
        );
        Ok(())
    }
}

/// Options for starting a lab's agents.
#[derive(Debug, Default)]
pub struct AgentOptions {
    /// Makes the agents write traces for invariant checking. See [`Lab::trace_file`].
    pub traced: bool,
    /// Value of the agents' `--mesh` flag, if any.
    pub mesh: Option<String>,
    /// Leaves starting the agents to the caller.
    pub manual_start: bool,
    /// Enables [`Lab::set_clock`].
    pub adjustable_clocks: bool,
    /// Binaries to use instead of [`LabConfig::peer`], by node number.
    pub binary_overrides: Mutex<BTreeMap<usize, PathBuf>>,
}

/// Handle to a running lab, which any process may have started.
pub struct Lab {
    /// The settings that the lab was started with.
    pub config: LabConfig,
    agents: AgentOptions,
    /// `None` after the teardown.
    isolation: Option<Isolation>,
    /// True if dropping this handle tears the lab down.
    owned: bool,
    watchdog: Option<Watchdog>,
}

impl Lab {
    /// Returns the first prerequisite that this machine lacks, or `None` if a lab can run here.
    pub fn missing_prerequisite() -> Option<String> {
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
        for tool in tools {
            if !is_installed(tool) {
                return Some(format!("{tool} is not installed"));
            }
        }

        let is_static = sh_ok("path=$(command -v busybox) && ! ldd $path");
        if !is_static {
            return Some("a statically linked busybox is not installed".to_owned());
        }

        None
    }

    /// Starts a lab with default agent options.
    pub fn up(config: LabConfig) -> Result<Self> {
        Self::up_with(config, AgentOptions::default())
    }

    /// Starts a lab with engines only. The caller can start agents later.
    pub fn up_without_agents(config: LabConfig) -> Result<Self> {
        Self::up_with(
            config,
            AgentOptions {
                manual_start: true,
                ..AgentOptions::default()
            },
        )
    }

    /// Starts a lab whose agents use this data plane: `kernel` or `userspace`.
    pub fn up_with_mesh(config: LabConfig, mesh: &str) -> Result<Self> {
        Self::up_with(
            config,
            AgentOptions {
                mesh: Some(mesh.to_owned()),
                ..AgentOptions::default()
            },
        )
    }

    /// Starts a lab on the engines that the environment selects.
    pub fn up_with(config: LabConfig, agents: AgentOptions) -> Result<Self> {
        Self::up_on(config, agents, &EngineChoice::from_env()?)
    }

    /// Starts a lab. Fails if a prerequisite is missing or the settings are invalid. A partly
    /// started lab is torn down.
    pub fn up_on(config: LabConfig, agents: AgentOptions, engines: &EngineChoice) -> Result<Self> {
        let lab = Self::reserve(config, agents)?;
        lab.build(engines)?;
        Ok(lab)
    }

    /// Checks the settings, starts the watchdog, and enters new namespaces. Creates no node.
    fn reserve(config: LabConfig, agents: AgentOptions) -> Result<Self> {
        if let Some(reason) = Self::missing_prerequisite() {
            bail!("the lab cannot run here: {reason}");
        }
        config.validate()?;

        fs::create_dir_all(&config.dir)?;
        let state = LabState {
            nodes: config.nodes,
            peer: config.peer.clone(),
        };
        state.save(&config.dir)?;

        // Create the handle first, so that its drop cleans up if the watchdog cannot start.
        let mut lab = Self {
            config,
            agents,
            isolation: None,
            owned: true,
            watchdog: None,
        };
        lab.watchdog = Some(Watchdog::spawn(&lab.config.dir)?);
        lab.isolation = Some(Isolation::create()?);

        let anchor = lab.spawn_detached(&["sleep", "infinity"])?;
        write_pid_file(&lab.config.dir.join(ANCHOR_FILE), anchor)?;
        Ok(lab)
    }

    /// Enters the running lab in `dir`. Dropping the handle does not tear the lab down.
    pub fn attach(dir: PathBuf) -> Result<Self> {
        let LabState { nodes, peer } = LabState::load(&dir)?;
        let anchor = running_pid(&dir.join(ANCHOR_FILE)).with_context(|| {
            let dir = dir.display();
            format!("the lab in {dir} has ended. Remove its files with: lab --dir {dir} down")
        })?;

        Ok(Self {
            config: LabConfig { nodes, dir, peer },
            agents: AgentOptions::default(),
            isolation: Some(Isolation::join(anchor)?),
            owned: false,
            watchdog: None,
        })
    }

    /// Like [`Lab::attach`], but the lab is torn down as if this process had started it.
    pub fn adopt(dir: PathBuf) -> Result<Self> {
        let watchdog = Watchdog::spawn(&dir)?;

        let mut lab = Self::attach(dir)?;
        lab.owned = true;
        lab.watchdog = Some(watchdog);
        Ok(lab)
    }

    /// Makes the lab remove itself when the process `pid` has exited, even if it is detached.
    pub fn end_with_process(&self, pid: u32) -> Result<()> {
        let script = r#"tail --pid="$0" -f /dev/null && exec "$1" --dir "$2" down"#;
        let program = lab_program()?.display().to_string();
        let dir = self.config.dir.display().to_string();

        self.spawn_detached(&["sh", "-c", script, &pid.to_string(), &program, &dir])?;
        Ok(())
    }

    /// Starts a silent process of the lab in its own session, and returns its pid.
    fn spawn_detached(&self, command: &[&str]) -> Result<u32> {
        let child = self
            .marked_command("setsid")
            .args(command)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        Ok(child.id())
    }

    /// Leaves the lab running after this handle is dropped and this process exits.
    pub fn detach(mut self) {
        self.owned = false;
        if let Some(mut watchdog) = self.watchdog.take() {
            watchdog.dismiss();
        }
    }

    /// Creates the network, the engines, the images and the agents of a reserved lab.
    fn build(&self, engines: &EngineChoice) -> Result<()> {
        self.create_bridge()?;

        for node in 1..=self.config.nodes {
            self.create_node_network(node)?;
            self.configure_engine(node, engines)?;
            self.spawn_engine(node)?;
        }

        // The registry starts while the engines do.
        images::start_registry(self)?;

        for node in 1..=self.config.nodes {
            self.await_engine(node)?;
            self.verify_engine(node, engines)?;
        }
        images::fill_registry(self, engines)?;

        if self.agents.adjustable_clocks {
            self.set_up_clocks()?;
        }
        if self.config.peer.is_some() && !self.agents.manual_start {
            self.form_cluster()?;
        }
        Ok(())
    }

    /// Starts all agents. Node 1 creates the cluster, and the others join it one at a time.
    fn form_cluster(&self) -> Result<()> {
        self.start_agent(1, None)?;

        let token = self.peer_ok(1, &["token", "-q"])?;
        for node in 2..=self.config.nodes {
            self.start_agent(node, Some(token.trim()))?;
        }
        Ok(())
    }

    /// Fails if the lab has no node with this number.
    pub fn check_node(&self, node: usize) -> Result<()> {
        let count = self.config.nodes;
        ensure!(
            (1..=count).contains(&node),
            "there is no node {node}: this lab has 1 to {count}"
        );
        Ok(())
    }

    /// Returns a command with the lab's marker in its environment. Child processes inherit the
    /// marker, and the teardown kills every process that has it.
    pub fn marked_command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command
            .env(MARKER_ENV, &self.config.dir)
            .env("PATH", search_path())
            .stdin(Stdio::null());
        command
    }

    /// Runs a shell command with the lab's marker. Fails on a non-zero exit status.
    fn sh(&self, command: &str) -> Result<()> {
        let output = self.marked_command("bash").args(["-c", command]).output()?;

        ensure!(
            output.status.success(),
            "{command}: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(())
    }

    fn node_dir(&self, node: usize) -> PathBuf {
        self.config.dir.join(node.to_string())
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if !self.owned {
            return;
        }

        if let Err(error) = self.down() {
            eprintln!("lab: {error:#}");
        }
    }
}

/// Returns the IPv4 address of a node.
pub fn address(node: usize) -> String {
    format!("{SUBNET}.{node}")
}

/// Returns the IPv4 address of the host on the lab's bridge.
pub fn host_address() -> String {
    format!("{SUBNET}.254")
}

/// Returns the name of a node's network namespace.
pub fn namespace(node: usize) -> String {
    format!("peerlab{node}")
}

/// Returns the name of the cgroup of the lab in `dir`.
fn cgroup_name(dir: &Path) -> String {
    let components = dir.iter().skip(1).map(|name| name.to_string_lossy());
    format!("peerlab-{}", Vec::from_iter(components).join("-"))
}

/// Returns the name of the host side of a node's veth pair.
fn veth_name(node: usize) -> String {
    format!("vpeerlab{node}")
}

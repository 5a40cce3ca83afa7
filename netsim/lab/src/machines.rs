//! Machines: lab nodes that boot a whole operating system, for tests of installation and SSH.
//!
//! Each machine is a fresh Debian 12 under `systemd-nspawn`, with systemd, sshd and Docker Engine,
//! but without peer. `scripts/machine` builds and boots it. Machine N has the hostname `nodeN` and
//! the address of lab node N. Root on any machine can log in to the others as `root` or as `admin`,
//! who may use `sudo`.
//!
//! A machine's pid 1 carries the lab's marker, and its mounts are in a private namespace. The lab's
//! teardown and watchdog therefore remove machines too.

use super::engine_choice::EngineChoice;
use super::process::{
    has_exited, is_installed, kill, running_pid, search_path, shell, write_pid_file,
};
use super::{
    ANCHOR_FILE, AgentOptions, Lab, LabConfig, STARTUP_TIMEOUT, cgroup_name, images, namespace,
    wait_until,
};
use anyhow::{Context, Result, ensure};
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/machine");
const ENVIRONMENT: [&str; 3] = [
    "HOME=/root",
    "USER=root",
    "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
];

/// A lab whose nodes are machines. Dropping it tears the lab down.
pub struct Machines {
    /// The lab, for its network faults, its directory and its engines' sockets. It has no agents.
    pub lab: Lab,
}

impl Machines {
    /// Returns the first prerequisite that this host lacks, or `None` if machines can run here.
    pub fn missing_prerequisite() -> Option<String> {
        if let Some(reason) = Lab::missing_prerequisite() {
            return Some(reason);
        }

        let tools = ["systemd-nspawn", "mmdebstrap", "ssh"];
        let missing = tools.into_iter().find(|tool| !is_installed(tool))?;
        Some(format!("{missing} is not installed"))
    }

    /// Boots `count` machines and fills the lab's registry. The first call downloads Debian.
    pub fn up(dir: PathBuf, count: usize) -> Result<Self> {
        if let Some(reason) = Self::missing_prerequisite() {
            anyhow::bail!("machines cannot run here: {reason}");
        }
        EngineChoice::from_env()?.check_is_default()?;

        let built = shell(&format!("'{SCRIPT}' build"))?;
        ensure!(
            built.status.success(),
            "cannot build the machines: {}",
            String::from_utf8_lossy(&built.stderr)
        );
        let root = PathBuf::from(String::from_utf8(built.stdout)?.trim());

        let config = LabConfig {
            nodes: count,
            dir,
            peer: None,
        };
        let machines = Self {
            lab: Lab::reserve(config, AgentOptions::default())?,
        };
        let lab = &machines.lab;

        lab.create_bridge()?;
        let mut launchers = Vec::new();
        for node in 1..=count {
            lab.create_node_network(node)?;
            launchers.push(machines.launch(node)?);
        }

        // These steps need no machine, so they run while the machines boot.
        machines.write_ssh_wrapper(&root)?;
        images::start_registry(lab)?;

        for (node, launcher) in (1..).zip(launchers) {
            machines.await_boot(node, launcher)?;
        }
        images::fill_registry(lab, &EngineChoice::default())?;
        Ok(machines)
    }

    /// Starts to boot a machine. Returns the launcher, whose child is the machine's systemd.
    fn launch(&self, node: usize) -> Result<Child> {
        let dir = self.lab.node_dir(node);
        fs::create_dir_all(&dir)?;
        let log = fs::File::create(dir.join("console.log"))?;

        let mut command = self.lab.marked_command("setsid");
        command
            .args([SCRIPT, "boot", &node.to_string()])
            .arg(dir.join("disk"))
            .arg(namespace(node))
            .arg(cgroup_name(&self.lab.config.dir));
        command
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .context("starting systemd-nspawn")
    }

    /// Waits until a launched machine runs Docker and sshd. Writes its pid file, and makes its
    /// engine reachable at [`Lab::engine_socket`].
    fn await_boot(&self, node: usize, mut launcher: Child) -> Result<()> {
        let boot_failure = || self.describe_boot_failure(node);

        wait_until("systemd runs", STARTUP_TIMEOUT, || {
            find_systemd(&launcher).is_some() || has_exited(&mut launcher)
        })
        .with_context(boot_failure)?;
        let systemd = find_systemd(&launcher).with_context(boot_failure)?;
        write_pid_file(&pid_file(&self.lab, node), systemd)?;

        wait_until("Docker and sshd run", STARTUP_TIMEOUT, || {
            let check =
                "systemctl is-active docker && systemctl is-active ssh && test ! -e /run/nologin";
            self.try_run(node, check)
                .is_ok_and(|output| output.status.success())
        })
        .with_context(boot_failure)?;

        // The link exists already after a previous boot.
        let _ = fs::remove_file(self.lab.engine_socket(node));
        Ok(symlink(
            self.path(node, "/run/docker.sock")?,
            self.lab.engine_socket(node),
        )?)
    }

    fn describe_boot_failure(&self, node: usize) -> String {
        let console = self.lab.node_dir(node).join("console.log");
        let log = fs::read_to_string(console).unwrap_or_default();
        format!("machine {node} did not boot:\n{log}")
    }

    /// Writes an `ssh` that runs in the lab's network, uses the machines' key, and ignores the
    /// host's configuration.
    fn write_ssh_wrapper(&self, root: &Path) -> Result<()> {
        let ssh = String::from_utf8(shell("command -v ssh")?.stdout)?;
        let ssh = ssh.trim();
        let root = root.display();
        let anchor = running_pid(&self.lab.config.dir.join(ANCHOR_FILE))
            .context("the lab's namespaces have no process")?;
        let script = format!(
            "#!/bin/sh\n\
             exec nsenter --net --target {anchor} \
             {ssh} -F none -i '{root}/root/.ssh/id_ed25519' -o IdentitiesOnly=yes \
             -o UserKnownHostsFile=/dev/null \
             -o 'GlobalKnownHostsFile={root}/etc/ssh/ssh_known_hosts' \"$@\"\n"
        );

        let bin = self.lab.config.dir.join("bin");
        fs::create_dir(&bin)?;
        fs::write(bin.join("ssh"), script)?;
        Ok(fs::set_permissions(
            bin.join("ssh"),
            fs::Permissions::from_mode(0o755),
        )?)
    }

    /// Returns a `PATH` for programs on the host. Its `ssh` logs in to the machines by address.
    pub fn ssh_path(&self) -> String {
        format!(
            "{}:{}",
            self.lab.config.dir.join("bin").display(),
            search_path()
        )
    }

    /// Builds a command that runs a bash script as root in `/root`. Fails if the machine is off.
    pub fn command(&self, node: usize, script: &str) -> Result<Command> {
        let mut command = enter(&self.lab, node)?;
        command.args(["bash", "-c", script]);
        Ok(command)
    }

    /// Runs [`Machines::command`] without input, and captures its output.
    pub fn try_run(&self, node: usize, script: &str) -> Result<Output> {
        Ok(self.command(node, script)?.stdin(Stdio::null()).output()?)
    }

    /// Returns the path at which the host reaches a file of a running machine.
    pub fn path(&self, node: usize, path: &str) -> Result<PathBuf> {
        let pid = systemd_pid(&self.lab, node)?;
        Ok(format!("/proc/{pid}/root{path}").into())
    }

    /// Cuts a machine's power and boots it again from its disk.
    pub fn reboot(&self, node: usize) -> Result<()> {
        self.power_off(node)?;
        self.power_on(node)
    }

    /// Cuts a machine's power, unless it is already off.
    pub fn power_off(&self, node: usize) -> Result<()> {
        let pid_file = pid_file(&self.lab, node);
        let killed = kill(&pid_file, "KILL");

        // The machine may have powered itself off.
        if running_pid(&pid_file).is_some() {
            killed?;
        }
        Ok(())
    }

    /// Boots a machine from its disk. Fails if it is running.
    pub fn power_on(&self, node: usize) -> Result<()> {
        let is_off = systemd_pid(&self.lab, node).is_err();
        ensure!(is_off, "machine {node} is already running");

        // The network namespace outlives the machine. A real reboot would lose all of its state.
        self.lab.sh(&format!(
            "ip link del {} && ip netns del {}",
            super::veth_name(node),
            namespace(node)
        ))?;
        self.lab.create_node_network(node)?;

        self.await_boot(node, self.launch(node)?)
    }
}

/// Returns true if `node` is a machine, even one that is off.
pub(super) fn is_machine(lab: &Lab, node: usize) -> bool {
    pid_file(lab, node).exists()
}

/// Returns the host's pid of a machine's systemd. Fails if the machine is off.
fn systemd_pid(lab: &Lab, node: usize) -> Result<u32> {
    running_pid(&pid_file(lab, node))
        .with_context(|| format!("machine {node} is off: boot it with `lab power-on {node}`"))
}

/// Returns a command that runs its arguments as root on a machine. Fails if the machine is off.
pub(super) fn enter(lab: &Lab, node: usize) -> Result<Command> {
    let pid = systemd_pid(lab, node)?;

    let mut command = Command::new("nsenter");
    command.args(["--all", "--root", "--wd", "--target", &pid.to_string()]);
    command
        .args(["/usr/bin/env", "-i", "-C", "/root"])
        .args(ENVIRONMENT);
    Ok(command)
}

/// Returns the pid of the launcher's child that runs systemd, if there is one yet.
fn find_systemd(launcher: &Child) -> Option<u32> {
    let children =
        fs::read_to_string(format!("/proc/{0}/task/{0}/children", launcher.id())).ok()?;
    children
        .split_whitespace()
        .filter_map(|pid| pid.parse().ok())
        .find(|pid| is_systemd(*pid))
}

fn is_systemd(pid: u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "systemd\n")
}

fn pid_file(lab: &Lab, node: usize) -> PathBuf {
    lab.node_dir(node).join("machine.pid")
}

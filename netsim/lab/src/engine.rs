//! One Docker Engine per node.
//!
//! Running several engines on one machine needs these workarounds:
//!
//! - libnetwork needs a fresh `/sys` in the node's namespaces. That hides the cgroups, so they are
//!   bind-mounted from a copy.
//! - Two paths under `/run` are hard-coded, so each gets a private tmpfs.
//! - tini runs as pid 1, so that one SIGKILL stops the engine and all of its containers.

use super::process::{has_exited, kill, running_pid, sh, sh_ok, write_pid_file};
use super::wait_until;
use super::{Lab, STARTUP_TIMEOUT, SUBNET, cgroup_name, http, namespace};
use anyhow::{Context, Result, bail};
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// An engine that is busy but not hung responds within this time.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const CPU_GROUPS: &str = "/sys/fs/cgroup/cpuacct";

fn is_dockerd(pid: &str) -> bool {
    fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.trim() == "dockerd")
}

impl Lab {
    /// Starts a node's engine and waits until it responds.
    pub fn start_engine(&self, node: usize) -> Result<()> {
        self.spawn_engine(node)?;
        self.await_engine(node)
    }

    /// Starts a node's engine and writes its pid file, without waiting until it responds.
    pub(super) fn spawn_engine(&self, node: usize) -> Result<()> {
        if self.is_engine_running(node) {
            bail!("the engine of node {node} is already running");
        }
        fs::create_dir_all(self.engine_data_dir(node))?;

        // The start script writes the pid to this file. Remove the file of a previous start, so
        // that it is not mistaken for the new one.
        let init_file = self.node_dir(node).join("engine.init");
        let _ = fs::remove_file(&init_file);

        let mut launcher = self
            .engine_command(node)?
            .spawn()
            .context("starting dockerd")?;

        // Record the pid first, so that a teardown can find the process.
        wait_until(
            &format!("the engine of node {node} has a process"),
            STARTUP_TIMEOUT,
            || {
                let has_pid = fs::read_to_string(&init_file).is_ok_and(|text| text.ends_with('\n'));
                has_pid || has_exited(&mut launcher)
            },
        )?;
        let pid = fs::read_to_string(&init_file).map_err(|_| self.engine_exit_error(node))?;
        write_pid_file(&self.engine_pid_file(node), pid.trim().parse()?)
            .map_err(|_| self.engine_exit_error(node))
    }

    /// Builds the command that runs the start script in the node's network namespace, and in new
    /// mount, UTS, IPC and pid namespaces. Its output goes to [`Lab::engine_log`].
    fn engine_command(&self, node: usize) -> Result<Command> {
        let log = fs::File::create(self.engine_log(node))?;

        let mut command = self.marked_command("setsid");
        command
            .env("PATH", self.engine_search_path(node))
            .arg("nsenter")
            .arg(format!("--net=/var/run/netns/{}", namespace(node)))
            .args(["unshare", "-m", "-u", "-i", "-p", "-f", "--kill-child"])
            .args(["--propagation", "private"])
            .args(["bash", "-c", &self.engine_script(node)])
            .stdout(log.try_clone()?)
            .stderr(log);
        Ok(command)
    }

    /// Returns the directory that the node's engine and agent have as `/srv`. All other paths are
    /// the same on every node.
    pub fn host_directory(&self, node: usize) -> PathBuf {
        self.node_dir(node).join("srv")
    }

    /// Returns the start script, which applies this module's workarounds and runs dockerd.
    fn engine_script(&self, node: usize) -> String {
        let node_dir = self.node_dir(node).display().to_string();
        let cgroup = cgroup_name(&self.config.dir);
        let host_directory = self.host_directory(node).display().to_string();
        let group = self.cpu_group(node).display().to_string();
        let config_file = self.engine_config_file(node).display().to_string();

        // The shell reads its pid before it mounts the new /proc, so it gets the pid in the host's
        // namespace. tini inherits that pid.
        format!(
            "set -e; \
             if [ -d {CPU_GROUPS} ]; then mkdir -p {group}; echo 0 > {group}/cgroup.procs; fi; \
             hostname node{node}; \
             read -r pid _ < /proc/self/stat; \
             mount -t proc proc /proc; \
             mkdir -p /run/docker /run/containerd; \
             mount -t tmpfs lab /run/docker; \
             mount -t tmpfs lab /run/containerd; \
             mkdir -p {host_directory}; \
             mount --bind {host_directory} /srv; \
             mkdir -p /run/docker/cgroups; \
             mount --rbind /sys/fs/cgroup /run/docker/cgroups; \
             mount -t sysfs sysfs /sys; \
             mount --move /run/docker/cgroups /sys/fs/cgroup; \
             rm -rf {node_dir}/exec {node_dir}/dockerd.pid {node_dir}/docker.sock; \
             echo $pid > {node_dir}/engine.init; \
             exec tini -s -- dockerd --data-root {node_dir}/data --exec-root {node_dir}/exec \
             --pidfile {node_dir}/dockerd.pid -H unix://{node_dir}/docker.sock \
             --config-file {config_file} \
             --insecure-registry {SUBNET}.0/24 --cgroup-parent /{cgroup}/{node}"
        )
    }

    fn cpu_group(&self, node: usize) -> PathBuf {
        PathBuf::from(CPU_GROUPS)
            .join(cgroup_name(&self.config.dir))
            .join(node.to_string())
    }

    /// Adds a process to its node's CPU accounting group. Does nothing without cgroup v1. An engine
    /// joins the group in its start script.
    pub(super) fn add_to_cpu_group(&self, node: usize, pid: u32) -> Result<()> {
        let group = self.cpu_group(node);
        if fs::metadata(CPU_GROUPS).is_err() {
            return Ok(());
        }

        fs::create_dir_all(&group)?;
        // This moves all of the process's threads. Ignore errors: the process may already have
        // exited.
        let _ = fs::write(group.join("cgroup.procs"), pid.to_string());
        Ok(())
    }

    /// Returns the CPU seconds that a node's engine, containers and agent have used since the lab
    /// started, or `None` without CPU accounting.
    pub fn cpu_s(&self, node: usize) -> Option<f64> {
        let nanoseconds = fs::read_to_string(self.cpu_group(node).join("cpuacct.usage")).ok()?;
        Some(nanoseconds.trim().parse::<f64>().ok()? / 1e9)
    }

    /// Waits until a started engine responds. Fails if it exits.
    pub(super) fn await_engine(&self, node: usize) -> Result<()> {
        let ping = format!(
            "curl -sf -m 2 --unix-socket {} http://docker/_ping",
            self.engine_socket(node).display()
        );
        wait_until(
            &format!("the engine of node {node} responds"),
            STARTUP_TIMEOUT,
            || sh_ok(&ping) || !self.is_engine_running(node),
        )?;

        if !self.is_engine_running(node) {
            return Err(self.engine_exit_error(node));
        }
        Ok(())
    }

    /// Builds an error that quotes the end of the engine's log, because teardown deletes the log.
    fn engine_exit_error(&self, node: usize) -> anyhow::Error {
        let log = fs::read_to_string(self.engine_log(node)).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(5)..].join("\n");
        anyhow::anyhow!("the engine of node {node} exited: {tail}")
    }

    /// Stops the engine with SIGTERM, as an upgrade would. Its containers stop too.
    pub fn stop_engine(&self, node: usize) -> Result<()> {
        kill(&self.engine_pid_file(node), "TERM")
            .with_context(|| format!("the engine of node {node}"))
    }

    /// Sends SIGKILL to the engine's pid 1. The kernel then kills every process in its namespace,
    /// including the containers.
    pub fn kill_engine(&self, node: usize) -> Result<()> {
        kill(&self.engine_pid_file(node), "KILL")
            .with_context(|| format!("the engine of node {node}"))
    }

    /// Sends a signal, such as `STOP` or `CONT`, to dockerd only. The containers keep running.
    pub fn signal_engine(&self, node: usize, signal: &str) -> Result<()> {
        let init = self.engine_pid(node)?;
        let children = fs::read_to_string(format!("/proc/{init}/task/{init}/children"))?;
        let dockerd = children
            .split_whitespace()
            .find(|pid| is_dockerd(pid))
            .with_context(|| format!("node {node} has no dockerd"))?;

        sh(&format!("kill -{signal} {dockerd}"))
    }

    /// Saves the goroutine stacks of a hung engine in a file that survives a restart, and returns
    /// its path. Returns `None` if the engine responds.
    pub fn dump_stacks_if_hung(&self, node: usize) -> Result<Option<PathBuf>> {
        let socket = self.engine_socket(node);
        let response = http::request_with_timeout(RESPONSE_TIMEOUT, &socket, "GET", "/info", None);
        if response.is_ok() {
            return Ok(None);
        }

        // On SIGUSR1, dockerd writes its stacks to a file and logs the path.
        self.signal_engine(node, "USR1")?;
        wait_until(
            &format!("the engine of node {node} has written its stack dump"),
            STARTUP_TIMEOUT,
            || self.stack_dump_path(node).is_some(),
        )?;

        let saved = self.node_dir(node).join("engine-stacks.log");
        let dump = self
            .stack_dump_path(node)
            .context("the engine's log no longer names the stack dump")?;
        fs::copy(dump, &saved)?;
        Ok(Some(saved))
    }

    /// Returns the path of the latest stack dump that the engine's log names.
    fn stack_dump_path(&self, node: usize) -> Option<PathBuf> {
        let log = fs::read_to_string(self.engine_log(node)).ok()?;
        let (_, path) = log
            .lines()
            .rev()
            .find_map(|line| line.split_once("goroutine stacks written to "))?;
        Some(PathBuf::from(path.trim_end_matches('"')))
    }

    /// Renames the engine's socket so that clients cannot find it, or restores it if `hidden` is
    /// false.
    pub fn set_socket_hidden(&self, node: usize, hidden: bool) -> Result<()> {
        let normal_path = self.engine_socket(node);
        let hidden_path = self.node_dir(node).join("docker.sock.away");

        let (from, to) = if hidden {
            (normal_path, hidden_path)
        } else {
            (hidden_path, normal_path)
        };
        fs::rename(&from, to).with_context(|| from.display().to_string())
    }

    /// Returns true if the node's engine is running.
    pub fn is_engine_running(&self, node: usize) -> bool {
        running_pid(&self.engine_pid_file(node)).is_some()
    }

    fn engine_pid_file(&self, node: usize) -> PathBuf {
        self.node_dir(node).join("engine.pid")
    }

    /// Returns the engine's data directory. Mounts below it are visible only to the engine.
    pub fn engine_data_dir(&self, node: usize) -> PathBuf {
        self.node_dir(node).join("data")
    }

    /// Returns the path of the engine's log.
    pub fn engine_log(&self, node: usize) -> PathBuf {
        self.node_dir(node).join("engine.log")
    }

    /// Returns the path of the engine's API socket.
    pub fn engine_socket(&self, node: usize) -> PathBuf {
        self.node_dir(node).join("docker.sock")
    }

    /// Returns the pid of the engine's init process, the ancestor of dockerd and all containers.
    /// Fails if the engine is not running.
    pub fn engine_pid(&self, node: usize) -> Result<u32> {
        running_pid(&self.engine_pid_file(node))
            .with_context(|| format!("the engine of node {node} is not running"))
    }
}

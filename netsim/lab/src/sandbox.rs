//! The directory, process group and network namespace of a cluster on loopback.
//!
//! A watchdog kills the process group and removes the directory when its standard input closes. The
//! kernel closes that pipe however this process ends, so no agent outlives it.

use crate::process::{search_path, sh_ok};
use anyhow::{Context, Result, ensure};
use std::fs;
use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// Runs a command in a new network namespace. This needs no privileges on most systems.
const UNSHARE: &str = "unshare --map-root-user --net";
const LOOPBACK_UP: &str = "ip link set lo up";
/// Arguments: the process group and the directory. A dying agent may still create a file.
const WATCHDOG: &str =
    r#"read -r _; kill -KILL -- "-$0"; rm -rf "$1" || { sleep 1; rm -rf "$1"; }"#;

/// Cumulative traffic on the loopback interface.
#[derive(Debug, Clone, Copy)]
pub struct Traffic {
    /// Bytes, including IP and UDP headers.
    pub bytes: u64,
    /// Packets.
    pub packets: u64,
}

/// Contains the agents of one cluster. Dropping it kills them and removes their files.
pub struct Sandbox {
    dir: PathBuf,
    /// An idle process that leads the process group and keeps the namespace alive.
    anchor: Child,
    watchdog: Child,
    has_namespace: bool,
}

impl Sandbox {
    /// Returns true if sandboxes get their own network namespace on this machine.
    pub fn supports_namespace() -> bool {
        sh_ok(&format!("command -v nsenter && {UNSHARE} {LOOPBACK_UP}"))
    }

    /// Creates a sandbox in `dir`, which must not exist.
    pub fn create(dir: &Path) -> Result<Self> {
        let has_namespace = Self::supports_namespace();
        let anchor = spawn_anchor(has_namespace)?;

        fs::create_dir(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let watchdog = bash(WATCHDOG)
            .arg(anchor.id().to_string())
            .arg(dir)
            .stdout(Stdio::null())
            .spawn()?;

        Ok(Self {
            dir: dir.to_owned(),
            anchor,
            watchdog,
            has_namespace,
        })
    }

    /// Returns the directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Builds a command that runs `program` in the sandbox. The child's pid is the program's pid.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = if self.has_namespace {
            let mut nsenter = Command::new("nsenter");
            nsenter
                .args(["--target", &self.anchor.id().to_string()])
                .args(["--user", "--net", "--preserve-credentials"])
                .arg(program);
            nsenter
        } else {
            Command::new(program)
        };

        command
            .stdin(Stdio::null())
            .process_group(self.anchor.id().cast_signed());
        command
    }

    /// Returns the loopback traffic. Without a namespace, it includes that of other programs.
    pub fn traffic(&self) -> Result<Traffic> {
        let interfaces = fs::read_to_string(format!("/proc/{}/net/dev", self.anchor.id()))?;
        let line = interfaces
            .lines()
            .find_map(|line| line.trim_start().strip_prefix("lo:"));

        // The first two counters are the received bytes and packets.
        let mut counters = line
            .unwrap_or_default()
            .split_whitespace()
            .filter_map(|field| field.parse().ok());
        let (bytes, packets) = counters
            .next()
            .zip(counters.next())
            .context("cannot parse /proc/PID/net/dev")?;
        Ok(Traffic { bytes, packets })
    }
}

/// Starts the anchor process, and waits until it prints a line to report that it is ready.
fn spawn_anchor(has_namespace: bool) -> Result<Child> {
    let script = if has_namespace {
        format!("exec {UNSHARE} sh -c '{LOOPBACK_UP} && echo && exec cat'")
    } else {
        "echo; exec cat".to_owned()
    };
    let mut anchor = bash(&script).stdout(Stdio::piped()).spawn()?;

    let is_ready = match &mut anchor.stdout {
        Some(output) => output.read_exact(&mut [0]).is_ok(),
        None => false,
    };
    ensure!(is_ready, "cannot create a network namespace");
    Ok(anchor)
}

/// Builds a command that runs a script in a new process group, with a pipe as its standard input.
fn bash(script: &str) -> Command {
    let mut command = Command::new("bash");
    command
        .args(["-c", script])
        .env("PATH", search_path())
        .stdin(Stdio::piped())
        .process_group(0);
    command
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        // `wait` closes the child's standard input first. It fails only if the child is gone.
        let _ = self.watchdog.wait();
        let _ = self.anchor.wait();
    }
}

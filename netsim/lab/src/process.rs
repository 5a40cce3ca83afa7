//! Shell commands, and tracking of processes that outlive their parent.
//!
//! A pid file stores both the pid and the start time, so a reused pid is never mistaken for a lab
//! process.

use super::wait_until;
use anyhow::{Context, Result, ensure};
use std::fs;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// The contents of a pid file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PidRecord {
    pid: u32,
    /// Start time, in clock ticks since boot.
    start_ticks: u64,
}

/// Writes the pid file of a process. Fails if the process has already exited.
pub fn write_pid_file(file: &Path, pid: u32) -> Result<()> {
    let start_ticks =
        start_time(pid).with_context(|| format!("process {pid} has already exited"))?;
    Ok(fs::write(file, format!("{pid} {start_ticks}\n"))?)
}

/// Returns the pid in the pid file, if that process is still running.
pub fn running_pid(file: &Path) -> Option<u32> {
    let text = fs::read_to_string(file).ok()?;
    let (pid, ticks) = text.trim().split_once(' ')?;
    let process = PidRecord {
        pid: pid.parse().ok()?,
        start_ticks: ticks.parse().ok()?,
    };

    (start_time(process.pid) == Some(process.start_ticks)).then_some(process.pid)
}

/// Sends `signal` to the process in the pid file and waits for it to exit. Fails if it is not
/// running.
pub fn kill(file: &Path, signal: &str) -> Result<()> {
    let pid = running_pid(file)
        .with_context(|| format!("{}: the process is not running", file.display()))?;
    sh(&format!("kill -{signal} {pid}"))?;

    wait_until(&format!("process {pid} has exited"), EXIT_TIMEOUT, || {
        running_pid(file).is_none()
    })
}

/// Returns true if a child process has exited.
pub fn has_exited(child: &mut Child) -> bool {
    child.try_wait().is_ok_and(|status| status.is_some())
}

/// Returns the start time of a process, or `None` if it does not exist or is a zombie.
fn start_time(pid: u32) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;

    // Skip the command name, which may contain any character.
    let fields: Vec<&str> = stat.rsplit(") ").next()?.split_whitespace().collect();
    let is_zombie = fields.first() == Some(&"Z");
    if is_zombie {
        return None;
    }

    // `starttime` is field 22 in proc(5), and `fields` starts with field 3.
    fields.get(19)?.parse().ok()
}

/// Environment variable that marks every process of a lab, including descendants. Its value is the
/// lab's directory.
pub const MARKER_ENV: &str = "PEERLAB_DIR";

/// Kills every process with the lab's marker, including those that have no pid file yet. The
/// calling process is exempt.
pub fn kill_marked(dir: &Path) -> Result<()> {
    let marker = format!("{MARKER_ENV}={}", dir.display());

    // A process may fork during a scan, so two consecutive scans must find nothing.
    let mut empty_scans = 0;
    wait_until(
        &format!("the processes of {} have exited", dir.display()),
        EXIT_TIMEOUT,
        || {
            let pids = marked_pids(&marker);
            if !pids.is_empty() {
                // Ignore errors: a process may already have exited.
                let list = Vec::from_iter(pids.iter().map(u32::to_string));
                sh_ok(&format!("kill -KILL {}", list.join(" ")));
            }

            empty_scans = if pids.is_empty() { empty_scans + 1 } else { 0 };
            empty_scans == 2
        },
    )
}

/// Returns the other processes whose environment contains `marker`, of the form `NAME=VALUE`.
fn marked_pids(marker: &str) -> Vec<u32> {
    let Ok(processes) = fs::read_dir("/proc") else {
        return Vec::new();
    };

    processes
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok())
        .filter(|pid| *pid != std::process::id() && has_marker(*pid, marker))
        .collect()
}

fn has_marker(pid: u32, marker: &str) -> bool {
    let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    environment
        .split(|byte| *byte == 0)
        .any(|entry| entry == marker.as_bytes())
}

/// Returns true if a program is on the [`search_path`].
pub fn is_installed(tool: &str) -> bool {
    sh_ok(&format!("command -v {tool} >/dev/null"))
}

/// Returns `PATH` plus the `sbin` directories, which contain `dockerd` and `ip`.
pub fn search_path() -> String {
    format!(
        "{}:/usr/sbin:/sbin",
        std::env::var("PATH").unwrap_or_default()
    )
}

/// Runs a bash command and captures its output.
pub fn shell(command: &str) -> std::io::Result<Output> {
    Command::new("bash")
        .args(["-c", command])
        .env("PATH", search_path())
        .stdin(Stdio::null())
        .output()
}

/// Runs a bash command and returns true if it succeeded.
pub fn sh_ok(command: &str) -> bool {
    shell(command).is_ok_and(|output| output.status.success())
}

/// Runs a bash command. A non-zero exit status is an error that includes stderr.
pub fn sh(command: &str) -> Result<()> {
    let output = shell(command)?;
    ensure!(
        output.status.success(),
        "{command}: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_pid_is_not_mistaken_for_lab_process() {
        let file = std::env::temp_dir().join(format!("peerlab-pid-{}", std::process::id()));
        let mut child = Command::new("sleep").arg("600").spawn().unwrap();
        write_pid_file(&file, child.id()).unwrap();
        assert_eq!(running_pid(&file), Some(child.id()));
        fs::write(&file, format!("{} 1\n", child.id())).unwrap();
        assert_eq!(running_pid(&file), None);
        assert!(kill(&file, "KILL").is_err() && child.try_wait().unwrap().is_none());
        write_pid_file(&file, child.id()).unwrap();
        kill(&file, "KILL").unwrap();
        assert_eq!(running_pid(&file), None);
        child.wait().unwrap();
        assert!(write_pid_file(&file, child.id()).is_err());
        fs::remove_file(file).unwrap();
    }
}

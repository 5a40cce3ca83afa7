//! Watchdog process that tears down a lab when the process that created it dies.
//!
//! The creator can die at any time, from Ctrl-C, a panic or a test runner's SIGKILL. The watchdog
//! reads from a pipe, which the kernel closes in all of these cases.

use super::process::search_path;
use anyhow::{Context, Result};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// Handle to a running watchdog process.
pub struct Watchdog {
    process: Child,
}

impl Watchdog {
    /// Starts a watchdog for the lab in `dir`. The watchdog waits until it is dismissed or this
    /// process exits.
    pub fn spawn(dir: &Path) -> Result<Self> {
        // Use a new session, so that Ctrl-C in the terminal does not reach the watchdog.
        let process = Command::new("setsid")
            .arg(lab_program()?)
            .arg("--dir")
            .arg(dir)
            .arg("watchdog")
            .env("PATH", search_path())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .context("starting the lab's watchdog")?;
        Ok(Self { process })
    }

    /// Stops the watchdog without a teardown. Used when the lab is detached or already removed.
    pub fn dismiss(&mut self) {
        // Ignore errors: the watchdog may already have exited.
        if let Some(mut pipe) = self.process.stdin.take() {
            let _ = pipe.write_all(b"dismissed\n");
        }
        let _ = self.process.wait();
    }
}

/// Returns the `lab` binary next to this executable, or in the nearest directory above it. Cargo
/// keeps tests and benchmarks several levels below the programs.
pub fn lab_program() -> Result<PathBuf> {
    std::env::current_exe()?
        .ancestors()
        .skip(1)
        .map(|dir| dir.join("lab"))
        .find(|lab| lab.is_file())
        .context("the lab program is not built: cargo build -p netsim-lab")
}

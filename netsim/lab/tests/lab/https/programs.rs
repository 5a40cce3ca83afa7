//! Servers and clients that run beside the lab.
//!
//! All of them carry the lab's marker, so its watchdog kills them if the test process dies.

use crate::support::{KillOnDrop, TIMEOUT, output_text};
use netsim_lab::{Lab, wait_until};
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Duration;

/// Builds the command for a simple shell command line. The program replaces the shell, so a signal
/// to the child process reaches the program.
fn command(lab: &Lab, line: &str) -> Command {
    let mut command = lab.marked_command("bash");
    command.args(["-c", &format!("exec {line}")]);
    command
}

/// Runs a program on the host. It may fail.
pub fn try_run(lab: &Lab, line: &str) -> Output {
    command(lab, line).output().unwrap()
}

/// Like [`try_run`], but returns stdout and panics if the program fails.
#[track_caller]
pub fn run(lab: &Lab, line: &str) -> String {
    let output = try_run(lab, line);
    assert!(output.status.success(), "{line}: {}", output_text(&output));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// A program in the background, which is killed when this value is dropped.
pub struct Background {
    process: KillOnDrop,
    log_file: PathBuf,
}

impl Background {
    /// Starts a program. Its output goes to `NAME.log` in the lab's directory.
    pub fn start(lab: &Lab, name: &str, line: &str) -> Self {
        let log_file = lab.config.dir.join(format!("{name}.log"));
        let log = File::create(&log_file).unwrap();

        let child = command(lab, line)
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        Self {
            process: KillOnDrop(child),
            log_file,
        }
    }

    /// Returns the output so far.
    pub fn log(&self) -> String {
        let bytes = fs::read(&self.log_file).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Waits until `condition` holds. On timeout, panics with the program's output.
    pub fn wait_until(&self, description: &str, condition: impl FnMut() -> bool) {
        if let Err(error) = wait_until(description, TIMEOUT, condition) {
            panic!("{error}\n{}", self.log());
        }
    }

    /// Returns whether the program has yet to exit.
    pub fn is_running(&mut self) -> bool {
        self.process.0.try_wait().unwrap().is_none()
    }

    /// Like [`Self::finish`], but waits for as long as the program keeps printing. The time that a
    /// fixed amount of work needs depends on the machine.
    pub fn finish_unless_stalled(mut self) {
        while self.is_running() {
            let length = self.log().len();
            let has_progressed = || self.log().len() > length || !self.is_running();

            if let Err(error) = wait_until("the program makes progress", TIMEOUT, has_progressed) {
                panic!("{error}\n{}", self.log());
            }
        }

        self.finish(TIMEOUT);
    }

    /// Waits until the program exits. Panics with its output if it fails or takes too long.
    pub fn finish(mut self, timeout: Duration) {
        if let Err(error) = wait_until("the program has exited", timeout, || !self.is_running()) {
            panic!("{error}\n{}", self.log());
        }

        let status = self.process.0.wait().unwrap();
        assert!(status.success(), "{status}\n{}", self.log());
    }
}

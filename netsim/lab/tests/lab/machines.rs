//! Shared helpers for the tests that run on [`Machines`].

use crate::support::{TIMEOUT, assert_nothing_left, lab_dir, require_peer};
use netsim_lab::machines::Machines;
use netsim_lab::{Lab, wait_patiently};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

/// The root of the source tree.
pub const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Fresh machines without peer. The methods panic on failure.
pub struct Fixture {
    machines: Machines,
    peer: PathBuf,
}

impl Fixture {
    /// Boots the machines.
    pub fn up(count: usize) -> Self {
        Self {
            peer: require_peer(),
            machines: Machines::up(lab_dir(), count).unwrap(),
        }
    }

    pub fn lab(&self) -> &Lab {
        &self.machines.lab
    }

    /// Builds a command that runs a bash script as root in `/root`.
    pub fn command(&self, node: usize, script: &str) -> Command {
        self.machines.command(node, script).unwrap()
    }

    /// Runs a script, which may fail.
    pub fn try_run(&self, node: usize, script: &str) -> Output {
        self.command(node, script)
            .stdin(Stdio::null())
            .output()
            .unwrap()
    }

    /// Runs a script and returns stdout. Panics with the machines' journals if the script fails.
    #[track_caller]
    pub fn run(&self, node: usize, script: &str) -> String {
        let output = self.try_run(node, script);
        let stdout = String::from_utf8_lossy(&output.stdout);
        let stderr = String::from_utf8_lossy(&output.stderr);

        assert!(
            output.status.success(),
            "`{script}` on machine {node}:\n{stdout}{stderr}\n{}",
            self.journals()
        );
        stdout.into_owned()
    }

    /// Waits until `condition` holds. Panics with the machines' journals on timeout.
    #[track_caller]
    pub fn wait_until(&self, description: &str, condition: impl FnMut() -> bool) {
        if let Err(error) = wait_patiently(description, TIMEOUT, condition) {
            panic!("{error}\n{}", self.journals());
        }
    }

    /// Returns the end of the agent's log.
    pub fn journal(&self, node: usize) -> String {
        let script = "journalctl -u peer -n 20 -o cat";

        // A machine that is off must not hide the failure that is being reported.
        let output = match self.machines.command(node, script) {
            Ok(mut command) => command.stdin(Stdio::null()).output().unwrap(),
            Err(error) => return error.to_string(),
        };
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    fn journals(&self) -> String {
        (1..=self.lab().config.nodes)
            .map(|node| format!("machine {node}:\n{}\n", self.journal(node)))
            .collect()
    }

    /// Returns the path at which the host reaches a file of a machine.
    pub fn path(&self, node: usize, path: &str) -> PathBuf {
        self.machines.path(node, path).unwrap()
    }

    /// Copies a file or a directory from the host to the path `destination` of a machine.
    pub fn copy_to(&self, node: usize, source: impl AsRef<Path>, destination: &str) {
        let mut copy = Command::new("cp");
        copy.arg("-RT")
            .arg(source.as_ref())
            .arg(self.path(node, destination));
        run_on_host(&mut copy);
    }

    /// Copies the files of a release to `/root/release`.
    pub fn copy_release(&self, node: usize) {
        self.copy_to(node, self.release(), "/root/release");
    }

    /// Packages the binary under test, once for each lab, and returns the directory with the files.
    pub fn release(&self) -> PathBuf {
        self.package("release", &["--no-image"])
    }

    /// Like `release`, but also builds the container image.
    pub fn release_with_image(&self) -> PathBuf {
        self.package("release-with-image", &[])
    }

    /// Runs `scripts/release` into the directory `name` of the lab, unless that exists already.
    fn package(&self, name: &str, options: &[&str]) -> PathBuf {
        let release = self.lab().config.dir.join(name);
        if release.exists() {
            return release;
        }

        let mut script = Command::new(format!("{REPOSITORY}/scripts/release"));
        script.args(options);
        script.arg("--binary").arg(&self.peer);
        script.arg("--out").arg(&release);
        run_on_host(&mut script);
        release
    }

    /// Returns a `PATH` for programs on the host. Its `ssh` logs in to the machines by address.
    pub fn ssh_path(&self) -> String {
        self.machines.ssh_path()
    }

    pub fn is_off(&self, node: usize) -> bool {
        self.machines.command(node, "true").is_err()
    }

    /// Cuts a machine's power and boots it again.
    pub fn reboot(&self, node: usize) {
        self.machines.reboot(node).unwrap();
    }

    /// Tears down the lab and checks that it left nothing behind.
    pub fn tear_down(mut self) {
        self.machines.lab.down().unwrap();
        assert_nothing_left(&self.lab().config.dir);
    }
}

fn run_on_host(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
}

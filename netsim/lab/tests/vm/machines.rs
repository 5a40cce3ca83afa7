//! The virtual machines: their power, their QEMU monitors, and commands over SSH.
//!
//! `scripts/vm` builds and boots them. Machine N has the hostname `nodeN`. The methods panic on
//! failure.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::Ipv4Addr;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

/// The root of the source tree.
pub const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
pub const NODES: [usize; 3] = [1, 2, 3];

/// The directory that `scripts/vm isolate` mounts.
const RUN_DIR: &str = "/run/vm";
/// How long a command or a wait may take.
const TIMEOUT: Duration = Duration::from_secs(900);
/// Each check takes CPU time from an emulated machine.
const POLL_INTERVAL: Duration = Duration::from_secs(3);
const MONITOR_PROMPT: &[u8] = b"(qemu) ";

pub fn address(node: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 78, 0, node.try_into().unwrap())
}

/// Runs `step` for all nodes at the same time.
pub fn on_all_nodes(step: impl Fn(usize) + Sync) {
    let step = &step;
    std::thread::scope(|scope| {
        for node in NODES {
            scope.spawn(move || step(node));
        }
    });
}

/// Runs a bash script on the host, in the source tree, and returns its output.
#[track_caller]
pub fn run_on_host(script: &str) -> String {
    let mut command = Command::new("bash");
    command.args(["-euo", "pipefail", "-c", script]);

    let output = command.current_dir(REPOSITORY).output().unwrap();
    assert!(output.status.success(), "`{script}`: {}", text(&output));
    stdout(&output)
}

/// Returns both output streams of a command.
pub fn text(output: &Output) -> String {
    let stderr = String::from_utf8_lossy(&output.stderr);
    format!("{}\n{stderr}", stdout(output))
}

pub fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// The machines. Dropping this cuts their power.
pub struct Machines {
    /// Has a directory for each machine. All tests of one run share it, and take turns.
    pub dir: PathBuf,
    /// The directory of the image, which has the SSH keys.
    image: PathBuf,
    /// The QEMU process of each machine that is on.
    emulators: Mutex<BTreeMap<usize, Child>>,
    started_at: Instant,
}

impl Machines {
    /// Returns machines that are off. A test must call this first, because the test starts again
    /// if it is not yet in the machines' network.
    pub fn new() -> Self {
        if std::env::var_os("PEER_TEST_VM_ISOLATED").is_none() {
            restart_in_own_network();
        }

        Self {
            dir: RUN_DIR.into(),
            image: run_on_host("scripts/vm build").into(),
            emulators: Mutex::default(),
            started_at: Instant::now(),
        }
    }

    fn node_dir(&self, node: usize) -> PathBuf {
        self.dir.join(node.to_string())
    }

    /// Prints a step of the test, for the report of a failure.
    pub fn log(&self, step: &str) {
        eprintln!("[{:4} s] {step}", self.started_at.elapsed().as_secs());
    }

    /// Starts a machine with these further options of QEMU. It does not wait for the boot.
    ///
    /// A machine that reboots stays off, so that the test decides when it returns.
    pub fn power_on(&self, node: usize, options: &[&str]) {
        self.log(&format!("power on node{node}"));
        let emulator = Command::new(format!("{REPOSITORY}/scripts/vm"))
            .args(["boot", &node.to_string()])
            .arg(self.node_dir(node))
            .arg("-no-reboot")
            .args(options)
            .spawn()
            .unwrap();

        self.emulators.lock().unwrap().insert(node, emulator);
    }

    /// Cuts the power of `nodes` at the same instant. They lose what they have not flushed.
    pub fn cut_power(&self, nodes: &[usize]) {
        let mut emulators = self.emulators.lock().unwrap();
        for node in nodes {
            emulators.get_mut(node).unwrap().kill().unwrap();
        }

        for &node in nodes {
            emulators.remove(&node).unwrap().wait().unwrap();
            self.log(&format!("node{node} is off"));

            // Otherwise the next command would wait on the dead connection.
            let _ = self.ssh(node).args(["-O", "exit"]).output();
        }
    }

    /// Waits until a machine has turned itself off.
    pub fn wait_until_off(&self, node: usize) {
        self.wait_until(&format!("node{node} has shut down"), || {
            let mut emulators = self.emulators.lock().unwrap();
            let status = emulators.get_mut(&node).unwrap().try_wait().unwrap();
            status.is_some()
        });
        self.cut_power(&[node]);
    }

    /// Runs a command of QEMU's monitor that prints nothing, such as `stop`.
    pub fn monitor(&self, node: usize, command: &str) {
        let socket = self.node_dir(node).join("monitor");
        let mut stream = None;
        self.wait_until(&format!("node{node} accepts `{command}`"), || {
            stream = UnixStream::connect(&socket).ok();
            stream.is_some()
        });

        let mut stream = stream.unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        read_until_prompt(&mut stream);
        writeln!(stream, "{command}").unwrap();

        // The first line is the echo of the command.
        let reply = read_until_prompt(&mut stream);
        let errors: Vec<&str> = reply.lines().skip(1).collect();
        assert!(errors.is_empty(), "`{command}` on node{node}: {errors:?}");
    }

    /// Builds an `ssh` to which the caller adds a command. All commands share one connection,
    /// because a login is slow.
    fn ssh(&self, node: usize) -> Command {
        let image = self.image.display();
        let options = [
            format!("IdentityFile={image}/id_ed25519"),
            format!("UserKnownHostsFile={image}/ssh_known_hosts"),
            format!("ControlPath={}/ssh", self.node_dir(node).display()),
            "ControlMaster=auto".to_owned(),
            "ControlPersist=yes".to_owned(),
            "BatchMode=yes".to_owned(),
            "ConnectTimeout=60".to_owned(),
        ];

        let mut command = Command::new("timeout");
        command.args([&TIMEOUT.as_secs().to_string(), "ssh", "-F", "none"]);
        for option in options {
            command.args(["-o", &option]);
        }
        command.arg(format!("root@{}", address(node)));
        command
    }

    /// Builds a command that runs a bash script as root in `/root`. It stops at the first error.
    pub fn command(&self, node: usize, script: &str) -> Command {
        let mut command = self.ssh(node);
        command.arg(format!("set -e; {script}"));
        command
    }

    /// Runs a script, which may fail.
    pub fn try_run(&self, node: usize, script: &str) -> Output {
        self.command(node, script).output().unwrap()
    }

    /// Runs a script, and returns its standard output without surrounding white space.
    #[track_caller]
    pub fn run(&self, node: usize, script: &str) -> String {
        self.run_with_input(node, script, Stdio::null())
    }

    /// Like [`Self::run`], with the output of the host's script `producer` as standard input.
    #[track_caller]
    pub fn pipe(&self, producer: &str, node: usize, script: &str) {
        let mut child = Command::new("bash")
            .args(["-c", producer])
            .current_dir(REPOSITORY)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();

        self.run_with_input(node, script, child.stdout.take().unwrap().into());
        assert!(child.wait().unwrap().success(), "`{producer}` failed");
    }

    /// Copies the files in a directory of the host to the directory `destination` of a machine.
    pub fn copy(&self, source: &Path, node: usize, destination: &str) {
        let pack = format!("tar -C '{}' -c .", source.display());
        let unpack = format!("mkdir -p {destination}; tar -C {destination} -x");
        self.pipe(&pack, node, &unpack);
    }

    #[track_caller]
    fn run_with_input(&self, node: usize, script: &str, input: Stdio) -> String {
        self.log(&format!("node{node}# {script}"));
        let output = self.command(node, script).stdin(input).output().unwrap();

        assert!(output.status.success(), "{}", text(&output));
        stdout(&output)
    }

    /// Waits until `condition` holds.
    #[track_caller]
    pub fn wait_until(&self, description: &str, mut condition: impl FnMut() -> bool) {
        self.log(&format!("wait until {description}"));

        let deadline = Instant::now() + TIMEOUT;
        while !condition() {
            assert!(Instant::now() < deadline, "timed out: {description}");
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until a script succeeds.
    #[track_caller]
    pub fn wait_for_success(&self, node: usize, script: &str) {
        self.wait_until(&format!("`{script}` succeeds on node{node}"), || {
            self.try_run(node, script).status.success()
        });
    }

    /// Waits until the output of a script is `expected`.
    #[track_caller]
    pub fn wait_for_output(&self, node: usize, script: &str, expected: &str) {
        let description = format!("`{script}` prints {expected:?} on node{node}");
        self.wait_until(&description, || {
            stdout(&self.try_run(node, script)) == expected
        });
    }

    /// Prints what a machine and its agent report.
    fn describe(&self, node: usize) {
        let console = fs::read(self.node_dir(node).join("console")).unwrap_or_default();
        let console = String::from_utf8_lossy(&console[console.len().saturating_sub(1_000)..]);

        let script = "set +e; peer status; peer service ps --no-trunc $(peer service ls -q); \
                      docker ps --all; docker node ls; docker stack ps --no-trunc old; \
                      journalctl -u peer -n 60 -o cat";
        let report = text(&self.try_run(node, &format!("timeout 60 bash -c '{script}'")));
        eprintln!("==== node{node}\n{console}\n{report}");
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        self.emulators.clear_poison();
        let nodes: Vec<usize> = self.emulators.lock().unwrap().keys().copied().collect();

        if std::thread::panicking() {
            for &node in &nodes {
                self.describe(node);
            }
        }
        self.cut_power(&nodes);
    }
}

/// Replaces this process with the same test under `scripts/vm isolate`. nextest runs one test in each
/// process, so no other test is affected.
fn restart_in_own_network() -> ! {
    let run = std::env::var("NEXTEST_RUN_ID").expect("run this test with `scripts/test vm`");

    let error = Command::new(format!("{REPOSITORY}/scripts/vm"))
        .args(["isolate", &run])
        .arg(std::env::current_exe().unwrap())
        .args(std::env::args_os().skip(1))
        .exec();
    panic!("cannot run scripts/vm: {error}");
}

/// Returns what the monitor prints before its next prompt.
fn read_until_prompt(stream: &mut UnixStream) -> String {
    let mut reply = Vec::new();
    while !reply.ends_with(MONITOR_PROMPT) {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        reply.extend(byte);
    }

    reply.truncate(reply.len() - MONITOR_PROMPT.len());
    String::from_utf8_lossy(&reply).into_owned()
}

//! End-to-end tests of `peer demo --tour` and `peer demo --chaos`.
//!
//! The tests run the binary with the built-in engine, check its output, stop it with Ctrl-C and
//! check that it leaves no files behind.

use rustix::process::{Pid, Signal, kill_process};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

struct DemoProcess {
    child: Child,
    lines: Receiver<String>,
    output_lines: Vec<String>,
}

impl Drop for DemoProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl DemoProcess {
    fn start(dir: &Path, args: &[&str]) -> Self {
        let port = std::net::TcpListener::bind("0.0.0.0:0").unwrap().local_addr().unwrap().port();
        let mut command = Command::new(env!("CARGO_BIN_EXE_peer"));
        command.args(["demo", "--engine", "demo", "--port", &port.to_string()]).args(args).env("TMPDIR", dir);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::inherit()).spawn().unwrap();
        let stdout = BufReader::new(child.stdout.take().unwrap());
        let (sender, lines) = channel();
        std::thread::spawn(move || stdout.lines().map_while(Result::ok).all(|line| sender.send(line).is_ok()));
        Self { child, lines, output_lines: Vec::new() }
    }

    fn wait_for_line(&mut self, description: &str, predicate: impl Fn(&str) -> bool) -> String {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            match self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(line) => {
                    self.output_lines.push(line.clone());
                    if predicate(&line) {
                        return line;
                    }
                }
                Err(error) => {
                    let suffix = if error == RecvTimeoutError::Timeout { "" } else { " (the process has exited)" };
                    panic!("did not receive {description}{suffix}; output:\n{}", self.output_lines.join("\n"))
                }
            }
        }
    }

    fn interrupt_and_check_cleanup(mut self, dir: &Path) {
        for entry in std::fs::read_dir(dir).unwrap() {
            let mode = entry.unwrap().metadata().unwrap().permissions().mode();
            assert_eq!(mode & 0o077, 0, "only the owner may access the demo's files");
        }
        kill_process(Pid::from_raw(self.child.id().cast_signed()).unwrap(), Signal::INT).unwrap();
        self.wait_for_line("the cleanup message", |line| line.contains("cleaning up"));
        let status = self.child.wait().unwrap();
        assert!(status.success(), "{status}");
        let leftovers: Vec<_> = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert!(leftovers.is_empty(), "{leftovers:?}");
    }
}

#[test]
fn tour_runs_all_steps_without_failed_requests() {
    let dir = tempfile::tempdir().unwrap();
    let dashboard_addr = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let mut demo =
        DemoProcess::start(dir.path(), &["--tour", "--nodes", "3", "--pace", "1", "--dashboard", &dashboard_addr]);
    demo.wait_for_line("the dashboard link with the requested address", |line| {
        line.contains(&format!("http://{dashboard_addr}/#token="))
    });
    demo.wait_for_line("the scale command", |line| line.ends_with("peer service scale greeters=5"));
    let summary = demo.wait_for_line("the update under load", |line| line.contains("requests were sent"));
    assert!(summary.ends_with("; 0 failed."), "{summary}");
    demo.wait_for_line("the update to the broken image", |line| line.contains("greeter:bad"));
    demo.wait_for_line("the rollback command", |line| line.ends_with("peer service rollback greeters"));
    demo.wait_for_line("the drain", |line| line.ends_with("peer node update --availability drain node3"));
    demo.wait_for_line("the crash", |line| line.starts_with("$ kill -9 "));
    demo.wait_for_line("a node list that shows node2 as down", |line| {
        line.contains(" node2 ") && line.contains("Down")
    });
    demo.wait_for_line("the restart of node2", |line| line.starts_with("node2 is back"));
    demo.wait_for_line("the end of the tour", |line| line.contains("The tour is complete"));
    demo.interrupt_and_check_cleanup(dir.path());
}

#[test]
fn chaos_recovers_killed_and_frozen_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let mut demo = DemoProcess::start(dir.path(), &["--chaos", "--nodes", "3", "--pace", "1", "--dashboard", "none"]);
    demo.wait_for_line("the warning", |line| line.contains("at random"));
    for _ in 0..2 {
        demo.wait_for_line("an injected fault", |line| line.starts_with("chaos: node"));
        let recovery_line =
            demo.wait_for_line("a node's recovery", |line| line.contains(" is back") || line.contains(" resumes"));
        assert!(!recovery_line.contains("node1"), "{recovery_line}");
    }
    assert!(!demo.output_lines.iter().any(|line| line.contains("#token=")), "the dashboard must be disabled");
    demo.interrupt_and_check_cleanup(dir.path());
}

#[test]
fn chaos_with_fewer_than_three_nodes_is_rejected() {
    let args = ["demo", "--engine", "demo", "--chaos", "--nodes", "2"];
    let output = Command::new(env!("CARGO_BIN_EXE_peer")).args(args).output().unwrap();
    assert!(!output.status.success());
    assert!(String::from_utf8_lossy(&output.stderr).contains("3 nodes or more"));
}

//! End-to-end tests of `peer demo --tour` and `peer demo --chaos`.
//!
//! The tests run the binary with the built-in engine, check its output, stop it with Ctrl-C and
//! check that it leaves no files behind.

use crate::support::cli::{CliCommand, RunningCommand, peer};
use crate::support::free_port;
use rustix::process::{Pid, Signal, kill_process};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

/// One step of the demo can include several rollouts or failure detections.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

fn start_demo(dir: &Path, args: &str) -> RunningCommand {
    let args = format!(
        "demo --engine demo --nodes 3 --pace 1 --port {} {args}",
        free_port()
    );
    let mut demo = RunningCommand::spawn(peer(dir).words(&args).env("TMPDIR", dir));
    demo.timeout = STEP_TIMEOUT;
    demo
}

async fn interrupt_and_check_cleanup(mut demo: RunningCommand, dir: &Path) {
    let entries: Vec<_> = std::fs::read_dir(dir).unwrap().collect();
    assert!(
        !entries.is_empty(),
        "the demo should keep its files in TMPDIR"
    );

    for entry in entries {
        let mode = entry.unwrap().metadata().unwrap().permissions().mode();
        assert_eq!(
            mode & 0o077,
            0,
            "only the owner may access the demo's files"
        );
    }

    kill_process(
        Pid::from_raw(demo.child.id().unwrap().cast_signed()).unwrap(),
        Signal::INT,
    )
    .unwrap();
    demo.wait_for_line("the cleanup message", |line| line.contains("cleaning up"))
        .await;
    let status = demo.child.wait().await.unwrap();
    assert!(status.success(), "{status}");

    let leftovers: Vec<_> = std::fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    assert!(leftovers.is_empty(), "{leftovers:?}");
}

#[tokio::test]
async fn tour_runs_all_steps() {
    let dir = tempfile::tempdir().unwrap();
    let dashboard_addr = format!("127.0.0.1:{}", free_port());
    let mut demo = start_demo(dir.path(), &format!("--tour --dashboard {dashboard_addr}"));
    demo.wait_for_line("the dashboard link with the requested address", |line| {
        line.contains(&format!("http://{dashboard_addr}/#token="))
    })
    .await;

    demo.wait_for_line("the scale command", |line| {
        line.ends_with("peer service scale greeters=5")
    })
    .await;
    let summary = demo
        .wait_for_line("the update under load", |line| {
            line.contains("requests were sent")
        })
        .await;
    assert!(summary.ends_with("; 0 failed."), "{summary}");

    demo.wait_for_line("the update to the broken image", |line| {
        line.contains("greeter:bad")
    })
    .await;
    demo.wait_for_line("the rollback command", |line| {
        line.ends_with("peer service rollback greeters")
    })
    .await;

    demo.wait_for_line("the canary release", |line| line.contains("--canary 10,50"))
        .await;
    demo.wait_for_line("the verdict", |line| {
        line.contains("rolled back") && line.contains('%')
    })
    .await;

    demo.wait_for_line("the drain", |line| {
        line.ends_with("peer node update --availability drain node3")
    })
    .await;

    demo.wait_for_line("the crash", |line| line.starts_with("$ kill -9 "))
        .await;
    demo.wait_for_line("a node list that shows node2 as down", |line| {
        line.contains(" node2 ") && line.contains("Down")
    })
    .await;
    demo.wait_for_line("the restart of node2", |line| {
        line.starts_with("node2 is back")
    })
    .await;

    demo.wait_for_line("the end of the tour", |line| {
        line.contains("The tour is complete")
    })
    .await;
    interrupt_and_check_cleanup(demo, dir.path()).await;
}

#[tokio::test]
async fn chaos_recovers_killed_and_frozen_nodes() {
    let dir = tempfile::tempdir().unwrap();
    let mut demo = start_demo(dir.path(), "--chaos --dashboard none");
    demo.wait_for_line("the warning", |line| line.contains("at random"))
        .await;

    for _ in 0..2 {
        demo.wait_for_line("an injected fault", |line| line.starts_with("chaos: node"))
            .await;
        let recovery_line = demo
            .wait_for_line("a node's recovery", |line| {
                line.contains(" is back") || line.contains(" resumes")
            })
            .await;
        assert!(!recovery_line.contains("node1"), "{recovery_line}");
    }

    assert!(
        !demo.output.iter().any(|line| line.contains("#token=")),
        "the dashboard must be disabled"
    );
    interrupt_and_check_cleanup(demo, dir.path()).await;
}

#[tokio::test]
async fn chaos_with_fewer_than_three_nodes_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    peer(dir.path())
        .words("demo --engine demo --chaos --nodes 2")
        .run()
        .await
        .expect_error("3 nodes or more");
}

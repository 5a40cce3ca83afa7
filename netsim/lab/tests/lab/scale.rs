//! Smoke tests of `lab scale`, with very small sizes.

use crate::support::{TIMEOUT, require_peer};
use netsim_lab::wait_until;
use serde_json::Value;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

fn scale(dir: &Path, peer: &Path, args: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_lab"));
    command
        .arg("--dir")
        .arg(dir.join("lab"))
        .arg("scale")
        .arg("--peer")
        .arg(peer)
        .args(args.split(' '));
    command
}

/// Counts the agents whose files are in `dir`.
fn agents_in(dir: &Path) -> usize {
    let command_lines = fs::read_dir("/proc")
        .unwrap()
        .flatten()
        .flat_map(|entry| fs::read(entry.path().join("cmdline")));
    let argument = format!("--data-dir\0{}", dir.display());
    command_lines
        .filter(|line| String::from_utf8_lossy(line).contains(&argument))
        .count()
}

#[test]
fn scale_benchmark_fills_every_table() {
    let peer = require_peer();
    let dir = tempfile::tempdir().unwrap();
    let json = dir.path().join("scale.json");
    let sizes =
        "--tasks 10 --drained-tasks 10 --services 10 --nodes 3 --idle 2 --time-limit 60 --json";
    let output = scale(dir.path(), &peer, sizes).arg(&json).output().unwrap();

    let markdown = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success(),
        "{markdown}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert!(
        markdown.contains("Real / simulated") && !markdown.contains("not finished"),
        "{markdown}"
    );

    let report: Value = serde_json::from_slice(&fs::read(json).unwrap()).unwrap();
    let tables = report["tables"].as_array().unwrap();
    for (name, key, minimum) in [
        ("update", "time_s", 0.1),
        ("drain", "time_s", 0.1),
        ("deploy-services", "time_s", 0.1),
        ("update-services", "leader_anonymous_mib", 1.0),
        ("idle", "udp_bytes_per_s", 10.0),
        ("crash", "detection_s", 1.0),
    ] {
        let table = tables.iter().find(|table| table["name"] == name).unwrap();
        assert!(
            table["rows"][0]["values"][key].as_f64().unwrap() >= minimum,
            "{table}"
        );
    }
    assert_eq!(agents_in(dir.path()), 0);
}

#[test]
fn scale_benchmark_leaves_nothing_when_killed() {
    let peer = require_peer();
    let dir = tempfile::tempdir().unwrap();
    let mut benchmark = scale(dir.path(), &peer, "idle --nodes 3")
        .stderr(Stdio::null())
        .spawn()
        .unwrap();

    let started = wait_until("three agents run", TIMEOUT, || agents_in(dir.path()) == 3);
    benchmark.kill().unwrap();
    benchmark.wait().unwrap();
    started.unwrap();

    let is_clean = || agents_in(dir.path()) == 0 && fs::read_dir(dir.path()).unwrap().count() == 0;
    wait_until("the agents and their files are gone", TIMEOUT, is_clean).unwrap();
}

//! Smoke test of the benchmark against Docker Swarm.
//!
//! It runs one short step on both orchestrators and checks the written reports. Without root or
//! dockerd, it prints `SKIPPED` and passes.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod common;

use common::peer_binary;
use netsim::lab::Lab;
use netsim::lab::swarm_bench::{SwarmBenchConfig, run};
use serde_json::Value;
use std::fs;
use std::path::PathBuf;

#[test]
fn benchmark_measures_both_orchestrators_and_writes_reports() {
    let peer = peer_binary();
    let missing =
        Lab::missing_prerequisite().or_else(|| (!peer.exists()).then(|| format!("{} is not built", peer.display())));
    if let Some(reason) = missing {
        eprintln!("SKIPPED: the comparison on real engines did not run: {reason}");
        return;
    }
    let docs = tempfile::tempdir().unwrap();
    fs::write(docs.path().join("benchmarks.md"), "# Benchmarks\n\nwritten by hand\n").unwrap();
    let dir = PathBuf::from(format!("/tmp/pl{}", std::process::id()));
    let steps = vec!["rollback".to_owned()];
    run(&SwarmBenchConfig { dir, peer, rounds: 1, steps, docs: docs.path().to_owned() }).unwrap();
    let report: Value =
        serde_json::from_str(&fs::read_to_string(docs.path().join("benchmarks.json")).unwrap()).unwrap();
    let rows = report["rows"].as_array().unwrap();
    for label in ["form a 5-node cluster", "rollback of 5"] {
        let row = rows.iter().find(|row| row["name"].as_str().unwrap().starts_with(label));
        let row = row.unwrap_or_else(|| panic!("no row {label:?} in {report}"));
        assert!(row["swarm"].is_f64() && row["peer"].is_f64() && row["ratio"].is_f64(), "{row}");
    }
    assert!(report["versions"]["dockerd"].as_str().unwrap().starts_with("Docker version"), "{report}");
    let markdown = fs::read_to_string(docs.path().join("benchmarks.md")).unwrap();
    assert!(markdown.contains("written by hand") && markdown.contains("| rollback of 5"), "{markdown}");
}

//! Smoke test of the benchmark against Docker Swarm.
//!
//! It runs one short step on both orchestrators and checks the written reports.

use crate::support::LabSlot;
use netsim_lab::swarm_bench::{SwarmBenchConfig, run};
use serde_json::Value;
use std::fs;

#[test]
fn comparison_measures_both_orchestrators_and_writes_reports() {
    let (slot, peer) = LabSlot::acquire_with_peer();
    let dir = slot.dir.clone();
    let docs = tempfile::tempdir().unwrap();
    fs::write(
        docs.path().join("benchmarks.md"),
        "# Benchmarks\n\nwritten by hand\n",
    )
    .unwrap();

    let steps = vec!["rollback".to_owned()];
    run(&SwarmBenchConfig {
        dir,
        peer,
        rounds: 1,
        steps,
        docs: docs.path().to_owned(),
    })
    .unwrap();

    let report: Value =
        serde_json::from_str(&fs::read_to_string(docs.path().join("benchmarks.json")).unwrap())
            .unwrap();
    let rows = report["rows"].as_array().unwrap();
    for label in ["form a 5-node cluster", "rollback of 5"] {
        let row = rows
            .iter()
            .find(|row| row["name"].as_str().unwrap().starts_with(label));
        let row = row.unwrap_or_else(|| panic!("no row {label:?} in {report}"));
        assert!(
            row["swarm"].is_f64() && row["peer"].is_f64() && row["ratio"].is_f64(),
            "{row}"
        );
    }
    assert!(
        report["versions"]["dockerd"]
            .as_str()
            .unwrap()
            .starts_with("Docker version"),
        "{report}"
    );

    let markdown = fs::read_to_string(docs.path().join("benchmarks.md")).unwrap();
    assert!(
        markdown.contains("written by hand") && markdown.contains("| rollback of 5"),
        "{markdown}"
    );
}

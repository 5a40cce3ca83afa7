//! One round of `lab consistency`, and the rare cases that it has found.

use crate::support::{Cluster, TIMEOUT, artifacts_dir, fresh_seed, require_peer};
use netsim_lab::consistency::{ConsistencyConfig, run_round};
use netsim_lab::{AgentOptions, Lab, http};
use serde_json::{Value, json};
use std::path::Path;

#[test]
fn history_under_faults_is_linearizable() {
    let dir = tempfile::tempdir().unwrap();
    let config = ConsistencyConfig {
        dir: dir.path().join("cluster"),
        peer: require_peer(),
        faults: 6,
        artifacts_dir: artifacts_dir("consistency"),
    };

    let violations = run_round(&config, fresh_seed()).unwrap();
    assert!(violations.is_empty(), "{violations:#?}");
}

#[test]
fn outdated_version_is_refused_while_clock_is_behind() {
    let options = AgentOptions {
        adjustable_clocks: true,
        ..AgentOptions::default()
    };
    let cluster = Cluster::bring_up(1, |config| Lab::up_with(config, options));
    cluster.run(1, "echo a | peer config create settings -");
    cluster.run(1, "echo a | peer secret create password -");
    cluster.create(1, "web", 8080, &["--replicas=0"]);

    // Until the clock has caught up, each version follows the previous one as closely as it can.
    cluster.lab.set_clock(1, -600).unwrap();

    let socket = cluster.lab.socket(1);
    for path in [
        "/configs/settings",
        "/secrets/password",
        "/services/web",
        "/nodes/node1",
    ] {
        // If versions were only 1 apart, 16 rounds would cover a whole gap between two floats.
        for round in 0..16 {
            check_only_first_update_applies(&socket, path, round);
        }
    }
    cluster.tear_down();
}

/// Reads the object at `path`, and updates that version of it several times. `round` makes the
/// first update a change.
fn check_only_first_update_applies(socket: &Path, path: &str, round: u32) {
    let object = http::request_json(socket, "GET", path, None).unwrap();
    let version = object["Version"]["Index"].as_u64().unwrap();
    let exact = version.to_string();
    let from_javascript = (version as f64).to_string();

    let update = |version: &str, label: &str| {
        let mut spec: Value = object["Spec"].clone();
        spec["Labels"] = json!({ label: round.to_string() });
        let target = format!("{path}/update?version={version}");
        http::send(TIMEOUT, socket, "POST", &target, &spec.to_string()).unwrap()
    };

    let first = update(&from_javascript, "first");
    assert_eq!(first.status, 200, "{path}: {}", first.body);

    for outdated in [exact, from_javascript] {
        let later = update(&outdated, "later");
        assert!(
            later.body.contains("update out of sequence"),
            "{path}: version {version}, sent again as {outdated}: {} {}",
            later.status,
            later.body
        );
    }
}

//! Checks that the simulator and the model checker detect known bugs when they are injected.
//!
//! An injected bug affects the whole process, so the tests run in child processes.

use crate::netsim;
use netsim::sim::detection::Detection;
use std::collections::BTreeMap;

const STORED_SEEDS: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/seeds/injected/detections.toml"
);

/// Bugs that test one invariant or one family of invariants, with the start of its id.
const EXPECTED_INVARIANTS: &[(&str, &str)] = &[
    ("last-writer-wins", "S7"),
    ("duplicate-address", "N1"),
    ("confirms-before-network-applied", "N2"),
    ("dns-ignores-networks", "N3"),
    ("ignores-volume-binding", "V1"),
    ("starts-before-binding-committed", "V"),
    ("moves-stale-volume-copy", "V1"),
    ("shares-volume-with-stopping-task", "V2"),
    ("fails-over-before-fencing", "V5"),
    ("promotes-incomplete-standby", "V7"),
    ("promotes-lagging-standby", "V9"),
    ("provisional-ignores-state", "R1"),
    ("no-provisional-replicas", "R2"),
    ("no-adoption", "R3"),
    ("rebalances-to-unstable-node", "B2"),
    ("ignores-outdated-member", "F1"),
    ("truncates-unknown-record", "F2"),
    ("token-limit-off-by-one", "T1"),
    ("rotation-keeps-issued-tokens", "T2"),
    ("worker-votes", "W1"),
    ("sends-any-data-key", "W2"),
    ("stores-plaintext-secret", "K1"),
    ("ignores-older-keys", "K2"),
    ("no-rotation-after-demotion", "K3"),
    ("ignores-disk-pressure", "P9"),
    ("hides-pending-tasks", "O1"),
    ("aborted-canary-spreads", "C5"),
    ("stable-slot-gets-canary", "C4"),
    ("routes-ignore-canary-share", "C"),
    ("forgets-pending-order", "A1"),
    ("ignores-order-backoff", "A2"),
    ("sends-any-certificate-key", "A3"),
    ("ignores-new-certificate", "A4"),
    ("starts-before-grant-committed", "J1"),
    ("repeats-scheduled-instant", "J2"),
    ("ignores-pre-start", "J3"),
    ("release-ignores-override", "G2"),
    ("release-skips-hook-wait", "G6"),
];

/// Each bug must violate an invariant within the first 200 seeds, or in its written plan.
///
/// The test tries the stored seeds first. It becomes slow when they are out of date;
/// `netsim detect --save` updates them. `netsim injected` prints detection rates.
#[test]
fn simulator_detects_every_injected_bug() {
    let stdout = netsim(&["detect", "--file", STORED_SEEDS]);

    let detections: BTreeMap<String, Detection> = toml::from_str(&stdout).unwrap();
    for (bug, expected) in EXPECTED_INVARIANTS {
        let detection = &detections[*bug];
        assert!(
            detection.invariant.starts_with(expected),
            "{bug} should violate {expected}: {detection}"
        );
    }
}

#[test]
fn model_checker_detects_every_injected_bug() {
    netsim(&["model", "--detect"]);
}

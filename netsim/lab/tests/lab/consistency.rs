//! One short round of `lab consistency`, with a fixed seed.
//!
//! `scripts/test full` runs longer rounds with new seeds.

use crate::support::require_peer;
use netsim_lab::consistency::{ConsistencyConfig, run_round};
use std::path::Path;

#[test]
fn history_under_faults_is_linearizable() {
    let dir = tempfile::tempdir().unwrap();
    let config = ConsistencyConfig {
        dir: dir.path().join("cluster"),
        peer: require_peer(),
        faults: 3,
        artifacts_dir: Path::new(env!("CARGO_TARGET_TMPDIR")).join("consistency"),
    };

    let violations = run_round(&config, 1).unwrap();
    assert!(violations.is_empty(), "{violations:#?}");
}

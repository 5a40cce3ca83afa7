//! One minute of chaos on real agents and engines, with a fixed seed.
//!
//! `scripts/test full` runs `lab chaos` for longer and with a new seed.

use crate::support::LabSlot;
use netsim_lab::chaos::{ChaosConfig, run};
use std::path::Path;
use std::time::Duration;

#[test]
fn invariants_hold_with_fixed_seed() {
    let (slot, peer) = LabSlot::acquire_with_peer();
    let dir = slot.dir.clone();
    let config = ChaosConfig {
        dir,
        peer,
        nodes: 5,
        duration: Duration::from_secs(60),
        seed: 1,
        artifacts_dir: Path::new(env!("CARGO_TARGET_TMPDIR")).join("chaos"),
    };

    let outcome = run(&config).unwrap();
    slot.assert_nothing_left();
    assert!(outcome.violations.is_empty(), "{:#?}", outcome.violations);
}

//! Chaos tests on real agents and engines: one minute with a fixed seed and one with a new seed.
//!
//! The new seed is printed; set `PEER_CHAOS_SEED` to reuse it.

use crate::support::LabSlot;
use netsim::lab::chaos::{ChaosConfig, run};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

fn assert_invariants_hold(seed: u64) {
    let Some((slot, peer)) = LabSlot::acquire_with_peer() else { return };
    let dir = slot.dir.clone();
    let config = ChaosConfig { dir, peer, nodes: 5, duration: Duration::from_secs(60), seed, artifacts_dir: None };
    let outcome = run(&config).unwrap();
    slot.assert_nothing_left();
    assert!(outcome.violations.is_empty(), "seed {seed}: {:#?}", outcome.violations);
}

#[test]
fn invariants_hold_with_fixed_seed() {
    assert_invariants_hold(1);
}

#[test]
fn invariants_hold_with_new_seed() {
    let fresh = || SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() % 1_000_000;
    let seed = std::env::var("PEER_CHAOS_SEED").map_or_else(|_| fresh(), |given| given.parse().unwrap());
    println!("PEER_CHAOS_SEED={seed}");
    assert_invariants_hold(seed);
}

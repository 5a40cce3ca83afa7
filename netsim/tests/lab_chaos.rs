//! Chaos tests on real agents and engines: one minute with a fixed seed and one with a new seed.
//!
//! The new seed is printed; set `PEER_CHAOS_SEED` to reuse it. Without root or dockerd, the tests
//! print `SKIPPED` and pass.
#![allow(clippy::disallowed_methods)]

mod common;

use netsim::lab::Lab;
use netsim::lab::chaos::{ChaosConfig, run};
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

fn assert_invariants_hold(seed: u64) {
    let peer = common::peer_binary();
    let missing =
        Lab::missing_prerequisite().or_else(|| (!peer.exists()).then(|| format!("{} is not built", peer.display())));
    if let Some(reason) = missing {
        eprintln!("SKIPPED: the chaos test on real engines did not run: {reason}");
        return;
    }
    let before = common::clean_host_resources();
    let dir = PathBuf::from(format!("/tmp/pl{}", std::process::id()));
    let config = ChaosConfig { dir, peer, nodes: 5, duration: Duration::from_secs(60), seed, artifacts_dir: None };
    let outcome = run(&config).unwrap();
    assert_eq!(common::host_resources(), before, "the lab left resources behind");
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

//! A short run of `lab soak`: one event of each kind, and a minute of random ones.

use crate::support::{artifacts_dir, fresh_seed, lab_dir, require_peer};
use netsim_lab::soak::{SoakConfig, run};
use std::time::Duration;

#[test]
fn applications_keep_their_data_and_agents_leak_nothing() {
    let config = SoakConfig {
        dir: lab_dir(),
        peer: require_peer(),
        duration: Duration::from_secs(60),
        seed: fresh_seed(),
        artifacts_dir: artifacts_dir("soak"),
    };

    run(&config).unwrap();
}

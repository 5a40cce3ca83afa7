//! Checks that the work of the cores is proportional to the number of changes.
//!
//! Valgrind counts the instructions of `netsim lifecycle` at two sizes. Unlike a duration, the
//! count does not depend on the machine's load. Unlike a counter in the code, it misses no loop.

use std::process::Command;

/// The ratio of the two sizes.
const FACTOR: usize = 8;
/// The allowed growth of the cost per task. Deeper trees account for some of it.
const MAX_GROWTH: f64 = 1.2;

fn instructions_per_task(services: usize, replicas: usize) -> f64 {
    let output = Command::new("valgrind")
        .args([
            "--tool=cachegrind",
            "--cache-sim=no",
            "--cachegrind-out-file=/dev/null",
        ])
        .args([env!("CARGO_BIN_EXE_netsim"), "lifecycle"])
        .args([
            format!("--services={services}"),
            format!("--replicas={replicas}"),
        ])
        .output()
        .expect("this test needs valgrind");
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{log}");

    let (_, count) = log
        .lines()
        .find_map(|line| line.split_once("refs:"))
        .expect("valgrind prints the count");
    let instructions: f64 = count.trim().replace(',', "").parse().unwrap();
    instructions / (services * replicas) as f64
}

fn assert_linear(small: f64, large: f64) {
    println!("instructions per task: {small:.0}, and {large:.0} with {FACTOR} times the tasks");
    assert!(
        large < small * MAX_GROWTH,
        "the cost per task grew {:.2}-fold: profile `netsim lifecycle`",
        large / small
    );
}

#[test]
fn cost_per_task_does_not_grow_with_replicas() {
    assert_linear(
        instructions_per_task(1, 125),
        instructions_per_task(1, 125 * FACTOR),
    );
}

#[test]
fn cost_per_task_does_not_grow_with_services() {
    assert_linear(
        instructions_per_task(50, 2),
        instructions_per_task(50 * FACTOR, 2),
    );
}

//! Tests of the simulator, its drivers and the model checker. They need no privileges.
//!
//! Their names select the tier:
//!
//! | Name contains | Build | Cost |
//! |---|---|---|
//! | `short::` | Any | Seconds |
//! | `long::` | The profile `sim` | Up to minutes each |
//! | Neither | The profile `sim` | A few minutes in all |

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the tests read plan files, run programs and take seeds from the clock"
)]

mod canary;
#[path = "../../../tests/conformance/mod.rs"]
mod conformance;
mod drivers;
mod https;
mod injected_bugs;
mod jobs;
mod long;
mod regressions;
mod releases;
mod rollback;
mod short;
mod simulator;
mod stacks;
mod standby;
mod sweeps;
mod trust;

use netsim::sim::plan::{Op, PlannedOp};
use std::process::Command;

/// Runs the program `netsim`, asserts that it succeeds, and returns its output.
fn netsim(args: &[&str]) -> String {
    let output = Command::new(env!("CARGO_BIN_EXE_netsim"))
        .args(args)
        .output()
        .unwrap();

    let stdout = String::from_utf8(output.stdout).unwrap();
    println!("{stdout}");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "netsim {args:?}: {stderr}");

    stdout
}

/// Returns an operation that `node` receives once, without a retry.
fn planned_op(at_ms: u64, node: usize, op: Op) -> PlannedOp {
    PlannedOp {
        at_ms,
        node,
        retry_after_ms: None,
        op,
    }
}

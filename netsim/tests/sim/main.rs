//! Tests of the simulator, its drivers and the model checker. They need no privileges.
//!
//! They take too long in a debug build. Run them with `scripts/test sim`, or with
//! `cargo nextest run --cargo-profile sim -p netsim`.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the tests read plan files"
)]

mod canary;
mod certificates;
#[path = "../../../tests/conformance/mod.rs"]
mod conformance;
mod drivers;
mod linearity;
mod model;
mod releases;
mod runs;
mod simulator;
mod trust;

use netsim::sim::plan::{Op, PlannedOp};

/// Returns an operation that `node` receives once, without a retry.
fn planned_op(at_ms: u64, node: usize, op: Op) -> PlannedOp {
    PlannedOp {
        at_ms,
        node,
        retry_after_ms: None,
        op,
    }
}

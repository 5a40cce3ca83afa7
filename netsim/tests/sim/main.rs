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
#[path = "../../../tests/conformance/mod.rs"]
mod conformance;
mod drivers;
mod linearity;
mod model;
mod releases;
mod simulator;
mod trust;

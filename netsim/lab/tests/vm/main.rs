//! Tests on three virtual machines with a stock kernel, systemd, a current Docker and ufw.
//!
//! Run them with `scripts/test vm`, or one of them with `scripts/test vm FILTER`. Each test has
//! its own network and pid namespaces, and none depends on another.
//!
//! The machines may be emulated and slow, so a test waits for conditions and asserts no times.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the tests use real clocks and files"
)]

mod cluster;
mod database;
mod load;
mod machines;
mod maintenance;
mod migrate;
mod power;
mod reboot;
mod scenario;
mod standby;
mod system;
mod wireguard;

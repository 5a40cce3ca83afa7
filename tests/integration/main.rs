//! Integration tests of `peer`: real agents, sockets and files, and the real binary.
//!
//! `scripts/test` runs most of them, and `scripts/test host` those that need root or a third-party
//! program. A test fails without what it needs, and its path names that: `as_root`, `docker_cli`,
//! `promtool`, `browser` or `clients`. `.config/nextest.toml` selects the tests by these words.
//!
//! Some tests measure their own process, so plain `cargo test` needs `--test-threads 1`.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the tests use real clocks and I/O"
)]

mod cluster_backup;
#[path = "../conformance/mod.rs"]
mod conformance;
#[path = "../conformance/engine_driver.rs"]
mod engine_driver;
#[path = "../generated/mod.rs"]
mod generated;
mod https;
mod jobs;
mod services;
mod support;

mod api_load;
mod audit;
mod canary;
mod clients;
mod cluster_scenarios;
mod command_line;
mod compose;
mod conditions;
mod credentials;
mod dashboard;
mod deletion;
mod demo_command;
mod docker_cli;
mod docker_compat;
mod docker_replay;
mod duplicate_node;
mod engine_conformance;
mod events;
mod formats;
mod images;
mod interrupt;
mod logging;
mod networks;
mod operation;
mod overload;
mod peer_cli;
mod ports;
mod promises;
mod queue;
mod reference;
mod releases;
mod remote_api;
mod route_rules;
mod security;
mod snapshots;
mod stack;
mod standby;
mod standby_volumes;
mod transport;
mod variables;
mod volumes;
mod writes;

//! Tests on real agents and Docker Engines. Most need root and `dockerd`.
//!
//! A test that cannot run fails. The tests do not build `peer`. They use the binary in the same
//! target directory, or `PEER_BIN`.
//!
//! Each lab has its own namespaces, so the tests run side by side. A test whose result depends on
//! the machine's load has a name that starts with `timed_`, and the runner gives it the machine.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the tests use real clocks and files"
)]

mod alerts;
mod applications;
mod attachments;
mod backups;
mod book;
mod buildx;
mod canary;
mod canary_kernel;
mod chaos;
#[path = "../../../../tests/conformance/mod.rs"]
mod conformance;
mod consistency;
mod credentials;
mod demo_command;
mod deploy;
mod differential;
mod disk_space;
mod django;
mod docker_cli;
mod docker_sdk;
mod docker_socket;
mod doctor;
mod engine_conformance;
#[path = "../../../../tests/conformance/engine_driver.rs"]
mod engine_driver;
mod examples;
mod exec;
mod faults;
mod firewall;
#[path = "../../../../tests/generated/mod.rs"]
mod generated;
mod held_ports;
mod https;
mod images;
mod install;
mod jobs;
mod lifecycle;
mod machines;
mod maintenance;
mod mesh;
mod migrate;
mod networks;
mod newer_engine;
mod operation;
mod port_forward;
mod private_ports;
mod promises;
mod promotion;
mod registries;
mod release_image;
mod releases;
mod rollback;
mod security;
mod setup_teardown;
mod shared_labs;
mod soak;
mod ssh;
mod stacks;
mod standby;
mod support;
#[path = "../../../../tests/conformance/trees.rs"]
mod trees;
mod upgrade;
mod volumes;

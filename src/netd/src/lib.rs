//! The network daemon, which runs a node's router and DNS server, and the agent's client for it.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "this crate performs I/O")]

mod client;
#[cfg(target_os = "linux")]
pub mod dns;
#[cfg(target_os = "linux")]
pub mod probe;

pub use client::{ProbeResult, RouterConfig, RouterError, RouterHandle, RouterStats, Unavailable};

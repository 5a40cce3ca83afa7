//! The network daemon, which runs a node's router and DNS server, and the agent's client for it.
//!
//! The daemon (`peer net`) is a separate process, so that traffic and name resolution continue
//! while the agent restarts. The agent starts it through a [`RouterHandle`], and sends it the
//! changes of the node's network table.
//!
//! # Terms
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms.
//!
//! - The *network table* is the router's desired state: the other nodes (*peers*), this node's
//!   networks, the destination of each address, and the DNS names. Each update has a *version*.
//! - The *tunnel* is WireGuard or VXLAN between the routers of two nodes.
//! - A *virtual IP* is a service's stable address. Its *backends* are the addresses of its tasks.
//! - A task is *drained* when it has no active connections left, so that it can be stopped.
//!
//! # Modules
//!
//! - `client` and `supervisor` run in the agent. `process` and `protocol` link the processes.
//! - `scope` moves the daemon out of the agent's systemd unit.
//! - `daemon` is the main loop. `router` applies the table and has a sketch, and `host` watches the
//!   node.
//! - `connections` reports when a change is in effect and when a task is drained.
//! - `dns` serves the containers' queries, and `probe` checks the tunnel to each peer.
//! - `held_ports` keeps the sockets of published ports open between two agents.
//! - `forwarding` checks that the node itself forwards the containers' packets.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O"
)]
#![cfg_attr(
    not(target_os = "linux"),
    allow(dead_code, reason = "a `RouterHandle` cannot be created")
)]

mod client;
#[cfg(target_os = "linux")]
mod connections;
#[cfg(target_os = "linux")]
mod daemon;
#[cfg(target_os = "linux")]
mod descriptors;
#[cfg(target_os = "linux")]
pub mod dns;
#[cfg(target_os = "linux")]
mod forwarding;
#[cfg(target_os = "linux")]
mod held_ports;
#[cfg(target_os = "linux")]
mod host;
#[cfg(target_os = "linux")]
pub mod probe;
#[cfg(target_os = "linux")]
mod process;
mod protocol;
#[cfg(target_os = "linux")]
mod router;
#[cfg(target_os = "linux")]
mod scope;
#[cfg(target_os = "linux")]
mod supervisor;
#[cfg(all(test, target_os = "linux"))]
mod tests;

pub use client::{
    ProbeResult, RouterConfig, RouterError, RouterHandle, RouterStats, Unavailable, uninstall,
};
#[cfg(target_os = "linux")]
pub use daemon::run_daemon;
#[cfg(target_os = "linux")]
pub use forwarding::uplink;
#[cfg(target_os = "linux")]
pub use router::check_support;
#[cfg(target_os = "linux")]
pub use scope::runs_in_agent_unit;

use parking_lot::{RwLock, RwLockReadGuard};
use peer_network::NetworkTable;
use std::sync::Arc;
use std::{fmt, io};

/// Returns whether this machine has one route that covers all of `prefix`, other than the default
/// route. Always `false` on systems without a cluster network.
pub fn is_routed(prefix: peer_model::networks::Ipv4Net) -> bool {
    #[cfg(target_os = "linux")]
    let routes = host::routes().unwrap_or_default();
    #[cfg(not(target_os = "linux"))]
    let routes: [peer_model::networks::Ipv4Net; 0] = [];

    routes.iter().any(|route| route.contains(&prefix))
}

/// The daemon's table. Only the main loop changes it, and no task holds the lock while it waits.
type SharedTable = Arc<RwLock<NetworkTable>>;

fn read(table: &SharedTable) -> RwLockReadGuard<'_, NetworkTable> {
    table.read()
}

/// Adds the operation that failed to an I/O error.
trait Context {
    fn context(self, operation: impl fmt::Display) -> Self;
}

impl<T> Context for io::Result<T> {
    fn context(self, operation: impl fmt::Display) -> Self {
        self.map_err(|error| io::Error::new(error.kind(), format!("{operation}: {error}")))
    }
}

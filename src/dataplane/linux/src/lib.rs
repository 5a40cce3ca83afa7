//! The Linux networking facilities that the routing mesh and the cluster network share.
//!
//! - [`namespace`] creates network namespaces and runs code inside them.
//! - [`conntrack`] reads the kernel's connection tracking table through [`netlink`].
//! - [`removal`] decides from that table when a backend can be stopped without failing a request.
//! - [`nft_share`] selects a percentage of the connections in a rule, and [`nft_counters`] reads
//!   named counters.
//! - [`forwarding_probe`] defines the packets that check whether a node forwards.
//! - [`tool`] runs `nft` and `iptables`, and [`nft_table`] keeps a table installed.
//!
//! The crate is empty on other systems. The glossary in `ARCHITECTURE.md` defines the common terms.

#![cfg(target_os = "linux")]
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O"
)]

pub mod conntrack;
pub mod forwarding_probe;
pub mod namespace;
pub mod netlink;
pub mod nft_counters;
pub mod nft_share;
pub mod nft_table;
pub mod removal;
pub mod tool;

/// Prefix of the name of the bridge port that leads to a node's router. It replaces the prefix of
/// the bridge's own name.
pub const ROUTER_PORT_PREFIX: &str = "pr-";

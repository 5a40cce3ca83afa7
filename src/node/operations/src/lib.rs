//! The work of an agent that needs the engines or the agents of other nodes.
//!
//! The API and the dashboard start an operation and render its result. Each feature has a client
//! for the node that received the request, and a server for the streams of other agents.
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms.
//!
//! - [`volumes`] lists, moves, exports and imports volumes.
//! - [`backups`] runs the backups that the leader has assigned, and restores snapshots.
//! - [`images`] copies images between nodes.
//! - [`deletion`] deletes this node's copies of removed volumes and images.
//! - [`containers`] connects to the container of any task, and to its ports.
//! - [`logs`] reads and merges the logs of tasks.
//! - [`crashes`] records the crashes of this node's tasks, and lists those of all nodes.
//! - [`node_stats`] reads resource usage and reachability from any node.
//! - [`drain`] predicts what a drain does to each task.
//! - [`networks`] probes the paths between nodes.
//! - [`doctor`] checks the machines and the cluster.
//!
//! All of them reach the *core*, which is the agent's state machine, through an [`AgentHandle`],
//! and read a [`Snapshot`] of it. A background task gets its work through a [`subscription`].
//! [`engine_proxy`] sends HTTP requests to a Docker Engine.
//!
//! Imports go in one direction: `doctor` uses `volumes` and `networks`, `backups` uses
//! `volumes` and `containers`, and `deletion` and `drain` use `volumes`. No other feature uses
//! another.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O; the bans protect the sans-IO crates"
)]

pub mod agent_handle;
pub mod attempts;
pub mod backups;
pub mod containers;
pub mod crashes;
pub mod deletion;
pub mod doctor;
pub mod drain;
pub mod engine_proxy;
mod error;
mod fan_out;
pub mod images;
pub mod logs;
pub mod networks;
pub mod node_stats;
pub mod refusals;
pub mod relay;
mod snapshot;
pub mod subscription;
mod upload;
#[cfg(test)]
mod views;
pub mod volumes;

pub use agent_handle::AgentHandle;
pub use error::OperationError;
pub use snapshot::{HttpsSnapshot, Selection, ServiceFilter, Snapshot, SnapshotScope};
pub use upload::{Upload, discard_upload};

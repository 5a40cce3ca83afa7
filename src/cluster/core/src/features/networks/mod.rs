//! Cluster networks and their settings. `peer-network` allocates the addresses.
//!
//! # Terms
//!
//! - An *overlay* network spans the cluster. With any other driver, a network is *node-local*: it
//!   exists separately on each engine.
//! - A *standalone* container is one that is not a task. It can join an *attachable* overlay.
//! - A node's *block* is the part of a network's subnet that the leader has given to that node. Its
//!   standalone containers get their addresses from it.

pub(crate) mod commands;
pub(crate) mod conditions;
pub(crate) mod creation;
pub(crate) mod queries;

//! Data types shared by all other parts: services, tasks, nodes, rollouts, engine operations, and
//! the keys and values of the replicated records.
//!
//! This module contains only data and its validation. It has no scheduling or replication logic.

pub mod engine;
pub mod generic_resources;
pub mod ids;
pub mod injected_bugs;
pub mod invariants;
pub mod limits;
pub mod node;
pub mod object;
pub mod record;
pub mod rollout;
pub mod service;
pub mod spec;
pub mod task;
pub mod time;
pub mod units;
pub mod voter_set;
pub mod wire;

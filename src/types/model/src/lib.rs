//! Data types shared by all other crates: services, tasks, nodes, rollouts, engine operations, and
//! the keys and values of the replicated records.
//!
//! This crate contains only data and its validation. It has no scheduling or replication logic.
//!
//! - What an operator declares for a service: [`spec`].
//! - The records of each feature: [`services`], [`tasks`], [`jobs`], [`canary`], [`nodes`],
//!   [`networks`], [`https`], [`volumes`], [`backups`], [`cluster_backup`], [`images`],
//!   [`secrets`], [`alerts`] and [`trust`].
//! - Records that all features share: [`audit`], [`problem`] and [`voter_set`].
//! - How they are stored and sent: [`record`], [`command_log`] and [`wire`].
//! - The interface to the container engine: [`engine`].
//! - Basic types: [`ids`], [`ticket`], [`time`], [`backoff`], [`units`], [`words`] and [`limits`].
//! - The removal of secrets from quoted output: [`masking`].
//! - Support for the simulator: [`invariants`], [`injected_bugs`] and [`probes`].
//!
//! # Terms
//!
//! The glossary in `ARCHITECTURE.md` defines the common terms.
//!
//! - [`record`] describes how the versions of a record are ordered, and defines ordered keys and
//!   logs.
//! - The agent's [executor](engine) runs the node's tasks on the **engine**, which is Docker.
//! - A generation is that of an agent, unless a key or a token is named.
//! - An **operator** is any client of the API. The **founder** is the node that created the
//!   cluster.
//! - A **provisional task** is the glossary's provisional replica.
//! - An **at-most-once** task runs only while it has a run permit.
//! - A deregistered task **drains**: it finishes its open connections.
//! - A **cluster network** spans all nodes.

pub mod alerts;
pub mod audit;
pub mod backoff;
pub mod backups;
pub mod canary;
pub mod cluster_backup;
pub mod command_log;
pub mod deletion;
pub mod engine;
pub mod https;
pub mod ids;
pub mod images;
pub mod injected_bugs;
pub mod invariants;
pub mod jobs;
pub mod limits;
pub mod masking;
pub mod networks;
pub mod nodes;
pub mod probes;
pub mod problem;
pub mod record;
pub mod secrets;
pub mod services;
pub mod spec;
pub mod stacks;
pub mod tasks;
pub mod ticket;
pub mod time;
pub mod trust;
pub mod units;
pub mod volumes;
pub mod voter_set;
pub mod wire;
pub mod words;

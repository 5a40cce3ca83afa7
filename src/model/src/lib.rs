//! Data types shared by all other crates: services, tasks, nodes, rollouts, engine operations, and
//! the keys and values of the replicated records.
//!
//! This crate contains only data and its validation. It has no scheduling or replication logic.
//!
//! - What an operator declares: [`spec`], [`service`], [`object`], [`image`],
//!   [`pushed_image`] and [`generic_resources`].
//! - What the cluster decides and observes: [`task`], [`rollout`], [`canary`], [`traffic`],
//!   [`node`], [`network`], [`volume`], [`disk`], [`rebalance`] and [`voter_set`].
//! - Which nodes are members, and with which rights: [`trust`].
//! - Which clients may use the TCP API: [`access`].
//! - Encrypted values and the cluster key: [`sealed`].
//! - How it is stored and sent: [`record`] and [`wire`].
//! - Records of the past: [`audit`] and [`backup`].
//! - The interface to the container engine: [`engine`].
//! - Basic types: [`ids`], [`time`], [`units`] and [`limits`].
//! - Support for the simulator: [`invariants`], [`injected_bugs`] and [`probes`].

pub mod access;
pub mod audit;
pub mod backup;
pub mod canary;
pub mod disk;
pub mod engine;
pub mod generic_resources;
pub mod ids;
pub mod image;
pub mod injected_bugs;
pub mod invariants;
pub mod limits;
pub mod lineage;
pub mod network;
pub mod node;
pub mod object;
pub mod probes;
pub mod pushed_image;
pub mod rebalance;
pub mod record;
pub mod rollout;
pub mod sealed;
pub mod service;
pub mod spec;
pub mod task;
pub mod time;
pub mod traffic;
pub mod trust;
pub mod units;
pub mod volume;
pub mod voter_set;
pub mod wire;

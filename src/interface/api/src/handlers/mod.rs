//! HTTP handlers, one module per resource. Each handler parses the request, calls the agent and
//! renders the result.

pub mod alert;
pub mod attach;
pub mod audit;
pub mod autolock;
pub mod backup;
pub mod bridges;
pub mod canary;
pub mod cert;
pub mod cluster_network;
pub mod events;
mod export;
pub mod identity;
pub mod image;
pub mod logs;
pub mod network;
pub mod node;
pub mod object;
pub mod peer;
pub mod queue;
pub mod rebalance;
pub mod repository;
pub mod run;
pub mod service;
pub mod standalone;
pub mod swarm;
pub mod system;
pub mod task;
pub mod tls;
pub mod token;
pub mod volume;

//! HTTP handlers, one module per feature. Each handler parses the request, calls the agent and
//! renders the result.

pub mod alerts;
pub mod audit;
pub mod backups;
pub mod canary;
pub mod cleanup;
pub mod cluster;
pub mod cluster_backup;
pub mod crashes;
pub mod dashboard;
pub mod doctor;
pub mod engine;
pub mod events;
pub mod https;
pub mod images;
pub mod jobs;
pub mod logs;
pub mod networks;
pub mod nodes;
pub mod ports;
pub mod queue;
pub mod secrets;
mod service_error;
pub mod services;
pub mod settings;
pub mod stacks;
pub mod swarm;
pub mod system;
pub mod tasks;
pub mod trust;
pub mod volumes;

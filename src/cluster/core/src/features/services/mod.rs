//! Services and their rollouts. `peer-orchestrator` turns a service into tasks.

pub(crate) mod commands;
pub(crate) mod conditions;
pub(crate) mod guards;
pub(crate) mod migration;
pub(crate) mod owned_jobs;
pub(crate) mod progress;
pub(crate) mod queries;
pub(crate) mod rollback;
mod state;
pub(crate) mod updates;

//! Cluster networks and their settings. `peer-network` allocates the addresses.

pub(crate) mod commands;
pub(crate) mod conditions;
pub(crate) mod creation;
pub(crate) mod queries;

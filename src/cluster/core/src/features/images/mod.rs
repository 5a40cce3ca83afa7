//! Images that were pushed to the cluster, and the nodes that exchange them.

pub mod commands;
pub(crate) mod queries;

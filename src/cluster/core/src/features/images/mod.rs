//! Images that were pushed to the cluster, and the nodes that exchange them.
//!
//! A *pushed* image is stored on the cluster's nodes instead of in a registry.

pub mod commands;
pub(crate) mod queries;

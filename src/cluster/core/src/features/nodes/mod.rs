//! Nodes: their settings, their health and their removal.

pub(crate) mod cluster_view;
pub(crate) mod commands;
pub(crate) mod conditions;
pub(crate) mod disk;
mod own_problems;
pub(crate) mod queries;

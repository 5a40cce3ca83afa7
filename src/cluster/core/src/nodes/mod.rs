//! Nodes: their settings, their health and their removal.

pub(crate) mod commands;
pub(crate) mod conditions;
pub(crate) mod disk;
pub(crate) mod queries;

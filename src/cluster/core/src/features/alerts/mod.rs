//! Alerts and their receivers. The agent sends the webhooks.

pub(crate) mod commands;
pub(crate) mod queries;

//! Scheduled jobs, pre-start hooks and one-off commands. [`peer_model::jobs`] has the records.

pub(crate) mod commands;
pub(crate) mod conditions;
pub(crate) mod queries;
pub(crate) mod summary;

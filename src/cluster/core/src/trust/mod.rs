//! Who belongs to the cluster and what each member may do: admission, keys, sealing and roles.

pub(crate) mod autolock;
pub mod commands;
pub mod keys;
pub(crate) mod queries;
pub(crate) mod roster;
pub mod sealing;
pub(crate) mod worker_filter;

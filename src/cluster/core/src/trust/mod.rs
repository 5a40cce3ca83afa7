//! The cluster's members and their rights: admission, sealing and roles.
//! `cluster::keys` holds the cluster keys.

pub(crate) mod autolock;
pub mod commands;
pub(crate) mod queries;
pub(crate) mod roster;
pub mod sealing;
pub(crate) mod worker_filter;

//! The cluster's members and their rights: joining, the encryption of secrets, and the limits on
//! workers, which may only run tasks. `cluster::keys` holds the cluster keys.

pub(crate) mod autolock;
pub mod commands;
pub(crate) mod key_requests;
pub(crate) mod queries;
pub(crate) mod roster;
pub mod sealing;

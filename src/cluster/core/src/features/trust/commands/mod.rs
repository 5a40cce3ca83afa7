//! Validation of the requests that admit nodes and clients, and that set the unlock key.

pub(crate) mod access;
pub mod admission;

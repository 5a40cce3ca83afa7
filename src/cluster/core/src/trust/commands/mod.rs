//! Validation of the requests that admit nodes and clients.

pub(crate) mod access;
pub mod admission;

//! Queries for members, clients and keys.

pub(crate) mod access;
pub(crate) mod keys;
pub(crate) mod members;

//! Queries for routes and certificates.

pub(crate) mod certificates;
pub(crate) mod routes;

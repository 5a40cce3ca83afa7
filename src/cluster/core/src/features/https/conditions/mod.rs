//! Conditions of routes and of their certificates.

pub(crate) mod certificates;
pub(crate) mod routes;

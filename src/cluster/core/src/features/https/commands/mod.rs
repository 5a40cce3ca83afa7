//! Validation of the requests about routes and certificates.

pub(crate) mod acme_reports;
pub(crate) mod certificates;
pub(crate) mod maintenance;
pub(crate) mod routes;
pub(crate) mod rules;

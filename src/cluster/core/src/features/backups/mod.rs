//! The decisions about backups into restic repositories. [`peer_model::backups`] has the records.
//!
//! - [`crate::features::backup_policies`] derives from the services which volumes are backed up together, and when.
//! - [`planner`] decides which operation starts next, and on which node.
//! - [`editor`] adds, starts and ends operations.
//!
//! The core never runs restic. An agent finds its operations with a query, and reports their
//! outcomes with a request.

pub(crate) mod commands;
pub(crate) mod conditions;
pub(crate) mod controller;
pub mod editor;
pub mod planner;
pub(crate) mod queries;

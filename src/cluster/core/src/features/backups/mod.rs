//! The decisions about backups into restic repositories. [`peer_model::backups`] has the records.
//!
//! - [`crate::features::backup_policies`] derives from the services which volumes are backed up together, and when.
//! - [`planner`] decides which operation starts next, and on which node.
//! - [`editor`] adds, starts and ends operations.
//!
//! The core never runs restic. An agent finds its operations with a query, and reports their
//! outcomes with a request.
//!
//! # Terms
//!
//! - An *operation* is a backup, a check or a post-command of one restic repository, which runs one
//!   at a time. It waits, runs once it has an *assignment* to an agent, and is finished once it has
//!   an *outcome*.
//! - A *target* is what is backed up: a volume or the cluster itself. Its *status* is the record
//!   with its latest results and its position in its schedule.
//! - A *dump* is the output of a service's dump command, such as a database's export. It is stored
//!   instead of a volume's files.
//! - A *post-command* is the command that a service runs after its backup.

pub(crate) mod commands;
pub(crate) mod conditions;
pub(crate) mod controller;
pub mod editor;
pub mod planner;
pub(crate) mod queries;

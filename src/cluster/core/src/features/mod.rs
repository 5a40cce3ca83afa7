//! The third layer: one module for each feature. These submodules have the same job in all of them:
//!
//! | Submodule | Responsibility |
//! |---|---|
//! | `commands` | Defines each command: its validation on the leader, and its other properties |
//! | `queries` | Copies the state that the API shows |
//! | `conditions` | Derives what is wrong |
//! | `controller` | Acts on the leader after a change or at a deadline, as a `Controller` |
//!
//! The module `conditions` lists the conditions of all features, and [`view`] the results of their
//! queries.

pub(crate) mod alerts;
pub(crate) mod backup_policies;
pub(crate) mod backups;
pub(crate) mod canary;
pub(crate) mod cluster_backup;
pub(crate) mod conditions;
pub(crate) mod deletion;
pub(crate) mod https;
pub(crate) mod images;
pub(crate) mod jobs;
pub(crate) mod networks;
pub(crate) mod nodes;
pub(crate) mod ports;
pub(crate) mod secrets;
pub(crate) mod services;
pub mod stacks;
pub(crate) mod tasks;
pub(crate) mod trust;
pub mod view;
pub(crate) mod volumes;

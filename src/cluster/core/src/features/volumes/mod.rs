//! Volumes: the bindings that keep a task with its data, and the changes that would split it.
//!
//! A volume is *bound* if it has a binding. A task *claims* its named volumes, host directories and
//! anonymous volumes, and runs only on their node. A hold keeps a volume's tasks stopped while its
//! data is copied.

pub(crate) mod commands;
pub(crate) mod conditions;
pub(crate) mod deletion;
pub(crate) mod earlier;
pub(crate) mod hidden;
pub(crate) mod owners;
pub(crate) mod queries;
pub(crate) mod spec_changes;
pub(crate) mod standby;
pub(crate) mod writers;

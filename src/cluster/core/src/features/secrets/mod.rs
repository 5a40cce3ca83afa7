//! Secrets and configs. `trust::sealing` encrypts their content.

pub(crate) mod commands;
mod queries;

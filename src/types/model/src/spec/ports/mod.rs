//! The parts of a spec that describe published ports.

pub(crate) mod access;
pub(crate) mod groups;
pub(crate) mod options;

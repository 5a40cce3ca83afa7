//! Published ports: their assignment, and the restrictions of private ports.

pub(crate) mod commands;
pub(crate) mod conditions;
pub(crate) mod private;
pub(crate) mod published;
pub(crate) mod restrictions;

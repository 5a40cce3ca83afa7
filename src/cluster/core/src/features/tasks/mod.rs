//! Tasks as operators see them. `local` runs those of this node.

pub(crate) mod crashes;
pub(crate) mod health;
pub(crate) mod queries;

//! The commands for credentials: join tokens, client certificates and the unlock key.

pub(crate) mod autolock;
pub(crate) mod clients;
pub(crate) mod tokens;

//! Handlers for credentials: join tokens, client certificates, autolock and the node's identity.

pub mod autolock;
pub mod clients;
mod grants;
pub mod identity;
pub mod tokens;

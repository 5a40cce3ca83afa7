//! Credentials: join tokens, and certificates for clients of the TCP API.

pub mod clients;
pub mod tokens;

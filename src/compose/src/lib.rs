//! Converts Compose files to the specs of the HTTP API.

pub mod syntax;

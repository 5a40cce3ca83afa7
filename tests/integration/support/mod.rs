//! Helpers that the tests share.

pub mod cli;
pub mod dashboard;
pub mod net;

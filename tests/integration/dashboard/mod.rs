//! Tests of the dashboard.

mod browser;
pub mod client;
mod details;
mod http;
mod webdriver;

//! Tests of the dashboard.

mod browser;
mod client;
mod cost;
mod http;
mod webdriver;

//! Tests of the dashboard.

mod browser;
mod cost;
mod http;
mod webdriver;

//! Small building blocks shared by the I/O crates.
//!
//! [`clock`] reads the time. [`accept_loop`], [`conn_limit`] and [`log_throttle`] protect listeners
//! from transient errors and from floods of unauthenticated clients. [`log_names`] adds names to
//! the ids in log lines. [`problems`] collects what is wrong with this node.
//! [`engine_config`] reads the settings of the Docker Engine that its API does not show.
//! [`engine_socket`] keeps connections from starting a stopped engine.
//! [`descriptors`] keeps some file descriptors in reserve. [`held_sockets`] passes the sockets of
//! published ports from one agent to the next. [`task`] starts background tasks. [`tls`] selects
//! the cryptography, and [`https_client`] connects to servers outside the cluster.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O"
)]

pub mod accept_loop;
pub mod clock;
pub mod conn_limit;
pub mod descriptors;
pub mod engine_config;
pub mod engine_socket;
pub mod held_sockets;
pub mod https_client;
pub mod log_names;
pub mod log_throttle;
pub mod problems;
pub mod task;
pub mod tls;
pub mod web_socket;

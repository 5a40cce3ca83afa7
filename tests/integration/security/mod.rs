//! Security tests for the threat model.
//!
//! Each test attacks real agents over QUIC, over sockets or through their processes. It checks the
//! outcome of the attack, and that legitimate clients are still served.
#![cfg(target_os = "linux")]

mod as_root;
mod autolock;
mod clients;
mod floods;
mod forged_close;
mod forgery;
mod hostile;
mod hosts;
mod http_clients;
mod images;
mod joining;
mod key_rotation;
mod leaving;
mod metrics_token;
mod path_traversal;
mod process;
mod removed;
mod replay;
mod request_limits;
mod sealing;
mod seed;
mod server_certificates;
mod workers;

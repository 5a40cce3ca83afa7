//! Helpers that the tests share.

pub mod agent_process;
pub mod cli;
pub mod cluster;
pub mod http;
pub mod net;
pub mod tls;
mod wait;

pub use wait::{TIMEOUT, wait_until, wait_until_blocking};

/// Panics unless `program` is in `PATH`.
#[track_caller]
pub fn require_program(program: &str) {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_installed = std::env::split_paths(&path).any(|dir| dir.join(program).is_file());
    assert!(
        is_installed,
        "this test needs `{program}` in PATH; `scripts/test` installs it"
    );
}

/// Returns the value of an environment variable that `scripts/test` sets. Panics if it is missing.
#[track_caller]
pub fn require_env_var(name: &str) -> String {
    match env_var(name) {
        Some(value) => value,
        None => panic!("this test needs the environment variable {name}; `scripts/test` sets it"),
    }
}

/// Returns the value of an environment variable, unless it is unset or empty.
pub fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Returns a TCP port that has no listener, and reserves it until the process exits.
pub fn free_port() -> u16 {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([0, 0, 0, 0], 0).into()).unwrap();
    let port = socket.local_addr().unwrap().port();

    // While this socket is open, Linux assigns the port to no other socket, but lets a server with
    // `SO_REUSEADDR` listen on it.
    if cfg!(target_os = "linux") {
        std::mem::forget(socket);
    }
    port
}

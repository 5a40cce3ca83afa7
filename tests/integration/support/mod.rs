//! The harness of the integration tests.
//!
//! A test uses a [`cluster`] of [`agent`]s in its own process. If it needs the real program around
//! an agent, it uses an [`agent_process`]. [`cli`], [`http`], [`tls`] and [`net`] are the clients.

pub mod agent;
pub mod agent_process;
pub mod cli;
pub mod cluster;
pub mod http;
pub mod net;
mod ports;
pub mod tls;
mod wait;

pub use ports::{address, free_port, free_tcp_addr, free_udp_addr};
pub use wait::{TIMEOUT, wait_until, wait_until_blocking};

/// Returns true if a file below `dir` contains `text`.
pub fn files_contain(dir: &std::path::Path, text: &str) -> bool {
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() && files_contain(&path, text) {
            return true;
        }

        if path.is_file() {
            let bytes = std::fs::read(path).unwrap();
            if bytes
                .windows(text.len())
                .any(|window| window == text.as_bytes())
            {
                return true;
            }
        }
    }
    false
}

/// Panics unless `program` is in `PATH`.
#[track_caller]
pub fn require_program(program: &str) {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_installed = std::env::split_paths(&path).any(|dir| dir.join(program).is_file());
    assert!(
        is_installed,
        "this test needs `{program}` in PATH; `scripts/setup` installs it"
    );
}

/// Returns the value of an environment variable that `scripts/setup` provides. Panics if it is missing.
#[track_caller]
pub fn require_env_var(name: &str) -> String {
    match env_var(name) {
        Some(value) => value,
        None => panic!(
            "this test needs the environment variable {name}; run it with `scripts/test host`"
        ),
    }
}

/// Returns the value of an environment variable, unless it is unset or empty.
pub fn env_var(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

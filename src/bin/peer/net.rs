//! The hidden command `peer net`, which runs the network daemon.

use clap::Args;
use peer_cli::CliError;

const EXAMPLES: &str = "\
Examples:
  peer start    starts the network daemon if it is not running";

/// Run the network daemon; only the agent can start it
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct NetArgs {}

/// Runs `peer net`.
pub fn run() -> Result<(), CliError> {
    #[cfg(target_os = "linux")]
    return peer_netd::run_daemon().map_err(|error| CliError::new(error.to_string()));
    #[cfg(not(target_os = "linux"))]
    Err(CliError::new("the network daemon needs Linux"))
}

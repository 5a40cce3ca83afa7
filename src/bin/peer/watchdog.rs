//! The hidden command `peer watchdog`, which stops at-most-once tasks while the agent is dead or
//! frozen.
//!
//! Such a task must never run twice, so it may run only until the deadline of its run permit, which
//! the leader keeps extending. The watchdog stops the task when the permit expires.

use clap::Args;
use peer_cli::CliError;
use std::path::PathBuf;

const EXAMPLES: &str = "\
Examples:
  peer start    starts the watchdog when the node has an at-most-once task";

/// Stop at-most-once tasks whose permit expires; only the agent can start it
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct WatchdogArgs {
    /// The socket of the Docker Engine
    engine_socket: PathBuf,
}

/// Runs `peer watchdog`.
pub fn run(args: &WatchdogArgs) -> Result<(), CliError> {
    peer_agent::run_watchdog(&args.engine_socket).map_err(|error| CliError::new(error.to_string()))
}

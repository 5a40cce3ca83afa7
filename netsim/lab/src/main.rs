//! Entry point of the `lab` program. The commands are in `netsim_lab::cli`.

use clap::Parser;
use netsim_lab::cli::{Cli, run};
use std::process::ExitCode;

fn main() -> ExitCode {
    match run(Cli::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        // Print the error and its causes, but never a backtrace, even if `RUST_BACKTRACE` is set.
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

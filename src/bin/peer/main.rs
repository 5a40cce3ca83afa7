//! The `peer` program.
//!
//! This crate holds the commands that run agents: `peer start` and `peer demo`. All other commands
//! are clients of the HTTP API and live in [`peer_cli`].
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

mod demo;
mod logging;
mod start;

use std::process::ExitCode;

/// The commands that do not use the API of a running agent.
#[derive(Debug, clap::Subcommand)]
enum LocalCommand {
    Start(Box<start::StartArgs>),
    Demo(demo::DemoArgs),
    #[command(hide = true)]
    Greeter(demo::GreeterArgs),
}

fn main() -> ExitCode {
    let result = peer_cli::run(std::env::args_os(), |command| match command {
        LocalCommand::Start(args) => start::start(*args),
        LocalCommand::Demo(args) => demo::run(&args),
        LocalCommand::Greeter(args) => demo::run_greeter(&args),
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            error.print();
            ExitCode::from(error.code())
        }
    }
}

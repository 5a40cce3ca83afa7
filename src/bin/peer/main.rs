//! The `peer` program.
//!
//! This crate holds the commands that run agents: [`start`] runs one agent, and [`demo`] runs a
//! cluster on the local machine. Both set up their log with [`logging`]. An agent runs [`net`] as
//! its network daemon. All other commands are clients of the HTTP API and live in [`peer_cli`].
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this crate performs I/O"
)]

#[cfg(test)]
#[path = "../../../tests/book/syntax.rs"]
mod book;
mod demo;
mod logging;
mod net;
mod start;
mod watchdog;

use peer_cli::CliError;
use std::process::ExitCode;

/// The commands that do not use the API of a running agent.
#[derive(Debug, clap::Subcommand)]
enum LocalCommand {
    Start(Box<start::StartArgs>),
    Demo(demo::DemoArgs),
    #[command(hide = true)]
    Greeter(demo::GreeterArgs),
    #[command(hide = true)]
    Net(net::NetArgs),
    #[command(hide = true)]
    Watchdog(watchdog::WatchdogArgs),
}

fn main() -> ExitCode {
    let check_machine: peer_cli::MachineCheck = |options| {
        Box::pin(peer_agent::check_machine(
            options.data_dir,
            options.engine,
            options.is_port_unused,
        ))
    };

    match peer_cli::run(std::env::args_os(), run_local, check_machine) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            error.print();
            ExitCode::from(error.code())
        }
    }
}

fn run_local(command: LocalCommand) -> Result<(), CliError> {
    match command {
        LocalCommand::Start(args) => start::start(*args),
        LocalCommand::Demo(args) => demo::run(&args),
        LocalCommand::Greeter(args) => demo::run_greeter(&args),
        LocalCommand::Net(net::NetArgs {}) => net::run(),
        LocalCommand::Watchdog(args) => watchdog::run(&args),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_definitions_are_valid() {
        peer_cli::command::<LocalCommand>().debug_assert();
    }

    #[test]
    fn every_command_shows_examples() {
        fn walk(command: &clap::Command) {
            if !command.has_subcommands() {
                let help = command
                    .get_after_help()
                    .map(ToString::to_string)
                    .unwrap_or_default();
                assert!(
                    help.starts_with("Examples:\n"),
                    "{} has no examples",
                    command.get_name()
                );
            }
            command.get_subcommands().for_each(walk);
        }
        walk(&peer_cli::command::<LocalCommand>());
    }
}

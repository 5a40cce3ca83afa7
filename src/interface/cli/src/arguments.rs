//! Parses the command line with clap, and adapts clap to the conventions of the docker CLI.
//!
//! A *local* command, such as `peer start`, belongs to the program that calls this crate. Its type
//! is `L`. All other commands are clients of an agent's API.

use crate::client::{CommandPolicy, HostSpec};
use crate::context::AgentChoice;
use crate::global_flags::{CONTEXT_ARG, HOST_ARG, command_flags, host_spec, innermost, tls_files};
use crate::{Cli, CliError, command, unsupported_flags};
use clap::builder::Resettable;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory, FromArgMatches, Subcommand};
use std::ffi::OsString;

/// A command line that clap has accepted.
#[derive(Debug)]
pub(super) struct ParsedArgs<L: Subcommand> {
    pub(super) cli: Cli<L>,
    pub(super) agent: AgentChoice,
    /// An error if the command does not accept `--queue` or `--request-id`.
    pub(super) policy: Result<CommandPolicy, CliError>,
}

/// The reason why the arguments did not yield a command to run.
#[derive(Debug)]
pub(super) enum ParseError {
    /// The arguments contain a Docker flag or command that `peer` does not support.
    Unsupported(CliError),
    /// Any other usage error, or a request for the help or the version. clap prints these itself.
    Clap(clap::Error),
}

/// Parses a valid local command. Returns `None` for all other arguments, including `--help`.
///
/// The definitions of the client commands take megabytes of stack and heap, which the agent and the
/// network daemon would keep for as long as they run.
pub(super) fn parse_local<L: Subcommand>(args: &[OsString]) -> Option<L> {
    if !L::has_subcommand(args.get(1)?.to_str()?) {
        return None;
    }

    let command = allow_repeated_flags(L::augment_subcommands(clap::Command::new("peer")));
    L::from_arg_matches(&command.try_get_matches_from(args).ok()?).ok()
}

/// Parses the arguments. For an unsupported Docker flag or command, the error has an explanation.
pub(super) fn parse_or_explain<L: Subcommand>(
    args: impl IntoIterator<Item = OsString>,
) -> Result<ParsedArgs<L>, ParseError> {
    let args: Vec<OsString> = args.into_iter().collect();
    parse(args.iter().cloned()).map_err(|error| {
        match unsupported_flags::explain(&error, &Cli::<L>::command(), &args) {
            Some(explanation) => ParseError::Unsupported(explanation),
            None => ParseError::Clap(error),
        }
    })
}

pub(super) fn parse<L: Subcommand>(
    args: impl IntoIterator<Item = OsString>,
) -> Result<ParsedArgs<L>, clap::Error> {
    let mut command = allow_repeated_flags(command::<L>()).mut_subcommand("service", |service| {
        service
            .mut_subcommand("create", allow_hyphen_values)
            .mut_subcommand("update", allow_hyphen_values)
    });
    command.build();

    let matches = command
        .try_get_matches_from_mut(args)
        .map_err(|error| help_if_subcommand_missing(error, &command))?;
    let cli = Cli::from_arg_matches(&matches).map_err(|error| error.format(&mut command))?;

    let host = host_spec(&matches).map(|spec| HostSpec {
        tls: tls_files(&matches),
        ..spec
    });
    let agent = AgentChoice {
        host,
        context: innermost(&matches, CONTEXT_ARG),
    };
    let policy = command_flags::policy(&matches);
    Ok(ParsedArgs { cli, agent, policy })
}

/// Replaces clap's "missing subcommand" error with the help text.
///
/// clap reports that error when only a host is given, even through `PEER_HOST`, and the error lists
/// hidden commands.
fn help_if_subcommand_missing(error: clap::Error, command: &clap::Command) -> clap::Error {
    let Some(ContextValue::String(command_path)) = error.get(ContextKind::InvalidSubcommand) else {
        return error;
    };
    if error.kind() != ErrorKind::MissingSubcommand {
        return error;
    }

    // Given only the command's names and no host, clap returns the help text as its error.
    let without_env = command
        .clone()
        .mut_arg(HOST_ARG, |arg| arg.env(Resettable::Reset));
    let words = command_path
        .split_whitespace()
        .map(str::to_owned)
        .collect::<Vec<String>>();
    without_env
        .try_get_matches_from(words)
        .err()
        .unwrap_or(error)
}

/// Makes the last value win if a single-value flag is repeated, as in the docker CLI. Scripts rely
/// on this to override defaults. List flags still accumulate.
fn allow_repeated_flags(command: clap::Command) -> clap::Command {
    command
        .args_override_self(true)
        .mut_subcommands(allow_repeated_flags)
}

/// Allows flag values that start with a hyphen, as in the docker CLI: `--args "-v"`, `--env-add
/// -X=1`.
fn allow_hyphen_values(command: clap::Command) -> clap::Command {
    command.mut_args(|arg| {
        let takes_value =
            arg.get_action().takes_values() && !arg.is_positional() && !arg.is_require_equals_set();
        arg.allow_hyphen_values(takes_value)
    })
}

//! `peer env`: the variables that the cluster holds for a stack.
//!
//! No output has their values. An argument may be a misplaced value, so no error quotes one that is
//! not known to be a name.

use super::derive::Derivation;
use super::files::{check_environment, check_forgotten_environment};
use super::proposal::{MAX_ATTEMPTS, keeps_changing};
use super::target::{name_in_folder, open_folder, parse_environment, parse_stack_name};
use super::watch::{DEFAULT_TIMEOUT, WatchOptions};
use super::{read_variables, stack_path, stack_status};
use crate::client::{Client, POLL_INTERVAL};
use crate::console::Console;
use crate::error::CliError;
use crate::hidden_input;
use crate::list::{self, ListArgs, Row};
use clap::{Args, Subcommand};
use peer_api_types::{Manifest, ReleaseCause, StackState, StackStatus, StackVariables, StringMap};
use peer_compose::Source;
use peer_model::limits::MAX_VARIABLES_BYTES;
use peer_model::units::Nanos;
use serde::de::IgnoredAny;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{IsTerminal, Read};

const SET_EXAMPLES: &str = "\
Examples:
  peer env set -e production LOG_LEVEL=debug WORKERS=4
  peer env set -e production DB_PASSWORD                 prompt for the value
  peer env set --stack shop API_KEY < key.txt";

/// Manage the variables that the cluster holds for a stack
///
/// Compose files use them like those of .env. They override .env and env_file, and the variables of
/// the shell that deploys override them. The cluster stores them encrypted.
#[derive(Debug, Subcommand)]
pub enum EnvCommand {
    /// Set variables, and update the services that use them
    ///
    /// The command needs no build, and changes nothing else. If the release fails, the services and the variables are rolled
    /// back.
    #[command(after_help = SET_EXAMPLES)]
    Set(SetArgs),
    /// Remove variables, and update the services that use them
    #[command(after_help = "Examples:\n  peer env unset -e production LOG_LEVEL")]
    Unset(UnsetArgs),
    /// List the names of the variables
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  peer env ls -e production\n  peer env ls --stack shop"
    )]
    Ls(LsArgs),
}

/// The flags that name the stack.
#[derive(Debug, Args)]
struct StackFlags {
    /// Use the stack of this environment of the project in this folder, such as staging
    #[arg(short, long, value_name = "ENV", value_parser = parse_environment)]
    environment: Option<String>,
    /// Name of the stack [default: that of the project in this folder]
    #[arg(
        long,
        value_name = "STACK",
        conflicts_with = "environment",
        value_parser = parse_stack_name
    )]
    stack: Option<String>,
}

/// The flags of a command that changes variables.
#[derive(Debug, Args)]
struct ChangeFlags {
    #[command(flatten)]
    target: StackFlags,
    /// Exit once the last service is written, and roll nothing back
    #[arg(short, long)]
    detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    /// Fail after waiting this long for the services [default: 10m]
    #[arg(long, value_name = "DURATION")]
    timeout: Option<Nanos>,
}

/// Arguments of `peer env set`.
#[derive(Debug, Args)]
pub struct SetArgs {
    #[command(flatten)]
    flags: ChangeFlags,
    /// Store the variables although the stack is unknown, or its deployed files do not use them
    #[arg(long)]
    force: bool,
    /// Variables to set; a single NAME takes its value from standard input
    #[arg(value_name = "NAME[=VALUE]", required = true)]
    assignments: Vec<String>,
}

/// Arguments of `peer env unset`.
#[derive(Debug, Args)]
pub struct UnsetArgs {
    #[command(flatten)]
    flags: ChangeFlags,
    /// Variables to remove
    #[arg(value_name = "NAME", required = true)]
    names: Vec<String>,
}

/// Arguments of `peer env ls`.
#[derive(Debug, Args)]
pub struct LsArgs {
    #[command(flatten)]
    target: StackFlags,
    #[command(flatten)]
    list: ListArgs,
}

/// The new values by name. `None` removes a variable.
type Edits = BTreeMap<String, Option<String>>;

/// What a command does with a variable that the deployed files do not use.
#[derive(Clone, Copy, PartialEq)]
enum Unused {
    Accept,
    Refuse,
}

/// Runs a `peer env` subcommand.
pub async fn run(
    command: &EnvCommand,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    match command {
        EnvCommand::Set(args) => {
            let mut edits = parse_assignments(&args.assignments)?;
            let stack = args.flags.target.name(client).await?;
            if !args.force {
                args.flags.target.check_known(&stack, client).await?;
            }

            for (name, value) in edits.iter_mut().filter(|(_, value)| value.is_none()) {
                *value = Some(read_value(name)?);
            }

            let unused = if args.force {
                Unused::Accept
            } else {
                Unused::Refuse
            };
            change(&stack, &edits, unused, &args.flags, client, console).await
        }
        EnvCommand::Unset(args) => {
            let mut edits = Edits::new();
            for (position, name) in (1..).zip(&args.names) {
                edits.insert(parse_name(name, position)?, None);
            }

            let stack = args.flags.target.name(client).await?;
            change(&stack, &edits, Unused::Accept, &args.flags, client, console).await
        }
        EnvCommand::Ls(args) => ls(args, client, console).await,
    }
}

impl StackFlags {
    async fn name(&self, client: &Client) -> Result<String, CliError> {
        if let Some(name) = &self.stack {
            return Ok(name.clone());
        }

        let loader = open_folder(self.environment.as_deref())?;
        check_environment(&loader, client).await?;
        if self.environment.is_none() {
            check_forgotten_environment(loader.stack_name(), "--stack ", client).await?;
        }
        Ok(loader.stack_name().to_owned())
    }

    /// Fails for a stack that neither the cluster nor the project in this folder has.
    async fn check_known(&self, stack: &str, client: &Client) -> Result<(), CliError> {
        if self.stack.is_none() || stack_status(stack, client).await?.is_some() {
            return Ok(());
        }
        if name_in_folder(None).is_ok_and(|name| name == stack) {
            return Ok(());
        }

        let message = format!("the cluster has no stack {stack}; nothing was changed");
        Err(CliError::new(message).hint(
            "list the stacks with `peer stack ls`; to store variables before the first deploy, add \
             --force",
        ))
    }
}

async fn ls(args: &LsArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let stack = args.target.name(client).await?;
    if stack_status(&stack, client).await?.is_none() {
        let message = format!("the cluster has no stack {stack}");
        return Err(CliError::new(message).hint("list the stacks with: peer stack ls"));
    }

    let names = read_variables(&stack, client).await?.values.into_keys();

    let rows = names.map(|name| Row::new(name.clone(), &["Name"], vec![name]));
    list::print_rows(&args.list, &["NAME"], rows.collect(), console)
}

/// Parses the arguments of `peer env set`. A single name has no value yet.
fn parse_assignments(arguments: &[String]) -> Result<Edits, CliError> {
    let mut edits = Edits::new();

    for (position, argument) in (1..).zip(arguments) {
        let (name, value) = match argument.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None if arguments.len() == 1 => (argument.as_str(), None),
            None => {
                let message = format!("argument {position} has no value: expected NAME=VALUE");
                return Err(CliError::usage(message)
                    .hint("to read a value from standard input, name only that variable"));
            }
        };
        edits.insert(parse_name(name, position)?, value);
    }
    Ok(edits)
}

fn parse_name(text: &str, position: usize) -> Result<String, CliError> {
    let has_valid_start = text.starts_with(|c: char| !c.is_ascii_digit());
    if has_valid_start && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') {
        return Ok(text.to_owned());
    }

    Err(CliError::usage(format!(
        "argument {position} has an invalid name: expected letters, digits and underscores, and no \
         digit first"
    )))
}

/// Reads the value of `name` from standard input. A terminal does not show it.
fn read_value(name: &str) -> Result<String, CliError> {
    let stdin = std::io::stdin();
    let result = if stdin.is_terminal() {
        let line = hidden_input::prompt(&format!("Value of {name}: ")).transpose();
        line.ok_or_else(CliError::interrupted)?
    } else {
        read_piped(stdin.lock())
    };

    let value = result.map_err(|error| {
        CliError::new(format!(
            "cannot read the value of {name} from standard input: {error}"
        ))
    })?;

    // A command before the pipe has probably failed, and an empty password may be accepted.
    if value.is_empty() {
        let message = format!("standard input has no value for {name}; nothing was changed");
        return Err(CliError::new(message).hint(format!("to set an empty value, write {name}=")));
    }
    Ok(value)
}

/// Reads a whole value. A single line loses its line ending, which `echo` and most generators add.
/// Any other text is the content of a file, such as a key, and stays as it is.
fn read_piped(input: impl Read) -> std::io::Result<String> {
    // Reading one more byte detects a value that is too large.
    let mut bytes = Vec::new();
    let limit = MAX_VARIABLES_BYTES as u64 + 1;
    input.take(limit).read_to_end(&mut bytes)?;

    if bytes.len() > MAX_VARIABLES_BYTES {
        return Err(std::io::Error::other(format!(
            "it has more than {MAX_VARIABLES_BYTES} bytes; store a large value with peer secret \
             create"
        )));
    }

    let text = peer_compose::decode_text(&bytes).map_err(std::io::Error::other)?;
    let line = text.strip_suffix("\r\n").or(text.strip_suffix('\n'));
    let line = line.filter(|line| !line.contains('\n'));
    Ok(line.unwrap_or(&text).to_owned())
}

/// Changes the variables, in a release if the cluster has the stack's files.
async fn change(
    stack: &str,
    edits: &Edits,
    unused: Unused,
    flags: &ChangeFlags,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let assigned = BTreeSet::from_iter(edits.keys().cloned());
    let options = WatchOptions {
        is_quiet: flags.quiet,
        is_detached: flags.detach,
        shows_details: true,
        rolls_back: !flags.detach,
        timeout: Some(flags.timeout.unwrap_or(DEFAULT_TIMEOUT)),
    };

    for _ in 0..MAX_ATTEMPTS {
        let status = wait_until_idle(stack, client, console).await?;
        let mut variables = read_variables(stack, client).await?;
        apply(edits, &mut variables.values, stack)?;

        let Some(files_of) = status.files_of else {
            if store(stack, &variables, client).await? {
                return console.line(&format!(
                    "Stored the variables of stack {stack}. They take effect at its next deploy."
                ));
            }
            continue;
        };

        let derivation = Derivation {
            stack,
            cause: ReleaseCause::Variables,
            files_of,
            variables: &variables,
            assigned: &assigned,
        };
        let mut proposal = derivation.prepare(client, console).await?;
        if unused == Unused::Refuse {
            check_used(&assigned, &proposal.request.manifest, stack)?;
        }
        proposal.request.variables = variables.values;
        proposal.request.limit_crashes = flags.timeout.is_none();
        options.apply_to(&mut proposal.request);

        if let Some(mut watcher) = proposal.submit(options, client, console).await? {
            return watcher.watch_to_end(&proposal.request, console).await;
        }
    }

    Err(keeps_changing(stack))
}

/// Fails for a name that the files of `manifest` do not use. It is probably misspelled, and the value
/// that it was meant to replace would stay.
fn check_used(names: &BTreeSet<String>, manifest: &Manifest, stack: &str) -> Result<(), CliError> {
    let Some(source) = Source::parse(&manifest.source) else {
        return Ok(());
    };

    let names = names.iter().map(String::as_str);
    let unused = Vec::from_iter(names.filter(|name| !source.uses_held_variable(name)));
    if unused.is_empty() {
        return Ok(());
    }

    let message = format!(
        "the deployed files of stack {stack} do not use {}; nothing was changed",
        unused.join(", ")
    );
    Err(CliError::new(message)
        .hint("check the spelling; to store a variable for a later deploy, add --force"))
}

/// Waits until no release is active, because it is not known before which files the stack has.
async fn wait_until_idle(
    stack: &str,
    client: &Client,
    console: &mut Console,
) -> Result<StackStatus, CliError> {
    loop {
        let status = stack_status(stack, client).await?.unwrap_or_default();
        if status.state != StackState::Deploying {
            return Ok(status);
        }

        let number = status.last_release.unwrap_or_default().number;
        console.note_once(&format!(
            "Waiting for release {number} of stack {stack} to end; to stop it: peer stack cancel \
             {stack}"
        ));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn apply(edits: &Edits, values: &mut StringMap, stack: &str) -> Result<(), CliError> {
    for (name, value) in edits {
        if let Some(value) = value {
            values.insert(name.clone(), value.clone());
        } else if values.remove(name).is_none() {
            let message = format!("stack {stack} has no variable {name}; nothing was changed");
            let hint = format!("list them with: peer env ls --stack {stack}");
            return Err(CliError::new(message).hint(hint));
        }
    }
    Ok(())
}

/// Stores the variables without a release. Returns false if the stack has changed meanwhile.
async fn store(stack: &str, variables: &StackVariables, client: &Client) -> Result<bool, CliError> {
    let path = format!("{}/variables", stack_path(stack));

    match client.post::<IgnoredAny>(&path, variables).await {
        Ok(_) => Ok(true),
        Err(error) if error.is_out_of_sequence() => Ok(false),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_argument_is_not_quoted() {
        for arguments in [
            &["KEY", "hunter2"][..],
            &["hunter2!"],
            &["a hunter2=b"],
            &["=hunter2"],
        ] {
            let arguments = Vec::from_iter(arguments.iter().map(|text| (*text).to_owned()));

            let error = parse_assignments(&arguments).unwrap_err();

            assert!(!format!("{error:?}").contains("hunter2"), "{error:?}");
        }
    }

    #[test]
    fn piped_value_is_exact_unless_it_is_one_line_and_is_bounded() {
        for (input, value) in [("a", "a"), ("a \r\n", "a "), ("a\nb\n", "a\nb\n")] {
            assert_eq!(read_piped(input.as_bytes()).unwrap(), value);
        }

        assert!(read_piped(std::io::repeat(b'a')).is_err());
    }
}

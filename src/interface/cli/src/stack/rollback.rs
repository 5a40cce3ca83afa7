//! `peer stack rollback`.

use super::derive::Derivation;
use super::proposal::{MAX_ATTEMPTS, keeps_changing};
use super::target::StackArg;
use super::watch::{ReleaseWatcher, WatchOptions};
use super::{read_variables, stack_error, stack_path};
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use clap::Args;
use peer_api_types::{ReleaseCause, ReleaseStatus, UndoRequest};
use peer_model::units::Nanos;
use std::collections::BTreeSet;

/// Arguments of `peer stack rollback`.
#[derive(Debug, Args)]
pub struct RollbackArgs {
    #[command(flatten)]
    stack: StackArg,
    /// Return to the files and images of this release, with the stack's current variables
    #[arg(long, value_name = "N")]
    to: Option<u64>,
    /// Exit once the last service is written, instead of waiting for the services to converge
    #[arg(short, long)]
    detach: bool,
    /// Suppress progress output
    #[arg(short, long)]
    quiet: bool,
    /// Fail after waiting this long, such as 10m; the rollback continues in the cluster
    #[arg(long, value_name = "DURATION")]
    timeout: Option<Nanos>,
}

pub async fn roll_back(
    args: &RollbackArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let stack = args.stack.name()?;
    let options = WatchOptions {
        is_quiet: args.quiet,
        is_detached: args.detach,
        timeout: args.timeout,
        ..WatchOptions::default()
    };

    match args.to {
        Some(number) => return_to(&stack, number, options, client, console).await,
        None => undo(&stack, options, client, console).await,
    }
}

/// Rolls back the last change.
async fn undo(
    stack: &str,
    options: WatchOptions,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let request = UndoRequest {
        detach: options.is_detached,
        timeout: options.timeout.map(|Nanos(nanos)| nanos),
    };
    let path = format!("{}/undo", stack_path(stack));
    let created = client.post(&path, &request).await;
    let created = created.map_err(|error| stack_error(error, stack))?;

    let mut watcher = ReleaseWatcher::new(stack, created, options, client);
    watcher.watch(console).await?;
    watcher.conclude(console)
}

/// Returns to the files of the release `number`.
async fn return_to(
    stack: &str,
    number: u64,
    options: WatchOptions,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let files_of = files_of(stack, number, client).await?;

    for _ in 0..MAX_ATTEMPTS {
        let derivation = Derivation {
            stack,
            cause: ReleaseCause::Rollback,
            files_of,
            variables: &read_variables(stack, client).await?,
            assigned: &BTreeSet::new(),
        };
        let mut proposal = derivation.prepare(client, console).await?;
        // `prepare` has set `files_of`, but the cluster needs the release that the user has named.
        proposal.request.derived_from = Some(number);
        proposal.request.prune = true;
        options.apply_to(&mut proposal.request);

        // `None` means that another command has changed the stack in the meantime.
        if let Some(mut watcher) = proposal.submit(options, client, console).await? {
            return watcher.watch_to_end(&proposal.request, console).await;
        }
    }

    Err(keeps_changing(stack))
}

/// Returns the release whose manifest has the files of the successful release `number`.
async fn files_of(stack: &str, number: u64, client: &Client) -> Result<u64, CliError> {
    let path = format!("{}/releases/{number}", stack_path(stack));
    let ReleaseStatus { summary, .. } = client.get(&path).await?;

    let problem = match summary.files_of {
        Some(files_of) if summary.state.is_success() => return Ok(files_of),
        Some(_) => "has not succeeded",
        None => "has no files",
    };
    let message = format!("release {number} of stack {stack} {problem}");
    Err(CliError::new(message).hint(format!(
        "choose another one from: peer stack history {stack}"
    )))
}

//! `peer stack cancel`.

use super::history::read_history;
use super::stack_path;
use super::target::StackArg;
use super::watch::{ReleaseWatcher, WatchOptions, describe_rollback};
use crate::client::{Client, with_query};
use crate::console::Console;
use crate::error::{CliError, combine_errors};
use clap::Args;
use peer_api_types::{ReleaseCause, ReleaseCreated};
use serde::de::IgnoredAny;

/// Arguments of `peer stack cancel`.
#[derive(Debug, Args)]
pub struct CancelArgs {
    #[command(flatten)]
    stack: StackArg,
    /// Cancel only this release [default: the running one and the waiting one]
    #[arg(long, value_name = "N")]
    release: Option<u64>,
}

pub async fn cancel(
    args: &CancelArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    let stack = args.stack.name()?;

    // The watchers start before the request, so that they print only what follows it.
    let mut watchers = Vec::new();
    for release in read_history(&stack, client).await? {
        let number = release.number;
        if release.state.is_active() && args.release.is_none_or(|it| it == number) {
            let id = release.id;
            let release = ReleaseCreated { number, id };

            let mut watcher = ReleaseWatcher::new(&stack, release, WatchOptions::default(), client);
            watcher.omit_past().await?;
            watchers.push(watcher);
        }
    }

    let mut path = format!("{}/cancel", stack_path(&stack));
    if let Some(number) = args.release {
        path = with_query(&path, &[("release", &number.to_string())]);
    }
    client.post_empty::<IgnoredAny>(&path).await?;

    let mut errors = Vec::new();
    for mut watcher in watchers {
        let earlier_failures = watcher.status.failures.len();
        watcher.watch(console).await?;

        let status = &watcher.status;
        let release = format!("release {} of stack {stack}", status.summary.number);
        if status.summary.state.is_success() {
            let message = format!("{release} has succeeded before it could be cancelled");
            let hint = format!("to undo it: peer stack rollback {stack}");
            errors.push(CliError::new(message).hint(hint));
            continue;
        }

        // A cancelled rollback only stops.
        let mut parts = vec![format!("Cancelled {release}")];
        if status.summary.cause != ReleaseCause::Rollback {
            parts.extend(describe_rollback(status));
        }
        console.line(&parts.join("; "))?;

        // The cancellation itself is a failure without a service.
        let failures = status.failures.iter().zip(&watcher.errors);
        for (failure, error) in failures.skip(earlier_failures) {
            if !failure.service.is_empty() {
                errors.push(error.clone());
            }
        }
    }
    combine_errors(errors)
}

//! `peer stack logs`.

use super::target::StackArg;
use super::{no_such_stack, stack_status};
use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::logs::{LogOptions, LogSource, print_logs};
use clap::Args;

const EXAMPLES: &str = "\
Examples:
  peer stack logs --follow --tail 20 shop
  peer stack logs --grep '(?i)error' --since 1h shop
  peer stack logs --since 2027-01-08T09:00:00Z --until 2027-01-08T09:05:00Z -e staging";

/// Fetch the logs of all services of a stack, in time order
///
/// Each node filters its own lines. If a node cannot be reached, the command names it, prints the
/// lines of the others, and exits with 1.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct LogsArgs {
    #[command(flatten)]
    stack: StackArg,
    #[command(flatten)]
    options: LogOptions,
}

pub async fn logs(args: &LogsArgs, client: &Client, console: &mut Console) -> Result<(), CliError> {
    let name = args.stack.name()?;
    let status = stack_status(&name, client).await?;
    if status.is_none_or(|status| status.services == 0) {
        return Err(no_such_stack(&name));
    }

    print_logs(&LogSource::Stack(name), &args.options, client, console).await
}

//! The commands `peer unlock` and `peer unlock-key`.

use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::hidden_input;
use clap::Args;
use peer_api_types::{EmptyResponse, ErrorCode, UnlockKeyResponse, UnlockRequest, UpdateResponse};
use std::io::{self, BufRead, IsTerminal, Read};

/// How much of standard input is read. A key has 52 characters.
const MAX_KEY_BYTES: u64 = 1_024;

const WRONG_KEY_HINT: &str = "\
    enter the key that `peer unlock-key` shows on a running full node (SWMKEY-1-...), or the \
    previous key if this node was down or locked during a rotation";

const UNLOCK_EXAMPLES: &str = "\
Examples:
  peer unlock                             prompt for the key
  peer unlock < FILE                      read the key from standard input";

/// Unlock this node after a restart
///
/// With autolock, a restarted agent waits for the unlock key. Its containers keep running.
#[derive(Debug, Args)]
#[command(after_help = UNLOCK_EXAMPLES)]
pub struct UnlockArgs {}

const UNLOCK_KEY_EXAMPLES: &str = "\
Examples:
  peer unlock-key                         print the key
  peer unlock-key --rotate                replace the key with a new one
  peer cluster settings --autolock on     turn autolock on";

/// Show or rotate the key that unlocks restarted nodes
#[derive(Debug, Args)]
#[command(after_help = UNLOCK_KEY_EXAMPLES)]
pub struct UnlockKeyArgs {
    /// Only display the key
    #[arg(short, long)]
    quiet: bool,
    /// Rotate the key; a node that is down or locked still needs the previous key once
    #[arg(long)]
    rotate: bool,
}

/// Runs `peer unlock`.
pub async fn unlock(client: &Client, console: &mut Console) -> Result<(), CliError> {
    let line = read_key()
        .map_err(|error| CliError::new(format!("cannot read the unlock key: {error}")))?
        .ok_or_else(CliError::interrupted)?;

    let request = UnlockRequest {
        unlock_key: line.trim().to_owned(),
    };
    let _: EmptyResponse = client
        .without_retries()
        .post("/swarm/unlock", &request)
        .await
        .map_err(|error| {
            if error.is(ErrorCode::InvalidArgument) {
                CliError::from(error).hint(WRONG_KEY_HINT)
            } else {
                error.into()
            }
        })?;

    console.line("This node is unlocked.")
}

/// Reads one line from standard input. A terminal gets a prompt and does not show the input.
/// Returns `None` if the user pressed Ctrl-C at the prompt.
fn read_key() -> io::Result<Option<String>> {
    let stdin = io::stdin();
    if stdin.is_terminal() {
        return hidden_input::prompt("Enter the unlock key: ");
    }

    let mut line = String::new();
    stdin.lock().take(MAX_KEY_BYTES).read_line(&mut line)?;
    Ok(Some(line))
}

/// Runs `peer unlock-key`.
pub async fn unlock_key(
    args: &UnlockKeyArgs,
    client: &Client,
    console: &mut Console,
) -> Result<(), CliError> {
    if args.rotate {
        let response: UpdateResponse = client.post_empty("/peer/unlock-key/rotate").await?;
        console.print_warnings(&response.warnings);
    }

    if args.quiet {
        return console.line(&fetch_key(client).await?);
    }

    if args.rotate {
        console.line(
            "The unlock key was rotated. Keep the previous key until every node has been up \
             again.\n",
        )?;
    }
    print_key(client, console).await
}

/// Prints the unlock key with instructions.
pub async fn print_key(client: &Client, console: &mut Console) -> Result<(), CliError> {
    let key = fetch_key(client).await?;
    console.line(&format!(
        "To unlock a node after it restarts, run `peer unlock` on it and enter this key:\n\
         \n    {key}\n\n\
         Store the key outside the cluster. Without it, a restarted node cannot start."
    ))
}

async fn fetch_key(client: &Client) -> Result<String, CliError> {
    let UnlockKeyResponse { unlock_key } = client.get("/swarm/unlockkey").await?;
    if unlock_key.is_empty() {
        return Err(CliError::new("no unlock key is set")
            .hint("turn autolock on: peer cluster settings --autolock on"));
    }

    Ok(unlock_key)
}

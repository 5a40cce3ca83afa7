//! Starts an *operation* on a restic repository, which is a backup or a check, and follows it until
//! it has ended.

use crate::client::Client;
use crate::console::Console;
use crate::error::CliError;
use crate::transfer::StatusLine;
use peer_api_types::{CreateResponse, OperationState, RepoOperation, UpdateResponse};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long the wait for an operation tolerates an agent that does not respond or has no quorum.
const MAX_OUTAGE: Duration = Duration::from_secs(30);

/// Requests an operation at `path`, and returns it once it has succeeded. Ctrl-C cancels it.
pub async fn run_operation(
    path: &str,
    client: &Client,
    console: &mut Console,
) -> Result<RepoOperation, CliError> {
    let created: CreateResponse = client.post_empty(path).await?;
    console.print_warnings(&created.warnings);

    let operation = tokio::select! {
        operation = wait(&created.id, client, console) => operation?,
        _ = tokio::signal::ctrl_c() => {
            cancel(&created.id, client).await?;
            console.note("\nThe operation is being cancelled. Stopped tasks start again.");
            return Err(CliError::interrupted());
        }
    };

    if !operation.cleanup_error.is_empty() {
        console.warn(&operation.cleanup_error);
    }
    if operation.state == OperationState::Succeeded {
        return Ok(operation);
    }

    let RepoOperation {
        description,
        hostname,
        error,
        ..
    } = operation;
    let place = if hostname.is_empty() {
        hostname
    } else {
        format!(" on {hostname}")
    };
    Err(CliError::new(format!(
        "the {description} failed{place}: {error}"
    )))
}

/// Shows the progress of the operation `id` until it has ended.
pub(super) async fn wait(
    id: &str,
    client: &Client,
    console: &mut Console,
) -> Result<RepoOperation, CliError> {
    let started = Instant::now();
    let mut last_response = started;
    let mut status = StatusLine::new();

    let result = loop {
        tokio::time::sleep(POLL_INTERVAL).await;

        let operation = match client.get(&format!("/peer/repo-operations/{id}")).await {
            Ok(operation) if has_ended(&operation) => break Ok(operation),
            Ok(operation) => operation,
            Err(_) if last_response.elapsed() < MAX_OUTAGE => continue,
            Err(error) => {
                let hint =
                    "the operation may continue: see `peer volume repo ls` and `peer status`";
                break Err(CliError::from(error).into_outcome_unknown().hint(hint));
            }
        };
        last_response = Instant::now();

        let activity = match operation.state {
            OperationState::Running => format!("running on {}", operation.hostname),
            _ => "waiting for another operation on the repository".to_owned(),
        };
        let seconds = started.elapsed().as_secs();
        status.update(
            &format!("{}: {activity} ({seconds} s)", operation.description),
            console,
        );
    };

    status.clear(console);
    result
}

pub(super) async fn cancel(id: &str, client: &Client) -> Result<(), CliError> {
    client
        .post_empty::<UpdateResponse>(&format!("/peer/repo-operations/{id}/cancel"))
        .await?;
    Ok(())
}

pub(super) fn has_ended(operation: &RepoOperation) -> bool {
    matches!(
        operation.state,
        OperationState::Succeeded | OperationState::Failed
    )
}

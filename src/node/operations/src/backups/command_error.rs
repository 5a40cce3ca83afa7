//! The error of a command in a task's container.

use std::time::Duration;

/// The reason why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum CommandError {
    #[error("the service has no running task on the volume")]
    NoTask,
    #[error("its task is unreachable: {0}")]
    Unreachable(String),
    #[error("it needs a running container with `sh`: {0}")]
    NotStarted(String),
    #[error("it exited with status {status}{}{errors}", if errors.is_empty() { "" } else { ": " })]
    Failed { status: u16, errors: String },
    #[error("it did not end within {} s", .0.as_secs())]
    TimedOut(Duration),
    #[error("it exited with status 0, but a statement failed: {0}")]
    FailedStatement(String),
    #[error("its input is incomplete: {0}")]
    Input(peer_restic::Error),
}

pub fn unreachable(error: impl ToString) -> CommandError {
    CommandError::Unreachable(error.to_string())
}

/// Converts the engine's reason for not starting a command. If the container exits during the
/// request, only the text says so.
pub fn start_error(message: &str) -> CommandError {
    const EXITED: [&str; 3] = ["is not running", "in a stopped", "that has stopped"];

    if EXITED.iter().any(|text| message.contains(text)) {
        return CommandError::NoTask;
    }
    CommandError::NotStarted(message.to_owned())
}

//! Conversion of the Docker client's errors to the errors of operations.

use crate::{refused, truncate_message};
use bollard::errors::Error;
use peer_model::engine::OpError;

/// Converts a client error. An error response from the engine is a refusal. Any other failure means
/// unreachable, with an unknown outcome.
pub(super) fn to_op_error(error: &Error) -> OpError {
    match error {
        Error::DockerResponseServerError {
            status_code: 502..=504,
            message,
        } => OpError::Unreachable(truncate_message(message)),
        Error::DockerResponseServerError { message, .. } => refused(message),
        Error::DockerStreamError { error } | Error::DockerContainerWaitError { error, .. } => {
            refused(error)
        }
        Error::JsonDataError { message, .. } => {
            refused(format!("cannot parse the engine's response: {message}"))
        }
        Error::RequestTimeoutError => OpError::Unreachable("the request timed out".to_owned()),
        Error::SocketNotFoundError(path) => OpError::Unreachable(format!("no socket at {path}")),
        other => OpError::Unreachable(truncate_message(&root_cause(other))),
    }
}

/// Returns the innermost error's message. "Connection refused" is more useful than "client error
/// (Connect)".
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut deepest = error;
    while let Some(source) = deepest.source() {
        deepest = source;
    }
    deepest.to_string()
}

/// Returns the HTTP status of an error response.
pub(super) fn status(error: &Error) -> Option<u16> {
    match error {
        Error::DockerResponseServerError { status_code, .. } => Some(*status_code),
        _ => None,
    }
}

/// Treats 404 (already removed) as success. The client does the same with 304 (already stopped).
pub(super) fn ignore_already_done<T>(result: Result<T, Error>) -> Result<(), OpError> {
    match result {
        Err(error) if status(&error) == Some(404) => Ok(()),
        other => other.map(drop).map_err(|error| to_op_error(&error)),
    }
}

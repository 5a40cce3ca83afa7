//! Failed API requests, and their wording in the CLI.

use super::commands::CHECK_BEFORE_REPEATING;
use crate::error::CliError;
use peer_api_types::{ErrorBody, ErrorCode, ResourceKind, ResourceRef};

/// A failed API request.
#[derive(Debug, Clone, PartialEq)]
pub enum ApiError {
    /// The agent responded with an error status.
    Rejected {
        /// HTTP status code.
        status: u16,
        /// The response body, with the message and the error code.
        body: Box<ErrorBody>,
    },
    /// No response was received.
    Unreachable {
        /// The error to show to the user.
        error: CliError,
        /// True if the request may have reached the agent and taken effect.
        sent: bool,
    },
    /// A change was retried without a result. It may or may not take effect.
    OutcomeUnknown(CliError),
    /// The response could not be read or parsed, or the request could not be built.
    InvalidResponse(String),
}

impl ApiError {
    /// Creates the error for a response with an error status.
    ///
    /// Errors that the agent relays from the Docker Engine have no code. They get the general code
    /// for their status.
    pub fn rejected(status: u16, mut body: ErrorBody) -> Self {
        body.code
            .get_or_insert_with(|| ErrorCode::from_status(status));
        Self::Rejected {
            status,
            body: Box::new(body),
        }
    }

    /// Returns the body of the error response, or `None` if there was no such response.
    pub fn body(&self) -> Option<&ErrorBody> {
        match self {
            Self::Rejected { body, .. } => Some(body),
            Self::Unreachable { .. } | Self::OutcomeUnknown(_) | Self::InvalidResponse(_) => None,
        }
    }

    /// Returns true if the agent rejected the request with this code.
    pub fn is(&self, code: ErrorCode) -> bool {
        self.body().is_some_and(|body| body.is(code))
    }

    /// Converts the error of a change that is sent only once. If the request may have reached the
    /// agent and no response arrived, its outcome is unknown.
    pub fn for_single_attempt(self) -> Self {
        match self {
            Self::Unreachable { error, sent: true } => {
                let hint = "check the current state before you repeat the command";
                Self::OutcomeUnknown(error.into_outcome_unknown().hint(hint))
            }
            other => other,
        }
    }

    /// Returns true if a read has failed as it does during a restart. A stopping agent still
    /// responds, but only that it is unavailable.
    pub fn may_be_restart(&self) -> bool {
        matches!(self, Self::Unreachable { .. }) || self.is(ErrorCode::Unavailable)
    }

    /// Returns true for HTTP 404.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Rejected { status: 404, .. })
    }

    /// Returns true for HTTP 403.
    pub fn is_forbidden(&self) -> bool {
        matches!(self, Self::Rejected { status: 403, .. })
    }

    /// Returns true if another client changed the object between this client's read and write.
    pub fn is_out_of_sequence(&self) -> bool {
        self.is(ErrorCode::OutOfSequence)
    }
}

impl From<ApiError> for CliError {
    fn from(error: ApiError) -> Self {
        match error {
            ApiError::Rejected { body, .. } => rejection_error(&body),
            ApiError::Unreachable { error, .. } | ApiError::OutcomeUnknown(error) => error,
            ApiError::InvalidResponse(reason) => {
                CliError::new(format!("invalid response from the agent: {reason}"))
                    .hint("check that the agent and this command have the same version")
            }
        }
    }
}

/// Converts an error response, which has Swarm's wording, to the CLI's wording.
fn rejection_error(body: &ErrorBody) -> CliError {
    let message = body.plain_message();
    match (&body.code, &body.resource) {
        (Some(ErrorCode::OutOfSequence), _) => {
            CliError::new("update conflict: another client changed the object at the same time")
                .hint("check its current state and try again")
        }
        // A `Client` is the named holder of API certificates. Its error keeps the agent's text.
        (Some(ErrorCode::NotFound), Some(ResourceRef { kind, name }))
            if *kind != ResourceKind::Client =>
        {
            no_such(kind.as_str(), name)
        }
        (Some(ErrorCode::AlreadyExists), resource) => {
            CliError::new(message).hint(already_exists_hint(resource.as_ref()))
        }
        (Some(ErrorCode::OutcomeUnknown), _) => {
            CliError::outcome_unknown(message).hint(CHECK_BEFORE_REPEATING)
        }
        (Some(ErrorCode::Queued), _) => {
            CliError::queued(body.request_id.as_deref().unwrap_or_default())
        }
        (Some(ErrorCode::Locked), _) => {
            CliError::new("this node is locked").hint("unlock it with: peer unlock")
        }
        (Some(ErrorCode::InvalidFilter), _) => CliError::usage(format!("--filter: {message}")),
        _ => CliError::new(message),
    }
}

fn already_exists_hint(existing: Option<&ResourceRef>) -> String {
    match existing {
        Some(ResourceRef {
            kind: ResourceKind::Service,
            name,
        }) => {
            format!("change it with: peer service update {name}, or choose another --name")
        }
        Some(ResourceRef {
            kind: kind @ (ResourceKind::Secret | ResourceKind::Config),
            name,
        }) => {
            format!("to change its content: peer {kind} update {name} FILE")
        }
        Some(ResourceRef {
            kind: ResourceKind::Repository,
            ..
        }) => "to change its URL or its credentials, add --replace".to_owned(),
        Some(ResourceRef {
            kind: ResourceKind::Receiver,
            name,
        }) => format!("choose another name, or first remove it with: peer alert rm {name}"),
        _ => "choose another name".to_owned(),
    }
}

/// Returns the CLI's standard not-found error. The API uses Swarm's wording instead.
pub fn no_such(noun: &str, name: &str) -> CliError {
    let error = CliError::new(format!("no such {noun}: {name}"));
    match noun {
        "service" | "node" | "secret" | "config" | "stack" | "network" | "volume" | "image" => {
            error.hint(format!("list them with: peer {noun} ls"))
        }
        "repository" => {
            error.hint("list them with `peer volume repo ls`, or run `peer volume repo add`")
        }
        "receiver" => error.hint("list them with: peer alert ls"),
        _ => error,
    }
}

/// Result of an API request.
pub type ApiResult<T> = Result<T, ApiError>;

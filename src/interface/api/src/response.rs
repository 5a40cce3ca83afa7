//! Responses and errors in Docker's format.
//!
//! An error is `{"message": ...}` with exactly the content type `application/json`; with a charset
//! suffix the docker CLI prints the raw JSON. A body that clients parse is never empty.

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use futures_util::{StreamExt, stream};
use peer_api_types::{
    CreateResponse, ErrorBody, ErrorCode, NetworkCreateResponse, ResourceKind, UpdateResponse,
    Warnings,
};
use peer_core::io::{RequestError, WriteReceipt};
use peer_engine::images::ImageError;
use peer_model::networks::NetworkSpecError;
use peer_model::nodes::ParseAvailabilityError;
use peer_operations::OperationError;
use peer_operations::engine_proxy::ApiVersion;
use peer_operations::volumes::VolumeError;
use serde::Serialize;
use tokio::sync::mpsc;

/// The start of Swarm's error for an object that is in the wrong state for the request.
pub const FAILED_PRECONDITION: &str = "rpc error: code = FailedPrecondition desc = ";

/// The result of a handler.
pub type ApiResult = Result<Response, ApiError>;

/// An error response.
#[derive(Debug, Clone, PartialEq)]
pub struct ApiError {
    /// The HTTP status.
    pub status: StatusCode,
    /// The response body. It is boxed to keep `Result`s small.
    pub body: Box<ErrorBody>,
}

impl ApiError {
    /// Creates an error with the given status and the general code for that status.
    pub fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self::with_body(
            status,
            ErrorBody::new(ErrorCode::from_status(status.as_u16()), message),
        )
    }

    /// Creates an error with the given status and body.
    pub fn with_body(status: StatusCode, body: ErrorBody) -> Self {
        Self {
            status,
            body: Box::new(body),
        }
    }

    /// Replaces the general code with a more specific one.
    pub fn with_code(mut self, code: ErrorCode) -> Self {
        self.body.code = Some(code);
        self
    }

    /// Puts the text of Swarm's error before the message, for the clients that match on it. The
    /// message without that text stays available as the `detail`.
    pub fn with_swarm_prefix(mut self, text: &str) -> Self {
        let detail = self.body.plain_message().to_owned();
        let separator = if text.ends_with('.') { " " } else { ": " };

        self.body.message = format!("{text}{separator}{detail}");
        self.body.detail = Some(detail);
        self
    }

    /// Creates a 400 error about the field at the JSON path `field`.
    pub fn invalid_field(field: &str, reason: impl ToString) -> Self {
        Self::with_body(
            StatusCode::BAD_REQUEST,
            ErrorBody::for_field(ErrorCode::InvalidArgument, field, &reason.to_string()),
        )
    }

    /// Creates a 400 error.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// Creates a 501 error about the field at the JSON path `field`.
    pub fn unsupported_field(field: &str, reason: impl ToString) -> Self {
        Self::with_body(
            StatusCode::NOT_IMPLEMENTED,
            ErrorBody::for_field(ErrorCode::Unsupported, field, &reason.to_string()),
        )
    }

    /// Creates a 404 error.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    /// Creates the error for a retry whose first attempt issued a secret that no node has stored.
    pub fn secret_lost(issued: &str) -> Self {
        let message = format!("an earlier attempt of this request has issued {issued}");
        Self::new(StatusCode::CONFLICT, message).with_code(ErrorCode::AlreadyExists)
    }

    /// Converts the error of one command in a request with several steps. An unknown outcome gets
    /// no request id, because the client cannot repeat that command alone.
    pub fn from_step(error: RequestError) -> Self {
        if !matches!(error, RequestError::OutcomeUnknown { .. }) {
            return error.into();
        }

        Self::unavailable(
            "outcome unknown: the cluster did not confirm a step of this request in time, and it \
             may still take effect: check `peer status` and the current state before you repeat \
             the request",
        )
        .with_code(ErrorCode::OutcomeUnknown)
    }

    /// Creates a 503 error.
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, message)
    }

    /// Creates a 501 error.
    pub fn unsupported(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_IMPLEMENTED, message)
    }
}

impl From<RequestError> for ApiError {
    fn from(error: RequestError) -> Self {
        let code = error.code();
        let status = match code {
            ErrorCode::NotFound => StatusCode::NOT_FOUND,
            ErrorCode::Forbidden => StatusCode::FORBIDDEN,
            ErrorCode::AlreadyExists | ErrorCode::Conflict => StatusCode::CONFLICT,
            // Swarm also returns 500 here. Clients match on this error, then read the object again
            // and retry.
            ErrorCode::OutOfSequence => StatusCode::INTERNAL_SERVER_ERROR,
            ErrorCode::Unavailable
            | ErrorCode::NoQuorum
            | ErrorCode::OutcomeUnknown
            | ErrorCode::Queued => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::BAD_REQUEST,
        };

        let prefix = docker_prefix(&error);
        let text = error.to_string();
        let body = ErrorBody {
            message: format!("{prefix}{text}"),
            code: Some(code),
            field: error.field().map(str::to_owned),
            resource: error.resource().cloned(),
            detail: (!prefix.is_empty()).then_some(text),
            request_id: request_id(&error),
        };
        Self::with_body(status, body)
    }
}

/// Returns the id with which the client can follow up on a request that may still take effect.
fn request_id(error: &RequestError) -> Option<String> {
    match error {
        RequestError::OutcomeUnknown { ticket } => Some(ticket.to_string()),
        RequestError::Queued { command } => Some(command.to_string()),
        _ => None,
    }
}

/// Returns the text that Swarm puts before this error. Docker's clients match on it.
fn docker_prefix(error: &RequestError) -> &'static str {
    match error {
        RequestError::OutOfSequence => "rpc error: code = Unknown desc = ",
        RequestError::ObjectInUse { .. } => "rpc error: code = InvalidArgument desc = ",
        // A full node is one that is not a worker. Docker's API shows it as a manager.
        RequestError::IngressInUse { .. }
        | RequestError::NoIngress
        | RequestError::DemotesLastFullNode
        | RequestError::DemotionLosesQuorum => FAILED_PRECONDITION,
        RequestError::AlreadyExists(resource) => match resource.kind {
            ResourceKind::Service => {
                "rpc error: code = AlreadyExists desc = name conflicts with an existing object: "
            }
            ResourceKind::Network => "",
            _ => "rpc error: code = AlreadyExists desc = ",
        },
        _ => "",
    }
}

impl From<OperationError> for ApiError {
    fn from(error: OperationError) -> Self {
        match error {
            OperationError::Invalid(message) => Self::invalid(message),
            OperationError::NotFound(message) => Self::not_found(message),
            OperationError::Conflict(message) => Self::new(StatusCode::CONFLICT, message),
            OperationError::Unavailable(message) => Self::unavailable(message),
            OperationError::Unsupported(message) => Self::unsupported(message),
            OperationError::EngineRefused(message) => {
                Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
            }
            OperationError::Restic(error) => error.into(),
            OperationError::Request(error) => error.into(),
            OperationError::Step(error) => Self::from_step(error),
        }
    }
}

impl From<VolumeError> for ApiError {
    fn from(error: VolumeError) -> Self {
        OperationError::from(error).into()
    }
}

impl From<ImageError> for ApiError {
    fn from(error: ImageError) -> Self {
        OperationError::from(error).into()
    }
}

impl From<ParseAvailabilityError> for ApiError {
    fn from(error: ParseAvailabilityError) -> Self {
        Self::invalid(error.to_string())
    }
}

impl From<NetworkSpecError> for ApiError {
    fn from(error: NetworkSpecError) -> Self {
        Self::invalid_field(&error.field, error.reason)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        json(self.status, &self.body)
    }
}

/// Builds a JSON response with a trailing newline.
pub fn json(status: StatusCode, value: &impl Serialize) -> Response {
    match serde_json::to_vec(value) {
        Ok(mut body) => {
            body.push(b'\n');

            let mut response = Response::new(Body::from(body));
            *response.status_mut() = status;
            response
                .headers_mut()
                .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
            response
        }
        // Not expected: the response types have no maps with non-string keys.
        Err(error) => {
            ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response()
        }
    }
}

/// Adds the server identification headers that Docker sends with every response.
pub fn add_server_headers(version: ApiVersion, agent_version: &str, headers: &mut HeaderMap) {
    let mut set_default = |name: &'static str, value: String| {
        if let Ok(value) = HeaderValue::try_from(value) {
            headers.entry(name).or_insert(value);
        }
    };
    set_default("api-version", version.to_string());
    set_default("docker-experimental", "false".to_owned());
    set_default("ostype", "linux".to_owned());
    set_default("server", format!("peer/{agent_version} (linux)"));
}

/// Builds a 200 response with a JSON body.
pub fn ok(value: &impl Serialize) -> ApiResult {
    Ok(json(StatusCode::OK, value))
}

/// Builds a 200 response that renders each received value as one line of JSON.
pub fn json_lines<T: Send + 'static, Line: Serialize + 'static>(
    mut values: mpsc::Receiver<T>,
    render: fn(T) -> Line,
) -> Response {
    let lines = stream::poll_fn(move |context| values.poll_recv(context))
        .map(move |value| serde_json::to_string(&render(value)).map(|line| line + "\n"));

    let headers = [(CONTENT_TYPE, "application/x-ndjson")];
    (headers, Body::from_stream(lines)).into_response()
}

/// Builds an empty 204 response.
pub fn no_content() -> Response {
    StatusCode::NO_CONTENT.into_response()
}

/// Builds Docker's 201 response for a created object.
pub fn created(receipt: WriteReceipt) -> ApiResult {
    let body = CreateResponse {
        id: receipt.id,
        peer_revision: receipt.revision,
        warnings: Warnings::new(receipt.warnings),
    };
    Ok(json(StatusCode::CREATED, &body))
}

/// Builds Docker's 201 response for a created network, which has all warnings in one text.
pub fn network_created(receipt: WriteReceipt) -> ApiResult {
    let messages: Vec<&str> = receipt
        .warnings
        .iter()
        .map(|warning| warning.message.as_str())
        .collect();

    let body = NetworkCreateResponse {
        id: receipt.id,
        warning: messages.join("; "),
        peer_warnings: receipt.warnings,
    };
    Ok(json(StatusCode::CREATED, &body))
}

/// Builds Docker's 200 response for an update.
pub fn updated(receipt: WriteReceipt) -> ApiResult {
    ok(&UpdateResponse {
        peer_revision: receipt.revision,
        warnings: Warnings::new(receipt.warnings),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_core::io::Ticket;
    use peer_model::ids::CommandId;

    #[test]
    fn unknown_outcome_of_step_has_no_request_id() {
        let ticket = Ticket {
            command: CommandId::from_u128(5),
            since: Some(9),
        };

        let error = ApiError::from(VolumeError::from(RequestError::OutcomeUnknown { ticket }));

        assert_eq!(error.body.code, Some(ErrorCode::OutcomeUnknown));
        assert_eq!(error.body.request_id, None);
        assert!(!error.body.message.contains(&ticket.to_string()));
    }
}

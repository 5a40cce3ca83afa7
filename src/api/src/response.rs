//! Responses and errors in Docker's format.
//!
//! An error is `{"message": ...}` with exactly the content type `application/json`; with a charset
//! suffix the docker CLI prints the raw JSON. A body that clients parse is never empty.

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use peer_core::io::{RequestError, WriteReceipt};
use serde::Serialize;

/// The result of a handler.
pub type ApiResult = Result<Response, ApiError>;

/// An error response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiError {
    /// The HTTP status.
    pub status: StatusCode,
    /// The text shown to the user.
    pub message: String,
}

impl ApiError {
    /// Creates an error with the given status.
    pub fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into() }
    }

    /// Creates a 400 error.
    pub fn invalid(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    /// Creates a 404 error.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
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
    fn from(refused: RequestError) -> Self {
        let status = match &refused {
            RequestError::NotFound(_) => StatusCode::NOT_FOUND,
            RequestError::Conflict(_) => StatusCode::CONFLICT,
            RequestError::Invalid(_) => StatusCode::BAD_REQUEST,
            // Swarm's exact status and text. Clients match on them, then read the object again and
            // retry.
            RequestError::OutOfSequence => {
                return Self::new(
                    StatusCode::INTERNAL_SERVER_ERROR,
                    "rpc error: code = Unknown desc = update out of sequence",
                );
            }
            RequestError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, refused.to_string())
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        #[derive(Serialize)]
        struct Message<'a> {
            message: &'a str,
        }
        json(self.status, &Message { message: &self.message })
    }
}

/// Builds a JSON response with a trailing newline.
pub fn json(status: StatusCode, value: &impl Serialize) -> Response {
    match serde_json::to_vec(value) {
        Ok(mut body) => {
            body.push(b'\n');
            let mut response = Response::new(Body::from(body));
            *response.status_mut() = status;
            response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
            response
        }
        // Not expected: the response types have no maps with non-string keys.
        Err(error) => ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

/// Builds a 200 response with a JSON body.
pub fn ok(value: &impl Serialize) -> ApiResult {
    Ok(json(StatusCode::OK, value))
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Created<'a> {
    #[serde(rename = "ID")]
    id: &'a str,
    warnings: Option<&'a [String]>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Updated<'a> {
    warnings: Option<&'a [String]>,
}

/// Returns `None` for an empty list, because Docker sends null.
fn warnings_or_null(accepted: &WriteReceipt) -> Option<&[String]> {
    Some(accepted.warnings.as_slice()).filter(|warnings| !warnings.is_empty())
}

/// Builds Docker's 201 response for a created object.
pub fn created(accepted: &WriteReceipt) -> ApiResult {
    Ok(json(StatusCode::CREATED, &Created { id: &accepted.id, warnings: warnings_or_null(accepted) }))
}

/// Builds Docker's 200 response for an update.
pub fn updated(accepted: &WriteReceipt) -> ApiResult {
    ok(&Updated { warnings: warnings_or_null(accepted) })
}

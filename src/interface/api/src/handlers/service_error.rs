//! Swarm's errors for a service spec that it refuses.

use crate::response::ApiError;
use axum::http::StatusCode;
use peer_core::io::RequestError;
use peer_model::spec::{SpecError, SwarmError};

/// Converts the error of a service request. If Swarm has an error for the same request, the result
/// has its status, and its text comes first.
pub fn to_api_error(error: RequestError) -> ApiError {
    let (class, text) = match &error {
        RequestError::InvalidSpec(SpecError {
            swarm: Some(swarm), ..
        }) => swarm.clone(),
        RequestError::ReferenceNotFound { kind, name, .. } => (
            SwarmError::InvalidArgument,
            format!("{} not found: {name}", kind.as_str()),
        ),
        _ => return error.into(),
    };

    let (status, prefix) = match class {
        SwarmError::Conversion => (StatusCode::BAD_REQUEST, ""),
        SwarmError::InvalidArgument => (
            StatusCode::BAD_REQUEST,
            "rpc error: code = InvalidArgument desc = ",
        ),
        SwarmError::Unimplemented => (
            StatusCode::NOT_IMPLEMENTED,
            "rpc error: code = Unimplemented desc = ",
        ),
        SwarmError::Unknown => (
            StatusCode::INTERNAL_SERVER_ERROR,
            "rpc error: code = Unknown desc = ",
        ),
    };

    ApiError {
        status,
        ..ApiError::from(error).with_swarm_prefix(&format!("{prefix}{text}"))
    }
}

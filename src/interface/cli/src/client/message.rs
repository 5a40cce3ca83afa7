//! Builds HTTP requests and their paths, and reads the responses.
//!
//! A command's id lets the agent recognize a retry. Its optional *intent* is a digest of the
//! command line, by which the agent checks that a retry is the same change.

use super::{ApiError, ApiResult, Upload};
use crate::error::CliError;
use http_body_util::{BodyExt, Either, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::header::{CONTENT_TYPE, HOST, HeaderValue};
use hyper::{Method, Request, StatusCode};
use peer_api_types::{ErrorBody, INTENT_HEADER, QUEUE_HEADER, REQUEST_ID_HEADER, percent_encode};
use peer_model::ticket::Ticket;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::time::Duration;

/// Maximum size of a response body. Large enough for 10,000 tasks with a large spec each.
const MAX_RESPONSE_BYTES: usize = 256 * 1024 * 1024;

/// The body of a request: bytes in memory, or a file that is read while it is sent.
pub(super) type RequestBody = Either<Full<Bytes>, Upload>;

pub(super) fn build_request(
    method: Method,
    path: &str,
    body: Option<&Value>,
    auth: Option<&str>,
) -> ApiResult<Request<RequestBody>> {
    let bytes = body
        .map(|body| Bytes::from(body.to_string()))
        .unwrap_or_default();
    let mut request = Request::new(Either::Left(Full::new(bytes)));
    *request.method_mut() = method;
    *request.uri_mut() = path
        .parse()
        .map_err(|error: hyper::http::uri::InvalidUri| request_error(path, &error))?;

    let headers = request.headers_mut();
    headers.insert(HOST, HeaderValue::from_static("peer"));
    if body.is_some() {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    }
    if let Some(auth) = auth {
        let value = HeaderValue::from_str(auth).map_err(|error| request_error(path, &error))?;
        headers.insert("x-registry-auth", value);
    }

    Ok(request)
}

/// Adds the headers of a request that changes the cluster. With `queue`, an agent without a quorum
/// stores the command and submits it later.
pub(super) fn into_command(
    mut request: Request<RequestBody>,
    id: Ticket,
    intent: Option<&str>,
    queue: bool,
) -> ApiResult<Request<RequestBody>> {
    let path = request.uri().path();
    let header =
        |text: &str| HeaderValue::from_str(text).map_err(|error| request_error(path, &error));
    let id = header(&id.to_string())?;
    let intent = intent.map(header).transpose()?;

    let headers = request.headers_mut();
    headers.insert(REQUEST_ID_HEADER, id);
    if let Some(intent) = intent {
        headers.insert(INTENT_HEADER, intent);
    }
    if queue {
        headers.insert(QUEUE_HEADER, HeaderValue::from_static("true"));
    }

    Ok(request)
}

/// Converts the body of a request to `path` to a `Value`, which sorts the keys.
///
/// The agent compares the text of two specs to detect an update that changes nothing, so the order
/// must not depend on the type.
pub(super) fn json_body(path: &str, body: &impl Serialize) -> ApiResult<Value> {
    serde_json::to_value(body).map_err(|error| request_error(path, &error))
}

fn request_error(path: &str, error: &dyn std::fmt::Display) -> ApiError {
    ApiError::InvalidResponse(format!("cannot build a request for {path}: {error}"))
}

/// Appends URL-encoded query parameters: `with_query("/services", &[("status", "true")])`.
pub fn with_query(path: &str, parameters: &[(&str, &str)]) -> String {
    let mut out = path.to_owned();
    for (index, (key, value)) in parameters.iter().enumerate() {
        out.push(if index == 0 { '?' } else { '&' });
        out.push_str(key);
        out.push('=');
        out.push_str(&percent_encode(value));
    }

    out
}

/// Like [`with_query`], but omits the parameters that have no value.
pub fn with_optional_query(path: &str, parameters: &[(&str, Option<&str>)]) -> String {
    let present: Vec<(&str, &str)> = parameters
        .iter()
        .filter_map(|&(key, value)| Some((key, value?)))
        .collect();
    with_query(path, &present)
}

/// Returns a boolean as the value of a query parameter.
pub fn query_flag(is_set: bool) -> &'static str {
    if is_set { "1" } else { "0" }
}

/// Reads a whole response body of at most [`MAX_RESPONSE_BYTES`].
pub(super) async fn read_text(body: &mut Incoming) -> ApiResult<String> {
    let collected = Limited::new(body, MAX_RESPONSE_BYTES)
        .collect()
        .await
        .map_err(|error| match error.downcast_ref::<hyper::Error>() {
            Some(error) => connection_lost(error),
            None => ApiError::InvalidResponse(error.to_string()),
        })?;
    Ok(String::from_utf8_lossy(&collected.to_bytes()).into_owned())
}

/// Parses a response body. An empty body counts as `{}`.
pub(crate) fn parse_response<T: DeserializeOwned>(text: &str) -> ApiResult<T> {
    let text = if text.trim().is_empty() { "{}" } else { text };
    serde_json::from_str(text).map_err(|error| ApiError::InvalidResponse(error.to_string()))
}

pub(super) fn error_from_response(status: StatusCode, text: &str) -> ApiError {
    let mut body: ErrorBody = serde_json::from_str(text).unwrap_or_default();
    if body.message.is_empty() {
        body.message = format!("the agent responded with status {status}");
    }

    ApiError::rejected(status.as_u16(), body)
}

pub(super) async fn with_timeout<T>(
    timeout: Duration,
    request: impl Future<Output = ApiResult<T>>,
) -> ApiResult<T> {
    tokio::time::timeout(timeout, request)
        .await
        .unwrap_or_else(|_| Err(timeout_error(timeout)))
}

fn timeout_error(timeout: Duration) -> ApiError {
    let error = CliError::new(format!(
        "the agent did not respond within {} s",
        timeout.as_secs()
    ))
    .hint("check its log: journalctl -u peer");
    ApiError::Unreachable { error, sent: true }
}

pub(super) fn connection_lost(error: &hyper::Error) -> ApiError {
    let error = CliError::new(format!("lost the connection to the agent: {error}"))
        .hint("check its log: journalctl -u peer");
    ApiError::Unreachable { error, sent: true }
}

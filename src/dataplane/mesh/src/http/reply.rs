//! The responses that the proxy generates itself.

use super::response_body::ResponseBody;
use super::validate::InvalidRequest;
use bytes::Bytes;
use hyper::header::{
    CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue, LOCATION, RETRY_AFTER,
    X_CONTENT_TYPE_OPTIONS,
};
use hyper::{Response, StatusCode};
use std::borrow::Cow;

const PLAIN_TEXT: &str = "text/plain; charset=utf-8";

/// The text of the error for a request body that exceeds its limit.
pub const BODY_TOO_LARGE: &str = "the request body is larger than the route allows";

/// The status that is recorded if the client leaves before its response, as in nginx.
pub const CLIENT_CLOSED: StatusCode = match StatusCode::from_u16(499) {
    Ok(status) => status,
    Err(_) => StatusCode::BAD_REQUEST,
};

/// A failure that is returned to the client as an HTTP error response.
pub struct ProxyError {
    /// The status of the response.
    pub status: StatusCode,
    /// The text of the response.
    pub reason: Cow<'static, str>,
    /// What has failed.
    pub subject: ErrorSubject,
    /// A further header of the response.
    header: Option<Box<(HeaderName, HeaderValue)>>,
}

/// What a [`ProxyError`] is about.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ErrorSubject {
    /// The proxy cannot forward the request, or no replica has responded.
    Forwarding,
    /// The client has not delivered an acceptable body.
    RequestBody,
}

impl ProxyError {
    /// Creates an error about forwarding.
    pub fn new(status: StatusCode, reason: impl Into<Cow<'static, str>>) -> Self {
        Self {
            status,
            reason: reason.into(),
            subject: ErrorSubject::Forwarding,
            header: None,
        }
    }

    /// Adds a header to the response.
    pub fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.header = Some(Box::new((name, value)));
        self
    }

    /// Returns true if the error describes the cluster, and not the request.
    pub fn describes_cluster(&self) -> bool {
        matches!(
            self.status,
            StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT
        )
    }

    fn of_body(status: StatusCode, reason: &'static str) -> Self {
        Self {
            subject: ErrorSubject::RequestBody,
            ..Self::new(status, reason)
        }
    }

    /// Creates the error for a body that the client has aborted.
    pub fn incomplete_body() -> Self {
        Self::of_body(StatusCode::BAD_REQUEST, "the request body is incomplete")
    }

    /// Creates the error for a body that exceeds its limit.
    pub fn body_too_large() -> Self {
        Self::of_body(StatusCode::PAYLOAD_TOO_LARGE, BODY_TOO_LARGE)
    }

    /// Creates the error for a body that has not arrived in time.
    pub fn body_timed_out() -> Self {
        Self::of_body(
            StatusCode::REQUEST_TIMEOUT,
            "timed out reading the request body",
        )
    }

    /// Returns a response with one line of text.
    pub fn into_response(self) -> Response<ResponseBody> {
        let text = format!("{}\n", self.reason);
        let mut response = generated(self.status, PLAIN_TEXT, text);
        response
            .headers_mut()
            .extend(self.header.map(|header| *header));
        response
    }
}

impl From<InvalidRequest> for ProxyError {
    fn from(reason: InvalidRequest) -> Self {
        Self::new(reason.status(), format!("invalid request: {reason}"))
    }
}

fn generated(
    status: StatusCode,
    content_type: &'static str,
    text: impl Into<Bytes>,
) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::Generated(Some(text.into())));
    *response.status_mut() = status;

    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response
}

/// Returns a permanent redirect, after which the client keeps its method and its body.
pub fn redirect(location: HeaderValue) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::Generated(None));
    *response.status_mut() = StatusCode::PERMANENT_REDIRECT;
    response.headers_mut().insert(LOCATION, location);
    response
}

/// Returns the response to an ACME challenge.
pub fn challenge(answer: String) -> Response<ResponseBody> {
    generated(StatusCode::OK, "application/octet-stream", answer)
}

/// Returns the response to a load balancer's health check.
pub fn healthy() -> Response<ResponseBody> {
    generated(StatusCode::OK, PLAIN_TEXT, "ok\n".to_owned())
}

/// Returns the response of a host that is in maintenance. A browser shows `message` as text.
pub fn maintenance(message: &str) -> Response<ResponseBody> {
    let status = StatusCode::SERVICE_UNAVAILABLE;
    let mut response = generated(status, PLAIN_TEXT, format!("{message}\n"));

    let headers = response.headers_mut();
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    headers.insert(RETRY_AFTER, HeaderValue::from_static("60"));
    response
}

/// Returns an operator's page for an error.
pub fn error_page(status: StatusCode, html: Bytes) -> Response<ResponseBody> {
    generated(status, "text/html; charset=utf-8", html)
}

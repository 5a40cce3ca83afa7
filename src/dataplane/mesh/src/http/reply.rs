//! The responses that the proxy generates itself.

use super::ClientInfo;
use super::body::ResponseBody;
use crate::https::request::Refusal;
use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue, LOCATION, X_CONTENT_TYPE_OPTIONS};
use hyper::{Response, StatusCode};

const PLAIN_TEXT: &str = "text/plain; charset=utf-8";

/// A failure that is returned to the client as an HTTP error response.
pub struct ProxyError {
    /// The status of the response.
    pub status: StatusCode,
    /// The text of the response.
    pub reason: String,
}

impl ProxyError {
    /// Creates an error.
    pub fn new(status: StatusCode, reason: impl Into<String>) -> Self {
        Self {
            status,
            reason: reason.into(),
        }
    }

    /// Creates an error whose text starts with the published port. An error of a route has no port,
    /// because readers would take the port of the edge for the route's target.
    pub fn on_port(client_info: &ClientInfo, status: StatusCode, reason: &str) -> Self {
        if client_info.edge.is_some() {
            return Self::new(status, reason);
        }

        let (_, port) = client_info.port;
        Self::new(status, format!("port {port}: {reason}"))
    }

    /// Creates the error for a body that the client has aborted.
    pub fn incomplete_body() -> Self {
        Self::new(StatusCode::BAD_REQUEST, "the request body is incomplete")
    }

    /// Replaces a text that describes the cluster, and not the request, with the status.
    pub fn without_internals(self) -> Self {
        match self.status {
            StatusCode::BAD_GATEWAY
            | StatusCode::SERVICE_UNAVAILABLE
            | StatusCode::GATEWAY_TIMEOUT => Self::new(self.status, self.status.to_string()),
            _ => self,
        }
    }

    /// Returns a response with one line of text.
    pub fn into_response(self) -> Response<ResponseBody> {
        let text = format!("{}\n", self.reason);
        generated(self.status, PLAIN_TEXT, text)
    }
}

impl From<Refusal> for ProxyError {
    fn from(refusal: Refusal) -> Self {
        Self::new(refusal.status(), refusal.to_string())
    }
}

fn generated(
    status: StatusCode,
    content_type: &'static str,
    text: String,
) -> Response<ResponseBody> {
    let mut response = Response::new(ResponseBody::Generated(Some(Bytes::from(text))));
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

//! Validation of message heads (RFC 9110, 9112 and 9113).
//!
//! The proxy refuses a message that a replica could interpret differently, or that it could forward
//! only by dropping a part of its meaning. hyper has already refused invalid syntax and framing.

use hyper::header::{CONTENT_LENGTH, HOST, HeaderMap, TRANSFER_ENCODING};
use hyper::http::request::Parts;
use hyper::http::uri::Authority;
use hyper::{Method, StatusCode, Uri, Version};

/// The reason why a request cannot be forwarded.
#[derive(Debug, thiserror::Error)]
pub enum InvalidRequest {
    #[error("invalid request target")]
    Target,
    #[error("invalid authority")]
    Authority,
    #[error("invalid Host header")]
    Host,
    #[error("missing Host header")]
    NoHost,
    #[error("more than one Host header")]
    SeveralHosts,
    #[error("the Host header differs from :authority")]
    HostMismatch,
    #[error("invalid or repeated Content-Length header")]
    ContentLength,
    #[error("a header value starts or ends with whitespace")]
    Whitespace,
    #[error("unsupported Transfer-Encoding: use only chunked")]
    TransferCoding,
}

impl InvalidRequest {
    /// Returns the status of the response.
    pub fn status(&self) -> StatusCode {
        match self {
            Self::TransferCoding => StatusCode::NOT_IMPLEMENTED,
            _ => StatusCode::BAD_REQUEST,
        }
    }
}

/// Checks the head of a request other than `CONNECT`.
pub fn validate_request(parts: &Parts) -> Result<(), InvalidRequest> {
    validate_target(parts)?;
    validate_host(parts)?;

    if has_unsupported_coding(&parts.headers) {
        return Err(InvalidRequest::TransferCoding);
    }

    // The HTTP/1 parser has already enforced the remaining rules.
    if parts.version == Version::HTTP_2 {
        validate_h2_fields(&parts.headers)?;
    }

    Ok(())
}

/// Returns true if the message has any transfer coding other than a single `chunked`. hyper decodes
/// only that one, and `Transfer-Encoding` is not forwarded.
pub fn has_unsupported_coding(headers: &HeaderMap) -> bool {
    let mut values = headers.get_all(TRANSFER_ENCODING).iter();
    let Some(first) = values.next() else {
        return false;
    };

    !first.as_bytes().eq_ignore_ascii_case(b"chunked") || values.next().is_some()
}

/// Returns true for `OPTIONS *`, which refers to the server and not to a path.
pub fn is_server_wide(method: &Method, uri: &Uri) -> bool {
    *method == Method::OPTIONS && uri.path() == "*"
}

/// Accepts a path, an HTTP URL, or `*` for `OPTIONS` (RFC 9112, 3.2).
fn validate_target(parts: &Parts) -> Result<(), InvalidRequest> {
    let uri = &parts.uri;
    if uri.authority().is_some() && !matches!(uri.scheme_str(), Some("http" | "https")) {
        return Err(InvalidRequest::Target);
    }

    if !uri.path().starts_with('/') && !is_server_wide(&parts.method, uri) {
        return Err(InvalidRequest::Target);
    }

    Ok(())
}

/// Checks that the request names exactly one valid host (RFC 9112, 3.2, and RFC 9113, 8.3.1).
fn validate_host(parts: &Parts) -> Result<(), InvalidRequest> {
    let target = parts.uri.authority();
    if target.is_some_and(|authority| !is_host_and_port(authority)) {
        return Err(InvalidRequest::Authority);
    }

    let mut values = parts.headers.get_all(HOST).iter();
    let Some(value) = values.next() else {
        // `Host` is optional in HTTP/1.0, and in HTTP/2 if `:authority` names the host.
        return match parts.version {
            Version::HTTP_10 => Ok(()),
            Version::HTTP_2 if target.is_some() => Ok(()),
            _ => Err(InvalidRequest::NoHost),
        };
    };
    if values.next().is_some() {
        return Err(InvalidRequest::SeveralHosts);
    }

    let host = Authority::try_from(value.as_bytes()).map_err(|_| InvalidRequest::Host)?;
    if !is_host_and_port(&host) {
        return Err(InvalidRequest::Host);
    }

    // In HTTP/1, a URL as the target replaces the header instead (RFC 9112, 3.2.2).
    if parts.version == Version::HTTP_2
        && let Some(target) = target
        && !is_same_origin(target, &host, parts.uri.scheme_str())
    {
        return Err(InvalidRequest::HostMismatch);
    }

    Ok(())
}

/// Returns true for a host with an optional port. [`Authority`] also accepts user information, an
/// empty host, any text as the port, and a comma, which is how two joined headers look.
fn is_host_and_port(authority: &Authority) -> bool {
    let text = authority.as_str();
    if text.contains(['@', ',']) || authority.host().is_empty() {
        return false;
    }

    match text.strip_prefix(authority.host()) {
        Some("" | ":") => true,
        Some(rest) => rest.strip_prefix(':').is_some_and(is_port),
        None => false,
    }
}

fn is_port(text: &str) -> bool {
    is_number(text.as_bytes()) && text.parse::<u16>().is_ok()
}

/// Returns true if `text` consists of decimal digits.
pub fn is_number(text: &[u8]) -> bool {
    !text.is_empty() && text.iter().all(u8::is_ascii_digit)
}

fn is_same_origin(a: &Authority, b: &Authority, scheme: Option<&str>) -> bool {
    let default_port = if scheme == Some("https") { 443 } else { 80 };
    let port = |authority: &Authority| authority.port_u16().unwrap_or(default_port);

    a.host().eq_ignore_ascii_case(b.host()) && port(a) == port(b)
}

/// Refuses an ambiguous `Content-Length` (RFC 9110, 8.6), and whitespace around a value (RFC 9113,
/// 8.2.1).
fn validate_h2_fields(headers: &HeaderMap) -> Result<(), InvalidRequest> {
    let mut lengths = headers.get_all(CONTENT_LENGTH).iter();
    if let Some(length) = lengths.next()
        && (!is_number(length.as_bytes()) || lengths.next().is_some())
    {
        return Err(InvalidRequest::ContentLength);
    }

    for value in headers.values() {
        if value.as_bytes().trim_ascii().len() != value.len() {
            return Err(InvalidRequest::Whitespace);
        }
    }

    Ok(())
}

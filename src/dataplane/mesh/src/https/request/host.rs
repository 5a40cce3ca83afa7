//! The host that a request names, in its URL or in its `Host` header.

use hyper::Request;
use hyper::header::HOST;
use peer_model::https::host::{HostName, MAX_HOST_BYTES, parent_domain};
use std::borrow::Cow;

/// Returns the authority in the URL, or else the `Host` header, or else an empty string.
pub(super) fn authority_of<B>(request: &Request<B>) -> &str {
    match request.uri().authority() {
        Some(authority) => authority.as_str(),
        None => host_header(request).unwrap_or_default(),
    }
}

fn host_header<B>(request: &Request<B>) -> Option<&str> {
    request.headers().get(HOST)?.to_str().ok()
}

/// Returns true if the URL and the `Host` header name different hosts. A proxy in front of the edge
/// could then have applied its rules to the other one.
pub(super) fn has_two_hosts<B>(request: &Request<B>) -> bool {
    let Some(in_url) = request.uri().host() else {
        return false;
    };
    let Some(header) = host_header(request) else {
        return false;
    };

    let (in_header, _) = split_authority(header);
    normalize_host(in_url) != normalize_host(in_header)
}

/// Splits an authority into its host and its port. A colon that no number follows stays in the
/// host, so that the user in `user:password@host` is not routed or logged as a host.
pub(super) fn split_authority(authority: &str) -> (&str, Option<u16>) {
    let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());

    match authority.rsplit_once(':') {
        Some((host, port)) if is_number(port) => (host, port.parse().ok()),
        _ => (authority, None),
    }
}

/// Returns a DNS name in lowercase and without a trailing dot, or `None` for any other text. A
/// wildcard matches any first label, and a redirect repeats that label in its URL.
pub(super) fn normalize_host(host: &str) -> Option<Cow<'_, str>> {
    let name = host.strip_suffix('.').unwrap_or(host);
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
    if name.len() > MAX_HOST_BYTES || !name.bytes().all(is_allowed) {
        return None;
    }

    if name.bytes().any(|byte| byte.is_ascii_uppercase()) {
        Some(Cow::Owned(name.to_ascii_lowercase()))
    } else {
        Some(Cow::Borrowed(name))
    }
}

/// Like [`HostName::covers`], for a normalized host.
pub(super) fn covers(name: &HostName, host: &str) -> bool {
    match name.wildcard_base() {
        Some(base) => parent_domain(host) == Some(base),
        None => name.as_str() == host,
    }
}

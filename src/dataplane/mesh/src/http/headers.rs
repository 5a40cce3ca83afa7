//! Header rewriting for proxied requests and responses.
//!
//! Removes hop-by-hop headers (RFC 9110, 7.6.1) and adds `X-Forwarded-*` headers.

use super::forged::{is_forwarding_header, remove_forged, remove_identity};
use super::validate::{InvalidRequest, is_number};
use bytes::Bytes;
use hyper::header::{
    AUTHORIZATION, CONNECTION, CONTENT_LENGTH, COOKIE, HOST, HeaderMap, HeaderName, HeaderValue,
    TE, TRANSFER_ENCODING, UPGRADE,
};
use hyper::http::request::Parts;
use hyper::http::uri::{Authority, PathAndQuery, Scheme};
use hyper::{Method, StatusCode, Uri, Version};
use std::net::SocketAddr;

/// The client's address, followed by those of the proxies before the last one.
pub const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
/// The scheme that the client used.
pub const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
/// The start of the client's path that the replica does not receive.
pub const FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");
/// The authority that the client used.
pub const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
const PROXY_CONNECTION: HeaderName = HeaderName::from_static("proxy-connection");
/// The headers that are hop-by-hop even if `Connection` does not list them.
static HOP_BY_HOP: [HeaderName; 5] = [
    CONNECTION,
    KEEP_ALIVE,
    PROXY_CONNECTION,
    TRANSFER_ENCODING,
    UPGRADE,
];

/// Returns true if `method` is idempotent (RFC 9110, 9.2.2), so that a request may be retried.
pub fn is_idempotent(method: &Method) -> bool {
    [
        Method::GET,
        Method::HEAD,
        Method::OPTIONS,
        Method::TRACE,
        Method::PUT,
        Method::DELETE,
    ]
    .contains(method)
}

/// Returns true if the request logs in with NTLM or Negotiate. A replica may then treat all later
/// requests on the connection as those of the same user.
pub fn authenticates_connection(headers: &HeaderMap) -> bool {
    headers.get_all(AUTHORIZATION).iter().any(|value| {
        let mut words = value.as_bytes().split(u8::is_ascii_whitespace);
        let scheme = words.next().unwrap_or_default();
        scheme.eq_ignore_ascii_case(b"ntlm") || scheme.eq_ignore_ascii_case(b"negotiate")
    })
}

/// Iterates over the items of a header whose values are comma-separated lists.
fn tokens<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl Iterator<Item = &'a str> + use<'a> {
    headers
        .get_all(name.clone())
        .iter()
        .flat_map(|value| value.as_bytes().split(|byte| *byte == b','))
        .filter_map(|item| std::str::from_utf8(item).ok())
        .map(str::trim)
}

fn has_token(headers: &HeaderMap, name: &HeaderName, token: &str) -> bool {
    tokens(headers, name).any(|item| item.eq_ignore_ascii_case(token))
}

/// Returns the protocol to which the client wants to upgrade, if any.
pub fn requested_upgrade(parts: &Parts) -> Option<HeaderValue> {
    if parts.version != Version::HTTP_11 || !has_token(&parts.headers, &CONNECTION, "upgrade") {
        return None;
    }

    // After an upgrade to h2c, further requests would bypass the proxy's checks and balancing.
    if has_token(&parts.headers, &UPGRADE, "h2c") {
        return None;
    }

    parts.headers.get(UPGRADE).cloned()
}

/// Removes the standard hop-by-hop headers and those that `Connection` lists.
fn remove_hop_by_hop(headers: &mut HeaderMap) {
    // Many messages have none of them, and one scan costs less than hashing each name.
    if !headers.keys().any(|name| HOP_BY_HOP.contains(name)) {
        return;
    }

    let listed: Vec<HeaderName> = tokens(headers, &CONNECTION)
        // Most messages list only this, which is removed below. An empty list allocates nothing.
        .filter(|item| !item.eq_ignore_ascii_case("keep-alive"))
        .filter_map(|item| item.parse::<HeaderName>().ok())
        // The replica must receive the host that was validated.
        .filter(|name| *name != HOST)
        // An earlier proxy may pass on its client's `Connection`. The client would then appear to
        // have that proxy's address (CVE-2022-31813).
        .filter(|name| !is_forwarding_header(name.as_str()))
        .collect();

    for name in listed.iter().chain(&HOP_BY_HOP) {
        headers.remove(name);
    }
}

fn set_upgrade_headers(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, protocol);
}

/// Rewrites a request head for a replica, as HTTP/2 if `h2` is set and as HTTP/1.1 otherwise.
/// `client_ip` is the client's address as text.
pub fn rewrite_request(
    parts: &mut Parts,
    client_ip: &Bytes,
    local_addr: SocketAddr,
    h2: bool,
    upgrade: Option<HeaderValue>,
) -> Result<(), InvalidRequest> {
    // `TE` is a hop-by-hop header, but gRPC servers require `TE: trailers`.
    let accepts_trailers = has_token(&parts.headers, &TE, "trailers");
    remove_hop_by_hop(&mut parts.headers);
    parts.headers.remove(TE);
    if accepts_trailers {
        parts
            .headers
            .insert(TE, HeaderValue::from_static("trailers"));
    }
    if !h2 && let Some(protocol) = upgrade {
        set_upgrade_headers(&mut parts.headers, protocol);
    }

    merge_cookies(&mut parts.headers);
    let host = resolve_host(parts, local_addr)?;
    add_forwarded_headers(&mut parts.headers, client_ip, &host);

    set_request_target(parts, host, h2)
}

/// Sets the version, the URI and `Host` for HTTP/2 if `h2` is set, and else for HTTP/1.1.
fn set_request_target(
    parts: &mut Parts,
    host: HeaderValue,
    h2: bool,
) -> Result<(), InvalidRequest> {
    // HTTP/2 has the authority in the URI. HTTP/1.1 has it in the `Host` header.
    let path = parts
        .uri
        .path_and_query()
        .cloned()
        .unwrap_or_else(|| PathAndQuery::from_static("/"));
    if h2 {
        let authority = Authority::try_from(host.as_bytes()).map_err(|_| InvalidRequest::Host)?;
        parts.headers.remove(HOST);

        let mut uri = hyper::http::uri::Parts::default();
        uri.scheme = Some(Scheme::HTTP);
        uri.authority = Some(authority);
        uri.path_and_query = Some(path);
        parts.uri = Uri::from_parts(uri).map_err(|_| InvalidRequest::Target)?;
        parts.version = Version::HTTP_2;
    } else {
        parts.headers.insert(HOST, host);
        parts.uri = Uri::from(path);
        parts.version = Version::HTTP_11;
    }

    Ok(())
}

/// Returns the request's authority. Uses the URI's authority, then the `Host` header, then the
/// address to which the client connected. [`super::validate`] has checked the first two.
fn resolve_host(parts: &Parts, local_addr: SocketAddr) -> Result<HeaderValue, InvalidRequest> {
    if let Some(authority) = parts.uri.authority() {
        return HeaderValue::from_str(authority.as_str()).map_err(|_| InvalidRequest::Authority);
    }

    match parts.headers.get(HOST).filter(|host| !host.is_empty()) {
        Some(host) => Ok(host.clone()),
        None => HeaderValue::try_from(local_addr.to_string()).map_err(|_| InvalidRequest::NoHost),
    }
}

/// Joins multiple `Cookie` headers. HTTP/2 allows several, but HTTP/1.1 allows only one.
fn merge_cookies(headers: &mut HeaderMap) {
    let has_several = headers.get_all(COOKIE).iter().nth(1).is_some();
    if !has_several {
        return;
    }

    let cookies: Vec<&[u8]> = headers
        .get_all(COOKIE)
        .iter()
        .map(HeaderValue::as_bytes)
        .collect();
    if let Ok(cookie) = HeaderValue::from_bytes(&cookies.join(&b"; "[..])) {
        headers.insert(COOKIE, cookie);
    }
}

/// Appends the client's address to `X-Forwarded-For`. Sets `X-Forwarded-Proto` and
/// `X-Forwarded-Host` unless an earlier proxy, such as a TLS terminator, has set them.
fn add_forwarded_headers(headers: &mut HeaderMap, client_ip: &Bytes, host: &HeaderValue) {
    let mut chain: Vec<u8> = Vec::new();
    for existing in headers.get_all(FORWARDED_FOR) {
        chain.extend(existing.as_bytes());
        chain.extend(b", ");
    }

    let chain = if chain.is_empty() {
        client_ip.clone()
    } else {
        chain.extend_from_slice(client_ip);
        Bytes::from(chain)
    };
    if let Ok(chain) = HeaderValue::from_maybe_shared(chain) {
        headers.insert(FORWARDED_FOR, chain);
    }

    headers
        .entry(FORWARDED_PROTO)
        .or_insert(HeaderValue::from_static("http"));
    headers
        .entry(FORWARDED_HOST)
        .or_insert_with(|| host.clone());
}

/// Removes the fields that a replica must not receive in a request's trailers.
pub fn rewrite_trailers(trailers: &mut HeaderMap) {
    // Some servers merge trailers into the headers. No proxy reports its client in them, so the
    // sender never counts as trusted (`false`).
    remove_forged(trailers, false);
    remove_identity(trailers);

    // With one of these, hyper never ends an HTTP/2 request, so the replica would seem to hang.
    remove_hop_by_hop(trailers);
    trailers.remove(TE);
}

/// Rewrites the headers of a response with `status` for the client. Keeps the upgrade headers only
/// if `upgraded` is set.
pub fn rewrite_response(status: StatusCode, headers: &mut HeaderMap, upgraded: bool) {
    // A transfer coding has determined the body's length, so the header is wrong (RFC 9112, 6.3).
    if forbids_body(status) || headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    } else {
        merge_content_lengths(headers);
    }

    let upgrade = headers.get(UPGRADE).filter(|_| upgraded).cloned();
    remove_hop_by_hop(headers);
    if let Some(protocol) = upgrade {
        set_upgrade_headers(headers, protocol);
    }
}

fn forbids_body(status: StatusCode) -> bool {
    status.is_informational() || matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED)
}

/// Leaves at most one `Content-Length` with one number, because HTTP/2 clients refuse all else.
/// hyper accepts a repeated number, and any text in the response to `HEAD`.
fn merge_content_lengths(headers: &mut HeaderMap) {
    let mut values = headers.get_all(CONTENT_LENGTH).iter();
    let Some(first) = values.next() else {
        return;
    };
    if is_number(first.as_bytes()) && values.next().is_none() {
        return;
    }

    match common_content_length(headers) {
        Some(length) => headers.insert(CONTENT_LENGTH, HeaderValue::from(length)),
        None => headers.remove(CONTENT_LENGTH),
    };
}

/// Returns the number that all items of `Content-Length` repeat, if there is one.
fn common_content_length(headers: &HeaderMap) -> Option<u64> {
    let mut lengths = tokens(headers, &CONTENT_LENGTH).map(|item| item.parse::<u64>().ok());
    let first = lengths.next().flatten()?;
    lengths.all(|length| length == Some(first)).then_some(first)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::Request;

    fn parts(version: Version, uri: &str, headers: &[(&str, &str)]) -> Parts {
        let mut request = Request::builder().version(version).uri(uri);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(()).unwrap().into_parts().0
    }

    const LOCAL_ADDR: &str = "10.0.0.1:80";

    fn rewrite(mut parts: Parts, h2: bool) -> Parts {
        let protocol = requested_upgrade(&parts);
        rewrite_request(
            &mut parts,
            &Bytes::from_static(b"1.2.3.4"),
            LOCAL_ADDR.parse().unwrap(),
            h2,
            protocol,
        )
        .unwrap();
        parts
    }

    #[test]
    fn hop_by_hop_headers_are_removed() {
        let headers = [
            ("host", "shop"),
            ("connection", "keep-alive, X-Private"),
            ("keep-alive", "timeout=5"),
            ("x-private", "1"),
            ("te", "gzip, trailers"),
            ("upgrade", "websocket"),
            ("x-forwarded-for", "9.9.9.9"),
            ("x-forwarded-proto", "https"),
            ("x-kept", "1"),
        ];
        let rewritten = rewrite(parts(Version::HTTP_11, "/a?b", &headers), false);
        let mut names: Vec<&str> = rewritten.headers.keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        assert_eq!(
            names,
            [
                "host",
                "te",
                "x-forwarded-for",
                "x-forwarded-host",
                "x-forwarded-proto",
                "x-kept"
            ]
        );
        assert_eq!(
            (
                &rewritten.headers["x-forwarded-for"],
                &rewritten.headers["te"]
            ),
            (
                &"9.9.9.9, 1.2.3.4".parse().unwrap(),
                &"trailers".parse().unwrap()
            )
        );
        assert_eq!(
            (
                &rewritten.headers["x-forwarded-proto"],
                rewritten.uri.to_string().as_str()
            ),
            (&"https".parse().unwrap(), "/a?b")
        );
    }

    #[test]
    fn connection_header_cannot_remove_forwarding_headers() {
        let headers = [
            ("host", "shop"),
            ("connection", "X-Forwarded-For, X-Real-IP"),
            ("x-forwarded-for", "9.9.9.9"),
            ("x-real-ip", "9.9.9.9"),
        ];
        let rewritten = rewrite(parts(Version::HTTP_11, "/", &headers), false);

        assert_eq!(rewritten.headers["x-forwarded-for"], "9.9.9.9, 1.2.3.4");
        assert_eq!(rewritten.headers["x-real-ip"], "9.9.9.9");
    }

    #[test]
    fn only_ntlm_and_negotiate_authenticate_a_connection() {
        for (value, expected) in [
            ("NTLM a", true),
            ("negotiate a", true),
            ("Bearer ntlm", false),
        ] {
            let request = parts(Version::HTTP_11, "/", &[("authorization", value)]);
            assert_eq!(
                authenticates_connection(&request.headers),
                expected,
                "{value}"
            );
        }
    }

    #[test]
    fn upgrade_headers_are_kept_when_requested() {
        let request = parts(
            Version::HTTP_11,
            "/",
            &[
                ("host", "a"),
                ("connection", "Upgrade"),
                ("upgrade", "websocket"),
            ],
        );
        let rewritten = rewrite(request, false);
        assert_eq!(
            (&rewritten.headers[CONNECTION], &rewritten.headers[UPGRADE]),
            (&"upgrade".parse().unwrap(), &"websocket".parse().unwrap())
        );
        let mut response_headers =
            HeaderMap::from_iter([(UPGRADE, HeaderValue::from_static("websocket"))]);
        let status = StatusCode::SWITCHING_PROTOCOLS;
        rewrite_response(status, &mut response_headers, true);
        assert_eq!(response_headers[CONNECTION], "upgrade");
        rewrite_response(status, &mut response_headers, false);
        assert!(response_headers.is_empty());
    }

    #[test]
    fn response_keeps_at_most_one_valid_content_length() {
        for (status, received, expected) in [
            (200, "2", Some("2")),
            (200, "2|2", Some("2")),
            (200, "2, 2", Some("2")),
            (200, "2|3", None),
            (200, "many", None),
            (101, "2", None),
            (204, "2", None),
            (304, "2", None),
        ] {
            let mut headers = HeaderMap::new();
            for value in received.split('|') {
                headers.append(CONTENT_LENGTH, HeaderValue::from_static(value));
            }
            rewrite_response(StatusCode::from_u16(status).unwrap(), &mut headers, false);

            let sent = headers
                .get(CONTENT_LENGTH)
                .map(|value| value.to_str().unwrap());
            assert_eq!(sent, expected, "{status} {received}");
            assert!(headers.len() <= 1, "{status} {received}");
        }
    }

    #[test]
    fn authority_is_preserved_across_http_versions() {
        let h1 = rewrite(
            parts(
                Version::HTTP_2,
                "http://shop/x",
                &[("cookie", "a=1"), ("cookie", "b=2")],
            ),
            false,
        );
        assert_eq!(
            (&h1.headers[HOST], &h1.headers[COOKIE]),
            (&"shop".parse().unwrap(), &"a=1; b=2".parse().unwrap())
        );
        assert_eq!(
            (h1.version, h1.uri.to_string().as_str()),
            (Version::HTTP_11, "/x")
        );
        let h2 = rewrite(parts(Version::HTTP_11, "/x", &[("host", "shop")]), true);
        assert_eq!(
            (h2.version, h2.uri.to_string().as_str()),
            (Version::HTTP_2, "http://shop/x")
        );
        assert!(!h2.headers.contains_key(HOST));
        let http10 = rewrite(parts(Version::HTTP_10, "/", &[]), false);
        assert_eq!(http10.headers[HOST], LOCAL_ADDR);
        let mut invalid = parts(Version::HTTP_11, "/", &[("host", "a b")]);
        assert!(
            rewrite_request(
                &mut invalid,
                &Bytes::from_static(b"1.2.3.4"),
                LOCAL_ADDR.parse().unwrap(),
                true,
                None
            )
            .is_err()
        );
    }
}

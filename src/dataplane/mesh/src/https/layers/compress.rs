//! The layer for the route option `compress`.

use crate::http::{Coding, Exchange, ProxyResponse, Service, compress_body};
use crate::https::request::EdgeRequest;
use hyper::body::Body;
use hyper::header::{
    ACCEPT_ENCODING, ACCEPT_RANGES, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE,
    CONTENT_TYPE, ETAG, HeaderMap, HeaderName, HeaderValue, VARY,
};

/// A smaller body fits into one packet anyway.
const MIN_BYTES: u64 = 1_024;
/// With the value `no`, an application marks a stream for nginx.
const BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");
/// The types outside `text/`, `+json` and `+xml` that are not compressed already.
const COMPRESSIBLE_TYPES: [&str; 9] = [
    "application/javascript",
    "application/json",
    "application/wasm",
    "application/x-javascript",
    "application/xml",
    "font/otf",
    "font/ttf",
    "image/vnd.microsoft.icon",
    "image/x-icon",
];

/// Compresses the responses with text, for the clients that accept that.
pub struct Compress<S>(pub S);

impl<S: Service<EdgeRequest, Output = ProxyResponse>> Service<EdgeRequest> for Compress<S> {
    type Output = ProxyResponse;

    async fn call(&self, request: &mut EdgeRequest, exchange: &mut Exchange<'_>) -> ProxyResponse {
        let is_on = request.rules().is_some_and(|rules| rules.compress);
        let coding = is_on
            .then(|| accepted_coding(&exchange.head.headers))
            .flatten();

        let mut response = self.0.call(request, exchange).await;
        if !is_on || !is_compressible(&response) {
            return response;
        }

        if !has_item(response.headers(), VARY, "accept-encoding") {
            let vary = HeaderValue::from_static("Accept-Encoding");
            response.headers_mut().append(VARY, vary);
        }
        if let Some(coding) = coding
            && compress_body(response.body_mut(), coding)
        {
            describe_coding(response.headers_mut(), coding);
        }
        response
    }
}

fn items(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lines = headers
        .get_all(name)
        .into_iter()
        .flat_map(HeaderValue::to_str);
    lines.flat_map(|line| line.split(',')).map(str::trim)
}

fn has_item(headers: &HeaderMap, name: HeaderName, item: &str) -> bool {
    items(headers, name).any(|it| it.eq_ignore_ascii_case(item))
}

/// Returns the coding with the client's highest weight. zstd wins a tie.
fn accepted_coding(headers: &HeaderMap) -> Option<Coding> {
    let weight_of = |name: &str| {
        items(headers, ACCEPT_ENCODING).find_map(|item| {
            let (coding, weight) = item.split_once(';').unwrap_or((item, "q=1"));
            let weight = weight.trim().get(2..).and_then(|it| it.parse().ok());
            coding
                .trim()
                .eq_ignore_ascii_case(name)
                .then_some(weight.unwrap_or(0.0_f32))
        })
    };

    let zstd = weight_of("zstd").unwrap_or(0.0);
    let gzip = weight_of("gzip").or_else(|| weight_of("*")).unwrap_or(0.0);
    if zstd > 0.0 && zstd >= gzip {
        return Some(Coding::Zstd);
    }
    (gzip > 0.0).then_some(Coding::Gzip)
}

fn is_compressible(response: &ProxyResponse) -> bool {
    let headers = response.headers();
    let body = response.body();

    let is_small = body
        .size_hint()
        .upper()
        .is_some_and(|bytes| bytes < MIN_BYTES);
    if is_small || body.is_end_stream() {
        return false;
    }
    if headers.contains_key(CONTENT_ENCODING) || headers.contains_key(CONTENT_RANGE) {
        return false;
    }
    if has_item(headers, CACHE_CONTROL, "no-transform") || has_item(headers, BUFFERING, "no") {
        return false;
    }

    let content_type = items(headers, CONTENT_TYPE).next().unwrap_or_default();
    let media_type = content_type.split(';').next().unwrap_or_default();
    is_compressible_type(&media_type.trim().to_ascii_lowercase())
}

fn is_compressible_type(media_type: &str) -> bool {
    if media_type.contains("stream") || media_type.starts_with("application/grpc") {
        return false;
    }

    let has_text_syntax = media_type.ends_with("+json") || media_type.ends_with("+xml");
    media_type.starts_with("text/") || has_text_syntax || COMPRESSIBLE_TYPES.contains(&media_type)
}

fn describe_coding(headers: &mut HeaderMap, coding: Coding) {
    headers.insert(CONTENT_ENCODING, HeaderValue::from_static(coding.as_str()));
    headers.remove(CONTENT_LENGTH);
    headers.remove(ACCEPT_RANGES);

    // A strong tag promises the same bytes.
    if let Some(tag) = headers.get_mut(ETAG)
        && !tag.as_bytes().starts_with(b"W/")
        && let Ok(weak) = HeaderValue::from_bytes(&[b"W/", tag.as_bytes()].concat())
    {
        *tag = weak;
    }
}

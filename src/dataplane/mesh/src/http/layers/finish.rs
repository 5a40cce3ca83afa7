//! The layer that fits a response to the client's connection.
//!
//! The `Exchange` is the request in progress. It has a `usage`, the record of its memory, only if
//! the proxy has [admitted](crate::http::upload) it. A `Generated` body is the proxy's own text,
//! and not a replica's.

use crate::http::response_body::ResponseBody;
use crate::http::{Exchange, ProxyResponse, Service};
use hyper::body::Body;
use hyper::header::{CONNECTION, HeaderValue};
use hyper::{Method, StatusCode, Version};

/// Removes a body that must not be sent, and announces the end of an HTTP/1 connection.
pub struct FinishResponse<S>(pub S);

impl<T: Send, S: Service<T, Output = ProxyResponse>> Service<T> for FinishResponse<S> {
    type Output = ProxyResponse;

    async fn call(&self, target: &mut T, exchange: &mut Exchange<'_>) -> ProxyResponse {
        // The layers below rewrite the head, and take the body.
        let version = exchange.head.version;
        let is_h2_head = version == Version::HTTP_2 && exchange.head.method == Method::HEAD;
        let has_h1_body = version != Version::HTTP_2 && !exchange.body.is_end_stream();

        let mut response = self.0.call(target, exchange).await;

        if let Some(usage) = exchange.usage() {
            usage.record_response(response.status() == StatusCode::SWITCHING_PROTOCOLS);
        } else if version == Version::HTTP_2 {
            // The request was not admitted, so nothing accounts for its memory. A body would keep
            // the stream in memory for as long as the client's window is closed.
            *response.body_mut() = ResponseBody::Generated(None);
        }

        // hyper omits the body of a response to `HEAD` only in HTTP/1.
        if is_h2_head && let ResponseBody::Generated(text) = response.body_mut() {
            *text = None;
        }

        // The connection can carry another request only after the whole body of this one.
        if has_h1_body && !will_read_whole_body(exchange) {
            announce_close(&mut response, version);
        }

        response
    }
}

/// Returns true if the request's body has been read to its end, or if its rest will be discarded.
fn will_read_whole_body(exchange: &Exchange<'_>) -> bool {
    let Some(usage) = exchange.usage() else {
        return false;
    };

    exchange.body.is_discardable() || usage.is_upload_done()
}

/// Makes `response` the last one on an HTTP/1 connection, whose client uses `version`.
fn announce_close(response: &mut ProxyResponse, version: Version) {
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        return;
    }

    // For an HTTP/1.0 client, hyper would add `keep-alive` to a response of a later version.
    *response.version_mut() = version;

    let close = HeaderValue::from_static("close");
    response.headers_mut().insert(CONNECTION, close);
}

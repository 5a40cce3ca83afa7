//! The rest of a request body that is no longer needed, as after a 413 or a replica's early 401.
//!
//! If such a body is dropped, hyper resets its HTTP/2 stream directly after the response. Some
//! clients, such as curl 7.88, then report the reset instead of the response. With HTTP/1, hyper
//! closes the connection, although the response has not announced that.
//!
//! The proxy therefore discards the rest for a short time. If it will not do so on HTTP/1, the
//! response has `Connection: close`, and [`super::linger`] follows it.

use super::usage::{PrefetchedBody, RequestUsage};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Body;
use hyper::header::EXPECT;
use hyper::{Request, Version};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::time::timeout;

/// The limits are low, because a client may show the response only when its upload has ended.
const MAX_DURATION: Duration = Duration::from_secs(5);
/// This exceeds the HTTP/2 window, which a client can fill before it receives the response.
const MAX_BYTES: usize = 4 * 1024 * 1024;
/// A larger HTTP/1 body costs more than a new connection, and may not arrive in time.
const MAX_H1_BODY_BYTES: u64 = 64 * 1024;

/// Returns true if the body of `request` is discarded in case it is not needed.
pub fn is_discardable(request: &Request<impl Body>) -> bool {
    if request.version() == Version::HTTP_2 {
        return true;
    }

    let length = request.body().size_hint().exact();
    if length.is_none_or(|bytes| bytes > MAX_H1_BODY_BYTES) {
        return false;
    }

    // Without "100 Continue", the client may send either the body or its next request.
    !request.headers().contains_key(EXPECT)
}

/// Discards the rest of `body` in a new task. Its request counts in `usage` until that ends.
pub fn discard_in_background(body: PrefetchedBody, usage: Arc<RequestUsage>) {
    // A body is also dropped when its runtime is.
    if let Ok(runtime) = Handle::try_current() {
        runtime.spawn(timeout(MAX_DURATION, discard(body, usage)));
    }
}

async fn discard(mut body: PrefetchedBody, usage: Arc<RequestUsage>) {
    let mut bytes = 0;

    while bytes < MAX_BYTES && usage.may_discard_upload() {
        let Some(Ok(frame)) = body.frame().await else {
            return;
        };
        bytes += frame.data_ref().map_or(0, Bytes::len);
    }
}

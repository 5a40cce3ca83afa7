//! The body of a client's request, across the attempts to forward it.

use super::ProxyContext;
use super::headers::is_idempotent;
use super::pool::PooledConnection;
use super::reply::ProxyError;
use super::request_body::RequestBody;
use super::upload::Upload;
use crate::routing::TrackedConnection;
use crate::upload_watch::{UploadError, UploadStatus, UploadWatch};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::Request;
use hyper::body::Body;
use hyper::header::EXPECT;
use hyper::http::request::Parts;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

/// Maximum size of an idempotent request's body that is buffered for retries.
const MAX_BUFFERED_BODY_BYTES: u64 = 64 * 1024;
/// Maximum number of bodies that are buffered at once. Further bodies are streamed and cannot be
/// replayed.
pub const MAX_BUFFERED_BODIES: usize = 256;

/// The client's request body, either buffered for retries or streamed once.
pub enum ClientBody {
    /// The buffered bytes and their permit from [`ProxyContext::buffered_body_permits`]. `None` for
    /// an empty body.
    Buffered(Option<(Bytes, OwnedSemaphorePermit)>),
    /// A body that is forwarded as it arrives.
    Stream {
        /// `None` while an attempt has the body.
        body: Option<Upload>,
        /// Records whether the client delays or breaks the body, for which no replica is at fault.
        watch: Arc<UploadWatch>,
    },
}

impl ClientBody {
    /// Buffers `body` if the request may be replayed and the limits allow it.
    pub async fn read(
        context: &ProxyContext,
        parts: &mut Parts,
        body: Upload,
        time_limit: Duration,
    ) -> Result<Self, ProxyError> {
        let is_small = body
            .size_hint()
            .upper()
            .is_some_and(|bytes| bytes <= MAX_BUFFERED_BODY_BYTES);
        if !is_small || !is_idempotent(&parts.method) {
            return Ok(Self::stream(body));
        }
        if body.is_end_stream() {
            return Ok(Self::Buffered(None));
        }
        let Ok(permit) = context.buffered_body_permits.clone().try_acquire_owned() else {
            return Ok(Self::stream(body));
        };

        // Reading the body sends "100 Continue" to the client, so the replica must not send it
        // again.
        parts.headers.remove(EXPECT);
        match timeout(time_limit, read_to_end(body)).await {
            Ok(Ok(bytes)) => {
                if bytes.is_empty() {
                    Ok(Self::Buffered(None))
                } else {
                    Ok(Self::Buffered(Some((bytes, permit))))
                }
            }
            Ok(Err(_)) => Err(ProxyError::incomplete_body()),
            Err(_) => Err(ProxyError::body_timed_out()),
        }
    }

    fn stream(body: Upload) -> Self {
        Self::Stream {
            body: Some(body),
            watch: Arc::default(),
        }
    }

    /// Returns the watch of a streamed body.
    pub fn watch(&self) -> Option<&Arc<UploadWatch>> {
        match self {
            Self::Buffered(_) => None,
            Self::Stream { watch, .. } => Some(watch),
        }
    }

    /// Returns whether the client delays or has broken the body.
    pub fn status(&self) -> UploadStatus {
        self.watch().map(|watch| watch.status()).unwrap_or_default()
    }

    /// Returns true if the request may be sent again after a replica has received it.
    pub fn is_replayable(&self) -> bool {
        matches!(self, Self::Buffered(_))
    }

    /// Builds the request for one attempt. A streamed body moves into it. `pooled` is the
    /// connection to the replica, and `connection` only counts the bytes that are sent.
    pub fn build_request(
        &mut self,
        parts: &Parts,
        connection: &TrackedConnection,
        pooled: &PooledConnection,
    ) -> Request<RequestBody> {
        let body = match self {
            Self::Buffered(buffered) => {
                let bytes = buffered.as_ref().map(|(bytes, _)| bytes.clone());
                connection.record_sent(bytes.as_ref().map_or(0, Bytes::len));
                RequestBody::Buffered(bytes)
            }
            Self::Stream { body, watch } => match body.take() {
                Some(body) => {
                    // The connection is reused only if this flag is set. Unless the body is empty,
                    // it is set when the body ends.
                    let all_sent = pooled.all_sent();
                    all_sent.store(body.is_end_stream(), Ordering::Relaxed);
                    RequestBody::Stream {
                        body,
                        byte_counter: connection.byte_counter(),
                        all_sent,
                        watch: watch.clone(),
                    }
                }
                // An earlier attempt has consumed the body. Such a request is not retried.
                None => RequestBody::Buffered(None),
            },
        };

        let mut request = Request::new(body);
        *request.method_mut() = parts.method.clone();
        *request.uri_mut() = parts.uri.clone();
        *request.version_mut() = parts.version;
        *request.headers_mut() = parts.headers.clone();
        request
    }

    /// Takes back the streamed body of a request that was not sent.
    pub fn restore(&mut self, unsent: RequestBody) {
        if let (Self::Stream { body, .. }, RequestBody::Stream { body: unsent, .. }) =
            (self, unsent)
        {
            *body = Some(unsent);
        }
    }
}

/// Reads a whole body into one buffer. A list of its chunks would let a client that sends single
/// bytes occupy many times the body's size.
async fn read_to_end(mut body: Upload) -> Result<Bytes, UploadError> {
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        if let Some(data) = frame?.data_ref() {
            bytes.extend_from_slice(data);
        }
    }

    Ok(Bytes::from(bytes))
}

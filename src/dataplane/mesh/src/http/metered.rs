//! Adapters that report the activity of hyper's bodies and tasks to [`super::usage`].

use super::body::ResponseBody;
use super::discard::discard_in_background;
use super::headers::rewrite_trailers;
use super::usage::{ConnectionUsage, PrefetchedBody, RequestUsage, Ticket, UploadState};
use crate::upload_watch::UploadError;
use bytes::{Buf, Bytes};
use hyper::Version;
use hyper::body::{Body, Frame, SizeHint};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

/// Spawns the task of each HTTP/2 stream, and keeps a handle that can reset the stream.
///
/// A body cannot time out by itself, because hyper does not poll it while the window is closed.
#[derive(Clone)]
pub struct StreamExecutor(pub Arc<ConnectionUsage>);

impl<F> hyper::rt::Executor<F> for StreamExecutor
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn execute(&self, stream: F) {
        // hyper calls this directly after the service, which has admitted the stream's request.
        self.0.set_stream_task(tokio::spawn(stream).abort_handle());
    }
}

/// A client's request body.
pub struct Upload {
    /// Absent after [`Self::take`], and while the upload is dropped.
    body: Option<PrefetchedBody>,
    is_h2: bool,
    /// True if the rest of the body is discarded when the upload is dropped.
    is_discardable: bool,
    /// How many more bytes the body may have.
    remaining_bytes: u64,
    /// `None` until the request is admitted, and once the body has ended.
    usage: Option<Arc<RequestUsage>>,
}

impl Upload {
    /// Wraps the `body` of a request that arrived with `version`. Until its request is admitted,
    /// the body is neither counted nor discarded.
    pub fn new(body: PrefetchedBody, version: Version, is_discardable: bool) -> Self {
        Self {
            body: Some(body),
            is_h2: version == Version::HTTP_2,
            is_discardable,
            remaining_bytes: u64::MAX,
            usage: None,
        }
    }

    /// Waits until the request may start, and counts the body from then on. Returns `None` if the
    /// request must be refused.
    pub async fn wait_for_turn(&mut self, ticket: Ticket) -> Option<Arc<RequestUsage>> {
        let usage = ticket.wait(self.body.as_mut()?).await?;

        if !self.is_end_stream() {
            self.usage = Some(usage.clone());
            self.record(0, UploadState::AwaitingReplica);
        }
        Some(usage)
    }

    /// Moves the content into a new upload, and leaves this one empty.
    pub fn take(&mut self) -> Self {
        Self {
            body: self.body.take(),
            usage: self.usage.take(),
            ..*self
        }
    }

    /// Returns true if the rest of an admitted body is discarded when it is not needed.
    pub fn is_discardable(&self) -> bool {
        self.is_discardable
    }

    /// Makes the body fail after `max_bytes`.
    pub fn set_limit(&mut self, max_bytes: u64) {
        self.remaining_bytes = max_bytes;
    }

    fn record(&mut self, bytes: usize, next: UploadState) {
        if let Some(usage) = &self.usage {
            usage.record_upload(bytes, next);
        }
        if next == UploadState::Done {
            self.usage = None;
        }
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = UploadError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, UploadError>>> {
        let this = self.get_mut();
        let Some(body) = &mut this.body else {
            return Poll::Ready(None);
        };
        let Poll::Ready(mut frame) = Pin::new(body).poll_frame(cx) else {
            this.record(0, UploadState::AwaitingClient);
            return Poll::Pending;
        };

        if let Some(Ok(frame)) = &mut frame {
            if let Some(trailers) = frame.trailers_mut() {
                rewrite_trailers(trailers);
            }

            let bytes = frame.data_ref().map_or(0, Bytes::len);
            let Some(remaining_bytes) = this.remaining_bytes.checked_sub(bytes as u64) else {
                this.record(bytes, UploadState::Abandoned);
                return Poll::Ready(Some(Err(UploadError::TooLarge)));
            };
            this.remaining_bytes = remaining_bytes;

            let next = if frame.is_trailers() || this.is_end_stream() {
                UploadState::Done
            } else {
                UploadState::AwaitingReplica
            };
            this.record(bytes, next);
        } else {
            let was_open = this.usage.is_some();
            this.record(0, UploadState::Done);

            // hyper reports a reset with the code NO_ERROR as the end of the body. The replica
            // would then accept a truncated body as complete.
            let is_h2_end = this.is_h2 && frame.is_none();
            if is_h2_end && was_open && !this.is_end_stream() {
                return Poll::Ready(Some(Err(UploadError::Truncated)));
            }
        }

        Poll::Ready(frame.map(|result| result.map_err(UploadError::Read)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(Body::size_hint).unwrap_or_default()
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let Some(usage) = self.usage.take() else {
            return;
        };
        usage.record_upload(0, UploadState::Abandoned);

        if self.is_discardable
            && let Some(body) = self.body.take()
        {
            discard_in_background(body, usage);
        }
    }
}

/// A response body for a client.
pub struct Download {
    /// The body.
    pub body: ResponseBody,
    /// `None` if the request was refused.
    pub usage: Option<Arc<RequestUsage>>,
}

impl Body for Download {
    type Data = Chunk;
    type Error = hyper::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, hyper::Error>>> {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.body).poll_frame(cx));

        let to_chunk = |bytes| Chunk::new(bytes, this.usage.clone());
        Poll::Ready(frame.map(|result| result.map(|frame| frame.map_data(to_chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A part of a response body. It counts against its request until hyper has written it.
pub struct Chunk {
    bytes: Bytes,
    initial_len: usize,
    usage: Option<Arc<RequestUsage>>,
}

impl Chunk {
    fn new(bytes: Bytes, usage: Option<Arc<RequestUsage>>) -> Self {
        if let Some(usage) = &usage {
            usage.record_chunk_queued(bytes.len());
        }

        Self {
            initial_len: bytes.len(),
            bytes,
            usage,
        }
    }

    fn release(&mut self) {
        if let Some(usage) = self.usage.take() {
            usage.record_chunk_released(self.initial_len);
        }
    }
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);

        if let Some(usage) = &self.usage {
            usage.record_chunk_progress(count);
        }

        // h2 may keep a chunk that it has completely written, which must not look like a stall.
        if self.bytes.is_empty() {
            self.release();
        }
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.release();
    }
}

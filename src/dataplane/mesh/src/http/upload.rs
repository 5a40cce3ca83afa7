//! A client's request body, which reports its progress to [`super::usage`].
//!
//! A request is *admitted* once its connection has memory for it, which may follow a wait in a
//! queue. The `Ticket` is its place in that queue, and `usage` then accounts for its memory.

use super::discard::discard_in_background;
use super::headers::rewrite_trailers;
use super::usage::{PrefetchedBody, RequestUsage, Ticket, UploadState};
use crate::upload_watch::UploadError;
use bytes::Bytes;
use hyper::Version;
use hyper::body::{Body, Frame, SizeHint};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

/// A client's request body.
pub struct Upload {
    /// Absent after [`Self::take`], and while the upload is dropped.
    body: Option<PrefetchedBody>,
    is_h2: bool,
    /// True if the rest of the body is still read, and thrown away, when the upload is dropped.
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

    /// Returns the body of a request that has none.
    pub fn empty() -> Self {
        Self {
            body: None,
            is_h2: false,
            is_discardable: false,
            remaining_bytes: 0,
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

    /// Counts `frame`, and removes forbidden trailers from it. Fails if it exceeds the limit.
    fn accept_frame(&mut self, frame: &mut Frame<Bytes>) -> Result<(), UploadError> {
        if let Some(trailers) = frame.trailers_mut() {
            rewrite_trailers(trailers);
        }

        let bytes = frame.data_ref().map_or(0, Bytes::len);
        let Some(remaining_bytes) = self.remaining_bytes.checked_sub(bytes as u64) else {
            self.record(bytes, UploadState::Abandoned);
            return Err(UploadError::TooLarge);
        };
        self.remaining_bytes = remaining_bytes;

        let next = if frame.is_trailers() || self.is_end_stream() {
            UploadState::Done
        } else {
            UploadState::AwaitingReplica
        };
        self.record(bytes, next);
        Ok(())
    }

    /// Records that the body has no more frames. Fails if the client has cut it off.
    fn accept_end(&mut self) -> Result<(), UploadError> {
        // `usage` is present only until the first end.
        let was_open = self.usage.is_some();
        self.record(0, UploadState::Done);

        // hyper reports a reset with the code NO_ERROR as the end of the body. The replica would
        // then accept a truncated body as complete.
        if self.is_h2 && was_open && !self.is_end_stream() {
            return Err(UploadError::Truncated);
        }
        Ok(())
    }

    /// Reports `bytes` that were read, and what the body waits for next. With 0 bytes, only the
    /// state changes.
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

        let checked = match &mut frame {
            Some(Ok(frame)) => this.accept_frame(frame),
            Some(Err(_)) => {
                this.record(0, UploadState::Done);
                Ok(())
            }
            None => this.accept_end(),
        };
        if let Err(error) = checked {
            return Poll::Ready(Some(Err(error)));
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
        // Without `usage`, the body has ended, has moved, or was never admitted.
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

//! The body of a request to a replica. To *replay* a body is to send it again in a retry.

use super::upload::Upload;
use crate::routing::ByteCounter;
use crate::upload_watch::{UploadError, UploadWatch};
use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

/// The body of a request to a replica.
pub enum RequestBody {
    /// A fully buffered body, which can be replayed.
    Buffered(Option<Bytes>),
    /// A body that is streamed from the client. It cannot be replayed.
    Stream {
        /// The client's body.
        body: Upload,
        /// Counts the forwarded bytes.
        byte_counter: ByteCounter,
        /// Set when the whole body has been forwarded.
        all_sent: Arc<AtomicBool>,
        /// Records whether the client delays or breaks the body.
        watch: Arc<UploadWatch>,
    },
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = UploadError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, UploadError>>> {
        match self.get_mut() {
            Self::Buffered(bytes) => Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes)))),
            Self::Stream {
                body,
                byte_counter,
                all_sent,
                watch,
            } => {
                let polled = Pin::new(&mut *body).poll_frame(cx);
                watch.record(&polled);

                let frame = ready!(polled);
                if let Some(Ok(frame)) = &frame
                    && let Some(data) = frame.data_ref()
                {
                    byte_counter.record_sent(data.len());
                }
                if frame.is_none() || body.is_end_stream() {
                    all_sent.store(true, Ordering::Relaxed);
                }
                Poll::Ready(frame)
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Buffered(bytes) => bytes.is_none(),
            Self::Stream { body, .. } => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Buffered(bytes) => {
                SizeHint::with_exact(bytes.as_ref().map_or(0, |b| b.len() as u64))
            }
            Self::Stream { body, .. } => body.size_hint(),
        }
    }
}

//! A request body whose start is read while its request waits in the [`super::queue`].
//!
//! The unread bodies of a connection share its HTTP/2 window. One of unknown length, as in a gRPC
//! call, could take all of it from the uploads in progress, and hyper does not report how much it
//! has. Reading it frees the window, and shows how much memory it needs.

use super::request::fields_bytes;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use std::pin::Pin;
use std::task::{Context, Poll};

/// The result of one read from a body.
type NextFrame = Option<Result<Frame<Bytes>, hyper::Error>>;

/// A client's request body. It first returns what was read early.
pub struct PrefetchedBody<B = Incoming> {
    /// One buffer, because a list of single bytes would occupy many times their size.
    data: Vec<u8>,
    /// What has followed `data`: the trailers, an error or the end of the body.
    end: Option<Box<NextFrame>>,
    rest: B,
}

impl<B> PrefetchedBody<B>
where
    B: Body<Data = Bytes, Error = hyper::Error> + Unpin,
{
    /// Wraps `body`, and reads nothing yet.
    pub fn new(body: B) -> Self {
        Self {
            data: Vec::new(),
            end: None,
            rest: body,
        }
    }

    /// Reads one more frame, and returns the additional memory in bytes. Never completes if the
    /// length is known or the body has ended. Dropping the future loses nothing.
    pub(super) async fn prefetch(&mut self) -> usize {
        if self.end.is_some() || self.rest.size_hint().exact().is_some() {
            return std::future::pending().await;
        }

        let next = self.rest.frame().await;
        let frame = next.as_ref().and_then(|result| result.as_ref().ok());
        if let Some(data) = frame.and_then(Frame::data_ref) {
            let before = self.data.capacity();
            self.data.extend_from_slice(data);
            return self.data.capacity() - before;
        }

        let trailer_bytes = frame.and_then(Frame::trailers_ref).map_or(0, fields_bytes);
        self.end = Some(Box::new(next));
        trailer_bytes
    }
}

impl<B> Body for PrefetchedBody<B>
where
    B: Body<Data = Bytes, Error = hyper::Error> + Unpin,
{
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<NextFrame> {
        let this = self.get_mut();
        if !this.data.is_empty() {
            let data = Bytes::from(std::mem::take(&mut this.data));
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }

        match this.end.take() {
            Some(end) => Poll::Ready(*end),
            None => Pin::new(&mut this.rest).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.data.is_empty() && self.end.is_none() && self.rest.is_end_stream()
    }

    /// A body that was read early has no known length.
    fn size_hint(&self) -> SizeHint {
        self.rest.size_hint()
    }
}

//! Adapters that report the activity of response bodies and of hyper's tasks to [`super::usage`].

use super::response_body::ResponseBody;
use super::usage::{ConnectionUsage, RequestUsage};
use bytes::{Buf, Bytes};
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

/// A response body for a client.
pub struct Download {
    /// The body.
    pub body: ResponseBody,
    /// `None` if the request was refused.
    pub usage: Option<Arc<RequestUsage>>,
}

impl Body for Download {
    type Data = Chunk;
    type Error = std::io::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, std::io::Error>>> {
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

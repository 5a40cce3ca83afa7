//! The two halves of a tunnel.
//!
//! quinn does not report whether a connection has open streams. Each half therefore holds a
//! [`LinkUse`], which keeps the link from being closed as unused.

use super::links::LinkUse;
use super::send_buffer::Quantum;
use bytes::Bytes;
use std::io;
use std::ops::{Deref, DerefMut};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The sending half of a tunnel, or the stream of a message.
///
/// Write through [`AsyncWrite`] or [`Self::poll_write_shared`]. quinn's own methods do not get a
/// fair share of a saturated link.
#[derive(Debug)]
pub struct SendStream {
    stream: quinn::SendStream,
    link: Arc<LinkUse>,
    /// This stream's share of the link's send buffer.
    quantum: Quantum,
}

/// The receiving half of a tunnel.
#[derive(Debug)]
pub struct RecvStream {
    stream: quinn::RecvStream,
    _link_use: Arc<LinkUse>,
}

/// Wraps a bidirectional stream of the link that `link_use` refers to.
pub(crate) fn wrap(
    (send, recv): (quinn::SendStream, quinn::RecvStream),
    link_use: LinkUse,
) -> (SendStream, RecvStream) {
    let link_use = Arc::new(link_use);
    let send = SendStream::new(send, link_use.clone());
    let recv = RecvStream {
        stream: recv,
        _link_use: link_use,
    };
    (send, recv)
}

impl SendStream {
    /// Wraps a stream of `link`.
    pub(crate) fn new(stream: quinn::SendStream, link: Arc<LinkUse>) -> Self {
        Self {
            stream,
            link,
            quantum: Quantum::default(),
        }
    }

    /// Like [`AsyncWrite::poll_write`], but usually does not copy `bytes`.
    pub fn poll_write_shared(
        &mut self,
        cx: &mut Context<'_>,
        bytes: &Bytes,
    ) -> Poll<io::Result<usize>> {
        self.poll_write_with(bytes.len(), |stream, length| {
            // A partial write is copied. A shared slice would keep all of `bytes` alive, which is
            // more memory than the send buffer counts.
            if length < bytes.len() {
                return AsyncWrite::poll_write(Pin::new(stream), cx, &bytes[..length]);
            }

            let mut chunks = [bytes.clone()];
            let write = pin!(stream.write_chunks(&mut chunks));

            let written = ready!(write.poll(cx))?;
            Poll::Ready(Ok(written.bytes))
        })
    }

    /// Passes a write of `length` bytes through the link's send buffer, which calls `write_prefix`
    /// with the number of bytes that may be written now.
    fn poll_write_with(
        &mut self,
        length: usize,
        mut write_prefix: impl FnMut(&mut quinn::SendStream, usize) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        let buffer = &self.link.send_buffer;

        buffer.poll_write(&self.link.conn, &mut self.quantum, length, |length| {
            write_prefix(&mut self.stream, length)
        })
    }
}

impl Deref for SendStream {
    type Target = quinn::SendStream;

    fn deref(&self) -> &Self::Target {
        &self.stream
    }
}

impl DerefMut for SendStream {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.stream
    }
}

impl Deref for RecvStream {
    type Target = quinn::RecvStream;

    fn deref(&self) -> &Self::Target {
        &self.stream
    }
}

impl DerefMut for RecvStream {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.stream
    }
}

impl AsyncRead for RecvStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        AsyncRead::poll_read(Pin::new(&mut self.stream), cx, buf)
    }
}

impl AsyncWrite for SendStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_with(bytes.len(), |stream, length| {
            AsyncWrite::poll_write(Pin::new(stream), cx, &bytes[..length])
        })
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        AsyncWrite::poll_flush(Pin::new(&mut self.stream), cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        AsyncWrite::poll_shutdown(Pin::new(&mut self.stream), cx)
    }
}

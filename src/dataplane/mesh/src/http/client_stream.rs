//! The byte stream of a client: TCP or a relayed stream, with or without TLS.
//!
//! Invariant: a stream that is dropped without `close_gracefully` is reset, and sends no TLS
//! `close_notify`. Truncated data therefore never looks complete, even if the agent is killed.
//!
//! A *relayed* stream carries a client's connection between a worker and a full node. The kinds of
//! stream are enum variants and not type parameters, so that the HTTP server is compiled only once.

mod raw;

pub use raw::RawStream;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use tokio::io::{AsyncBufRead, AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::server::TlsStream;

/// The stream on which a client sends HTTP.
pub enum ClientStream {
    /// A stream without TLS.
    Plain(Box<RawStream>),
    /// A stream whose TLS handshake is complete.
    Tls(Box<TlsStream<RawStream>>),
}

impl ClientStream {
    /// Returns true if the client sends nothing more, and false if bytes are waiting. Consumes no
    /// byte.
    pub(super) fn poll_is_at_end(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        match self {
            Self::Plain(stream) => stream.poll_peek(cx).map_ok(|count| count == 0),
            Self::Tls(stream) => {
                Pin::new(&mut **stream)
                    .poll_fill_buf(cx)
                    .map(|filled| match filled {
                        Ok(bytes) => Ok(bytes.is_empty()),
                        // Many clients send their FIN without a `close_notify`.
                        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(true),
                        Err(error) => Err(error),
                    })
            }
        }
    }

    /// Fails if the socket has an error that no read or write has returned yet.
    pub(super) fn check_error(&self) -> io::Result<()> {
        match self {
            Self::Plain(stream) => stream.check_error(),
            Self::Tls(stream) => stream.get_ref().0.check_error(),
        }
    }

    /// Makes the stream end normally when it is dropped, unless TLS has data that it cannot send
    /// at once.
    pub(super) fn close_gracefully(&mut self) {
        let stream = match self {
            Self::Plain(stream) => return stream.close_gracefully(),
            Self::Tls(stream) => &mut **stream,
        };

        let mut cx = Context::from_waker(Waker::noop());
        let Poll::Ready(Ok(())) = Pin::new(&mut *stream).poll_flush(&mut cx) else {
            return;
        };

        // Send `close_notify` here, because hyper does not shut down a connection that has timed
        // out between requests. If it was sent already, this adds nothing.
        let (raw, session) = stream.get_mut();
        session.send_close_notify();

        let mut close_notify: Vec<u8> = Vec::new();
        if session.write_tls(&mut close_notify).is_ok() {
            raw.last_bytes = Some(close_notify);
        }
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let stream = match self.get_mut() {
            Self::Plain(stream) => return Pin::new(stream).poll_read(cx, buf),
            Self::Tls(stream) => &mut **stream,
        };

        // Take only one TLS record. The stream's own `poll_read` continues to receive after it,
        // which would hide an incomplete message from the memory estimate in `tls_input`.
        let record = ready!(Pin::new(&mut *stream).poll_fill_buf(cx))?;
        let count = record.len().min(buf.remaining());
        let remaining_bytes = record.len() - count;
        buf.put_slice(&record[..count]);
        Pin::new(&mut *stream).consume(count);

        let (raw, _) = stream.get_mut();
        if let Some(input) = &mut raw.tls_input {
            input.record_decrypted(remaining_bytes);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write(cx, bytes),
            Self::Tls(stream) => Pin::new(stream).poll_write(cx, bytes),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_write_vectored(cx, bytes),
            Self::Tls(stream) => Pin::new(stream).poll_write_vectored(cx, bytes),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_flush(cx),
            Self::Tls(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(stream) => Pin::new(stream).poll_shutdown(cx),
            Self::Tls(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}

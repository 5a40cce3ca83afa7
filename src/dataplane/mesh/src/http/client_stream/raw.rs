//! A client's stream below TLS: a TCP connection, or a stream that another node relays.
//!
//! It can replay bytes that were read too early. It is reset when it is dropped, unless
//! `close_gracefully` was called, so that truncated data never looks complete.

use crate::copy::{close_gracefully, limit_unsent_bytes, reset_on_close};
use crate::http::tls_input::TlsInput;
use crate::http::usage::ConnectionUsage;
use crate::stream::MeshStream;
use crate::tunnel_stream::TunnelStream;
use bytes::Bytes;
use peer_transport::stream::ByteStream;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

/// How much [`RawStream::read_more`] allocates at a time. Most TLS hellos are smaller.
const READ_AHEAD_BYTES: usize = 2048;

/// The stream below TLS.
pub struct RawStream {
    /// Absent only while the stream is dropped.
    socket: Option<MeshStream>,
    /// Bytes that were read too early. The next reads return them again.
    unread: Bytes,
    /// `None` resets the stream when it is dropped. `Some` ends it normally: with these bytes, such
    /// as TLS's `close_notify`, and then a FIN.
    pub(super) last_bytes: Option<Vec<u8>>,
    /// Present while TLS reads this stream.
    pub(super) tls_input: Option<TlsInput>,
}

impl RawStream {
    /// Wraps an accepted connection.
    pub fn tcp(stream: TcpStream) -> Self {
        limit_unsent_bytes(&stream);
        reset_on_close(&stream);

        Self::new(MeshStream::Tcp(stream))
    }

    /// Wraps a QUIC stream to another node. The header that names the stream's purpose has already
    /// been sent or read.
    pub fn relayed(stream: ByteStream) -> Self {
        Self::new(MeshStream::Quic(TunnelStream::new(stream)))
    }

    fn new(socket: MeshStream) -> Self {
        Self {
            socket: Some(socket),
            unread: Bytes::new(),
            last_bytes: None,
            tls_input: None,
        }
    }

    fn socket(&mut self) -> io::Result<Pin<&mut MeshStream>> {
        match &mut self.socket {
            Some(socket) => Ok(Pin::new(socket)),
            None => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    /// Charges the bytes that are read from now on to `usage`, until TLS passes them on.
    pub fn start_tls(&mut self, usage: Arc<ConnectionUsage>) {
        self.tls_input = Some(TlsInput::new(usage));
    }

    /// Undoes [`Self::start_tls`].
    pub fn cancel_tls(&mut self) {
        self.tls_input = None;
    }

    /// Appends at least one byte to `received`.
    ///
    /// # Errors
    /// Fails at the end of the stream, and if `received` already has `max_bytes`.
    pub async fn read_more(&mut self, received: &mut Vec<u8>, max_bytes: usize) -> io::Result<()> {
        let room = max_bytes.saturating_sub(received.len());
        if room == 0 {
            return Err(io::ErrorKind::InvalidData.into());
        }

        received.reserve(room.min(READ_AHEAD_BYTES));
        let mut limited = AsyncReadExt::take(self, room as u64);
        if limited.read_buf(received).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok(())
    }

    /// Puts back the last bytes that were read.
    pub fn unread(&mut self, bytes: &[u8]) {
        self.unread = [bytes, &self.unread[..]].concat().into();
    }

    /// Makes the stream end normally when it is dropped.
    pub fn close_gracefully(&mut self) {
        self.last_bytes = Some(Vec::new());
    }

    /// Returns the number of bytes, at most one, that a read would return.
    pub(super) fn poll_peek(&self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        if !self.unread.is_empty() {
            return Poll::Ready(Ok(1));
        }

        match &self.socket {
            Some(MeshStream::Tcp(stream)) => stream.poll_peek(cx, &mut ReadBuf::new(&mut [0])),
            // A relayed stream always carries TLS, which has its own buffer to look into.
            Some(MeshStream::Quic(_)) | None => Poll::Pending,
        }
    }

    /// Fails if a TCP socket has a pending error, such as a reset. A relayed stream always passes.
    pub(super) fn check_error(&self) -> io::Result<()> {
        match &self.socket {
            Some(MeshStream::Tcp(stream)) => stream.take_error()?.map_or(Ok(()), Err),
            Some(MeshStream::Quic(_)) | None => Ok(()),
        }
    }
}

impl Drop for RawStream {
    fn drop(&mut self) {
        // Without `last_bytes`, dropping the socket resets the connection.
        let Some(last_bytes) = self.last_bytes.take() else {
            return;
        };

        match self.socket.take() {
            Some(MeshStream::Tcp(stream)) => {
                // A full socket gets only the FIN. A reset would discard its unsent bytes.
                if !last_bytes.is_empty() {
                    let _ = stream.try_write(&last_bytes);
                }
                close_gracefully(&stream);
            }
            Some(MeshStream::Quic(stream)) => stream.close_in_background(last_bytes),
            None => {}
        }
    }
}

impl AsyncRead for RawStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.unread.is_empty() {
            let count = this.unread.len().min(buf.remaining());
            buf.put_slice(&this.unread.split_to(count));
            return Poll::Ready(Ok(()));
        }

        let before = buf.filled().len();
        let polled = this.socket()?.poll_read(cx, buf);

        if let Some(input) = &mut this.tls_input {
            input.record_encrypted(buf.filled().len() - before);
        }
        polled
    }
}

impl AsyncWrite for RawStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().socket()?.poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().socket()?.poll_write_vectored(cx, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().socket()?.poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.get_mut().socket()?.poll_shutdown(cx)
    }
}

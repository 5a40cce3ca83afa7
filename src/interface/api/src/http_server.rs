//! Limits for the HTTP/1.1 connections of the TCP API, the read-only sockets and the dashboard.
//!
//! Each listener limits its number of connections. This module limits what one connection can hold,
//! and for how long. A response that has nothing to send, such as an event stream, has no timeout.

use hyper::server::conn::http1;
use hyper_util::rt::TokioTimer;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Sleep;

/// Timeout for receiving a whole request body that the agent buffers.
pub const BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a request head, counted from the previous response.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// A connection whose client accepts no bytes for this long is closed.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum size of a request head, which may contain the credentials of many registries. It also
/// limits how much of a streamed response is queued.
const MAX_BUFFER_BYTES: usize = 128 * 1024;

/// Returns a server that limits the size and the duration of a request head.
pub fn builder() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(MAX_BUFFER_BYTES);
    builder
}

/// A stream whose writes fail with [`io::ErrorKind::TimedOut`] if the client stops reading.
pub struct WriteTimeout<S> {
    stream: S,
    /// Present while a write is blocked.
    deadline: Option<Pin<Box<Sleep>>>,
}

impl<S: Unpin> WriteTimeout<S> {
    /// Wraps `stream`.
    pub fn new(stream: S) -> Self {
        Self {
            stream,
            deadline: None,
        }
    }

    /// Polls `operation`, and fails if it has been blocked for [`WRITE_TIMEOUT`].
    fn poll_with_deadline<T>(
        &mut self,
        cx: &mut Context<'_>,
        operation: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let polled = operation(Pin::new(&mut self.stream), cx);
        if polled.is_ready() {
            self.deadline = None;
            return polled;
        }

        let start_timer = || Box::pin(tokio::time::sleep(WRITE_TIMEOUT));
        let deadline = self.deadline.get_or_insert_with(start_timer);
        ready!(deadline.as_mut().poll(cx));

        let error = io::Error::new(io::ErrorKind::TimedOut, "the client does not read");
        Poll::Ready(Err(error))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WriteTimeout<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WriteTimeout<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_with_deadline(cx, |stream, cx| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_with_deadline(cx, |stream, cx| stream.poll_write_vectored(cx, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_with_deadline(cx, S::poll_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_with_deadline(cx, S::poll_shutdown)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::body::Body;
    use axum::response::Response;
    use hyper::service::service_fn;
    use hyper_util::rt::TokioIo;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
    use tokio::task::JoinHandle;
    use tokio::time::{Instant, interval, timeout};

    const PIPE_BYTES: usize = 1024;
    const BODY_BYTES: usize = 16 * PIPE_BYTES;

    /// Sends a request for a body that does not fit into the connection.
    async fn start_download() -> (DuplexStream, JoinHandle<hyper::Result<()>>) {
        let (mut client, stream) = tokio::io::duplex(PIPE_BYTES);
        let service =
            service_fn(|_| async { Ok::<_, !>(Response::new(Body::from(vec![0; BODY_BYTES]))) });
        let io = TokioIo::new(WriteTimeout::new(stream));
        let server = tokio::spawn(builder().serve_connection(io, service));

        let request = b"GET / HTTP/1.1\r\nHost: peer\r\nConnection: close\r\n\r\n";
        client.write_all(request).await.unwrap();
        (client, server)
    }

    #[tokio::test(start_paused = true)]
    async fn connection_closes_when_client_stops_reading() {
        let started = Instant::now();
        let (_client, server) = start_download().await;

        let result = timeout(2 * WRITE_TIMEOUT, server).await.unwrap().unwrap();
        assert!(result.is_err());
        assert!(started.elapsed() >= WRITE_TIMEOUT);
    }

    #[tokio::test(start_paused = true)]
    async fn download_completes_when_client_reads_slowly() {
        let (mut client, server) = start_download().await;

        let mut pace = interval(WRITE_TIMEOUT / 2);
        while client.read(&mut [0; PIPE_BYTES]).await.unwrap() > 0 {
            pace.tick().await;
        }

        server.await.unwrap().unwrap();
    }
}

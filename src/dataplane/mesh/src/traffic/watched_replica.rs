//! Detection of plain TCP connections that a replica resets or never responds to, during a canary
//! release.

use super::TaskCounters;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A connection to a replica on a plain TCP port. When it is dropped, it counts as unfinished if the
/// replica has reset it or has sent nothing.
pub struct WatchedReplica<S> {
    stream: S,
    /// `None` on a port without a canary release.
    counters: Option<Arc<TaskCounters>>,
    has_responded: bool,
    was_reset: bool,
}

impl<S> WatchedReplica<S> {
    /// Watches `stream`, if there are `counters`.
    pub fn new(stream: S, counters: Option<Arc<TaskCounters>>) -> Self {
        Self {
            stream,
            counters,
            has_responded: false,
            was_reset: false,
        }
    }

    fn observe<T>(&mut self, result: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if let Poll::Ready(Err(error)) = &result {
            match error.kind() {
                io::ErrorKind::ConnectionReset => self.was_reset = true,
                // The tunnel was lost, which is not the fault of the task.
                io::ErrorKind::NotConnected => self.counters = None,
                _ => {}
            }
        }
        result
    }
}

impl<S> Drop for WatchedReplica<S> {
    fn drop(&mut self) {
        if let Some(counters) = &self.counters
            && (self.was_reset || !self.has_responded)
        {
            counters
                .unfinished_connections
                .fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WatchedReplica<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let filled = buffer.filled().len();
        let result = Pin::new(&mut this.stream).poll_read(cx, buffer);

        this.has_responded |= buffer.filled().len() > filled;
        this.observe(result)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WatchedReplica<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let result = Pin::new(&mut this.stream).poll_write(cx, bytes);
        this.observe(result)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(cx)
    }
}

//! A wrapper around a client's stream that records its reads, its writes and the client's FIN.
//!
//! hyper owns the stream, so [`super::serve`] shares a [`ClientActivity`] with it. That decides
//! when the connection times out, and whether it ends with a reset.

use super::linger::Linger;
use super::{ClientInfo, ClientStream, ConnectionUsage, HEAD_TIMEOUT};
use crate::client_end::ClientEnd;
use crate::copy::IDLE_TIMEOUT;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

/// Activity on one client connection.
pub(super) struct ClientActivity {
    started: Instant,
    /// Time of the client's FIN or of the last write after it, in milliseconds since `started`.
    last_active_ms: AtomicU64,
    /// At least one complete request head was received.
    pub(super) received_request: AtomicBool,
    /// The last request is HTTP/1 and has a body, which the client may still be sending.
    pub(super) has_h1_body: AtomicBool,
    /// A response may be truncated, so the connection must be reset when it is dropped.
    pub(super) truncated: AtomicBool,
}

impl ClientActivity {
    pub(super) fn new() -> Self {
        Self {
            started: Instant::now(),
            last_active_ms: AtomicU64::new(0),
            received_request: false.into(),
            has_h1_body: false.into(),
            truncated: false.into(),
        }
    }

    fn touch(&self) {
        let now = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last_active_ms.store(now, Ordering::Relaxed);
    }

    /// Returns the time until the next check, or `None` if the connection must be closed. It is
    /// first called after [`HEAD_TIMEOUT`].
    pub(super) fn time_left(&self, end: &ClientEnd) -> Option<Duration> {
        // The client has sent no complete request head in time.
        if !self.received_request.load(Ordering::Relaxed) {
            return None;
        }

        // A response may pause for any time, unless the client may be gone.
        let last_active = Duration::from_millis(self.last_active_ms.load(Ordering::Relaxed));
        let idle_time = self.started.elapsed().saturating_sub(last_active);
        if end.has_sent_fin() && idle_time >= IDLE_TIMEOUT {
            return None;
        }

        Some(HEAD_TIMEOUT)
    }
}

/// A client stream that records its activity.
pub(super) struct MonitoredStream {
    inner: ClientStream,
    activity: Arc<ClientActivity>,
    /// Accounts for the connection's memory. It *evicts* (resets) a connection that stalls.
    usage: Arc<ConnectionUsage>,
    /// Records whether the client has sent its FIN, and whether the protocol was upgraded.
    end: Arc<ClientEnd>,
    /// True once the client was sent a FIN.
    is_shut_down: bool,
    /// True while TLS has bytes that the socket does not accept.
    is_flush_blocked: bool,
    /// True from a flush that finds unread bytes until a read or a flush that finds none.
    is_read_paused: bool,
    /// Reads and discards the rest of a body that the client may still be sending. Present only
    /// once the FIN is sent.
    linger: Option<Linger>,
}

impl MonitoredStream {
    pub(super) fn new(
        inner: ClientStream,
        activity: Arc<ClientActivity>,
        client: &ClientInfo,
    ) -> Self {
        Self {
            inner,
            activity,
            usage: client.usage.clone(),
            end: client.end.clone(),
            is_shut_down: false,
            is_flush_blocked: false,
            is_read_paused: false,
            linger: None,
        }
    }

    /// Records the client's FIN, and fails if the client is gone. hyper does not read while a
    /// request waits for its response, but it flushes in every poll.
    fn watch_for_fin(&mut self, cx: &mut Context<'_>) -> std::io::Result<()> {
        // A keepalive probe fails if the client has closed its socket completely.
        if self.end.has_sent_fin() {
            return self.inner.check_error();
        }

        let is_at_end = self.inner.poll_is_at_end(cx)?;
        self.set_read_paused(is_at_end == Poll::Ready(false));

        match is_at_end {
            // The client has sent its FIN.
            Poll::Ready(true) => {
                self.activity.touch();
                self.end.record_fin();
                self.usage.record_fin();
            }
            // Unread bytes hide a FIN or a reset that follows them.
            Poll::Ready(false) => return self.inner.check_error(),
            Poll::Pending => {}
        }
        Ok(())
    }

    fn set_read_paused(&mut self, is_paused: bool) {
        if is_paused != self.is_read_paused {
            self.is_read_paused = is_paused;
            self.usage.set_read_paused(is_paused);
        }
    }

    fn record_write(&self, polled: &Poll<std::io::Result<usize>>) {
        match polled {
            Poll::Ready(Ok(_)) => {
                if self.end.has_sent_fin() {
                    self.activity.touch();
                }
                self.usage.record_write();
            }
            Poll::Ready(Err(_)) => {}
            Poll::Pending => self.usage.record_blocked_write(),
        }
    }

    /// With TLS, a write can succeed although the client does not read. The flush then blocks.
    fn record_flush(&mut self, polled: &Poll<std::io::Result<()>>) {
        let was_blocked = std::mem::replace(&mut self.is_flush_blocked, polled.is_pending());

        if self.is_flush_blocked {
            self.usage.record_blocked_write();
        } else if was_blocked {
            self.usage.record_write();
        }
    }
}

impl Drop for MonitoredStream {
    /// Closes the connection normally, unless the client must see that it has failed. Without
    /// `close_gracefully`, dropping the stream resets it.
    fn drop(&mut self) {
        let is_truncated = self.activity.truncated.load(Ordering::Relaxed);
        let is_aborted_upgrade = self.end.is_upgraded() && !self.is_shut_down;
        if !is_truncated && !is_aborted_upgrade && !self.usage.is_evicted() {
            self.inner.close_gracefully();
        }
    }
}

impl AsyncRead for MonitoredStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        let before = buf.filled().len();
        let polled = Pin::new(&mut self.inner).poll_read(cx, buf);
        if buf.filled().len() > before {
            self.usage.record_read(buf.filled().len() - before);
        } else {
            self.set_read_paused(false);
        }
        polled
    }
}

impl AsyncWrite for MonitoredStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        let polled = Pin::new(&mut self.inner).poll_write(cx, bytes);
        self.record_write(&polled);
        polled
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[std::io::IoSlice<'_>],
    ) -> Poll<std::io::Result<usize>> {
        let polled = Pin::new(&mut self.inner).poll_write_vectored(cx, bytes);
        self.record_write(&polled);
        polled
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        let polled = Pin::new(&mut self.inner).poll_flush(cx);
        self.record_flush(&polled);

        ready!(polled)?;
        Poll::Ready(self.watch_for_fin(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        let this = self.get_mut();
        this.is_shut_down = true;

        if this.linger.is_none() {
            let polled = Pin::new(&mut this.inner).poll_shutdown(cx);
            this.record_flush(&polled);
            ready!(polled)?;

            // After an upgrade, the client's remaining bytes belong to the replica.
            if this.activity.has_h1_body.load(Ordering::Relaxed) && !this.end.is_upgraded() {
                this.linger = Some(Linger::start());
            }
        }

        if let Some(linger) = &mut this.linger {
            ready!(linger.poll_discard(cx, &mut this.inner));
        }
        Poll::Ready(Ok(()))
    }
}

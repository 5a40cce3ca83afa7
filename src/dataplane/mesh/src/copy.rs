//! Bidirectional copy between a client and a replica, with activity tracking.
//!
//! A connection holds a buffer only while it has bytes that the receiver has not accepted, so idle
//! connections hold none. A slow receiver pauses reading. This applies backpressure to the sender
//! and keeps memory use bounded.
//!
//! When one side fails, the bytes that it has sent before are still passed on.
//!
//! Each transfer is recorded in the [`TrackedConnection`], so that a replica is not stopped while
//! it has traffic.

use super::routing::TrackedConnection;
use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Instant;

/// A half-closed connection without traffic for this long is closed, because the proxy no longer
/// reads from one side and would not notice its death. An open connection has no idle timeout.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// The last bytes of a failed side are dropped if the other side reads none for this long.
pub const ABORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Idle time before the first TCP keepalive probe. The probes detect a dead peer.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(60);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
const KEEPALIVE_PROBES: u32 = 3;
const BUFFER_BYTES: usize = 16 * 1024;
/// Maximum number of spare buffers per thread.
const MAX_SPARE_BUFFERS: usize = 16;
/// Maximum number of consecutive reads before yielding to other tasks.
const MAX_READS_PER_POLL: u32 = 16;

/// Sets `TCP_NODELAY` and keepalive, as used on both sides of every mesh connection. Accepted
/// sockets inherit these options from their listener.
pub fn configure_socket<'s>(socket: impl Into<socket2::SockRef<'s>>) {
    let socket = socket.into();
    let _ = socket.set_tcp_nodelay(true);

    let keepalive = socket2::TcpKeepalive::new()
        .with_time(KEEPALIVE_AFTER)
        .with_interval(KEEPALIVE_INTERVAL)
        .with_retries(KEEPALIVE_PROBES);
    let _ = socket.set_tcp_keepalive(&keepalive);
}

/// Limits how many unsent bytes the kernel accepts. By default it accepts megabytes, and a slow
/// download would look stalled until a third of them is sent.
pub fn limit_unsent_bytes(stream: &TcpStream) {
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(stream).set_tcp_notsent_lowat(64 * 1024);
    #[cfg(not(target_os = "linux"))]
    let _ = stream;
}

/// Makes closing `stream` send a TCP reset, so that the peer does not mistake truncated data for
/// complete data.
pub fn reset_on_close(stream: &TcpStream) {
    let _ = socket2::SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

/// Undoes [`reset_on_close`], so that closing `stream` sends a normal FIN.
pub fn close_gracefully(stream: &TcpStream) {
    let _ = socket2::SockRef::from(stream).set_linger(None);
}

/// Corks `stream`, so that the next write and the FIN share one packet.
pub fn cork_until_close(stream: &TcpStream) {
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(stream).set_tcp_cork(true);
    #[cfg(not(target_os = "linux"))]
    let _ = stream;
}

type Buffer = Box<[u8]>;

thread_local! {
    static SPARE_BUFFERS: RefCell<Vec<Buffer>> = const { RefCell::new(Vec::new()) };
}

fn take_buffer() -> Buffer {
    SPARE_BUFFERS
        .with(|spare| spare.borrow_mut().pop())
        .unwrap_or_else(|| vec![0; BUFFER_BYTES].into())
}

fn recycle_buffer(buffer: Buffer) {
    SPARE_BUFFERS.with(|spare| {
        let mut spare = spare.borrow_mut();
        if spare.len() < MAX_SPARE_BUFFERS {
            spare.push(buffer);
        }
    });
}

/// Bytes that were read but not yet written: `buffer[start..end]`.
struct PendingBytes {
    buffer: Buffer,
    start: usize,
    end: usize,
}

/// The client's or the replica's side of a connection.
struct Side<S> {
    stream: S,
    /// Present after a write to `stream` has failed.
    write_failure: Option<io::ErrorKind>,
}

impl<S> Side<S> {
    fn new(stream: S) -> Self {
        Self {
            stream,
            write_failure: None,
        }
    }
}

/// The copy in one direction.
struct HalfCopy<OnRead, BeforeLastWrite> {
    /// Receives the size of each read.
    on_read: OnRead,
    /// Receives the destination's stream before the bytes that are known to be the last.
    before_last_write: BeforeLastWrite,
    pending: Option<PendingBytes>,
    /// Bytes were written since the last flush.
    unflushed: bool,
    /// The source reached end of file.
    eof: bool,
    /// The end of file was forwarded to the destination, or the copy has failed.
    done: bool,
    /// A read error. It is returned after the bytes that preceded it have been written.
    read_error: Option<io::Error>,
}

impl<OnRead, BeforeLastWrite> HalfCopy<OnRead, BeforeLastWrite> {
    fn new(on_read: OnRead, before_last_write: BeforeLastWrite) -> Self {
        Self {
            on_read,
            before_last_write,
            pending: None,
            unflushed: false,
            eof: false,
            done: false,
            read_error: None,
        }
    }

    /// Copies until the end of file is forwarded.
    ///
    /// A failed write ends only this direction, because `destination` may still have readable
    /// bytes.
    ///
    /// # Errors
    /// Returns a read error, after the bytes that preceded it.
    fn poll<R, W>(
        &mut self,
        cx: &mut Context<'_>,
        source: &mut Side<R>,
        destination: &mut Side<W>,
    ) -> Poll<io::Result<()>>
    where
        R: AsyncRead + Unpin,
        W: AsyncWrite + Unpin,
        OnRead: Fn(usize),
        BeforeLastWrite: Fn(&W),
    {
        if self.done {
            return Poll::Ready(Ok(()));
        }

        if let Err(error) = ready!(self.poll_copy(cx, source, &mut destination.stream)) {
            destination.write_failure = Some(error.kind());
        }

        self.done = true;
        Poll::Ready(self.read_error.take().map_or(Ok(()), Err))
    }

    /// Copies until `source` has ended or failed. Returns only the errors of `writer`.
    fn poll_copy<R, W>(
        &mut self,
        cx: &mut Context<'_>,
        source: &mut Side<R>,
        writer: &mut W,
    ) -> Poll<io::Result<()>>
    where
        R: AsyncRead + Unpin,
        W: AsyncWrite + Unpin,
        OnRead: Fn(usize),
        BeforeLastWrite: Fn(&W),
    {
        for _ in 0..MAX_READS_PER_POLL {
            ready!(self.poll_write_pending(cx, writer))?;

            if self.read_error.is_some() {
                return self.poll_flush(cx, writer);
            }
            if self.eof {
                return Pin::new(writer).poll_shutdown(cx);
            }

            let Poll::Ready(count) = self.poll_read(cx, &mut source.stream) else {
                // No more bytes are available for now, so the written ones must not wait for them.
                ready!(self.poll_flush(cx, writer))?;
                return Poll::Pending;
            };

            // A socket reports a reset only once. If a write got it, the read finds an end of file,
            // which would make truncated data look complete.
            if self.eof
                && let Some(kind) = source.write_failure
            {
                self.eof = false;
                self.read_error = Some(kind.into());
            }

            if count > 0 {
                if self.eof {
                    (self.before_last_write)(&*writer);
                }
                (self.on_read)(count);
            }
        }

        // Let other tasks run, and then continue.
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Flushes `writer` if it may hold bytes.
    fn poll_flush(
        &mut self,
        cx: &mut Context<'_>,
        writer: &mut (impl AsyncWrite + Unpin),
    ) -> Poll<io::Result<()>> {
        if self.unflushed {
            ready!(Pin::new(writer).poll_flush(cx))?;
            self.unflushed = false;
        }

        Poll::Ready(Ok(()))
    }

    /// Writes all pending bytes, and recycles their buffer.
    fn poll_write_pending(
        &mut self,
        cx: &mut Context<'_>,
        writer: &mut (impl AsyncWrite + Unpin),
    ) -> Poll<io::Result<()>> {
        while let Some(PendingBytes { buffer, start, end }) = &mut self.pending {
            let bytes = buffer.get(*start..*end).unwrap_or_default();
            let count = ready!(Pin::new(&mut *writer).poll_write(cx, bytes))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }

            *start += count;
            self.unflushed = true;
            if start >= end {
                self.recycle_pending();
            }
        }

        Poll::Ready(Ok(()))
    }

    /// Reads into `self.pending`, which must be empty. Returns the number of bytes, and sets
    /// `self.eof` or `self.read_error` if no more will follow.
    fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        reader: &mut (impl AsyncRead + Unpin),
    ) -> Poll<usize> {
        let mut buffer = take_buffer();
        let mut read_buf = ReadBuf::new(&mut buffer);
        let polled = Pin::new(&mut *reader).poll_read(cx, &mut read_buf);

        let first_count = read_buf.filled().len();
        if first_count == 0 {
            recycle_buffer(buffer);
            match ready!(polled) {
                Ok(()) => self.eof = true,
                Err(error) => self.read_error = Some(error),
            }
            return Poll::Ready(0);
        }

        // A server usually closes the connection right after its response, so check for end of file
        // now. This makes no system call unless the socket is already marked as readable.
        if read_buf.remaining() > 0 {
            match Pin::new(&mut *reader).poll_read(cx, &mut read_buf) {
                Poll::Ready(Ok(())) => self.eof = read_buf.filled().len() == first_count,
                Poll::Ready(Err(error)) => self.read_error = Some(error),
                Poll::Pending => {}
            }
        }

        let count = read_buf.filled().len();
        self.pending = Some(PendingBytes {
            buffer,
            start: 0,
            end: count,
        });
        Poll::Ready(count)
    }

    fn recycle_pending(&mut self) {
        if let Some(pending) = self.pending.take() {
            recycle_buffer(pending.buffer);
        }
    }
}

impl<OnRead, BeforeLastWrite> Drop for HalfCopy<OnRead, BeforeLastWrite> {
    fn drop(&mut self) {
        self.recycle_pending();
    }
}

/// Copies in both directions until both reach end of file. Forwards half-closes.
///
/// # Errors
/// Fails on an error on either side, or if the connection is half-closed and has no traffic for
/// [`IDLE_TIMEOUT`]. The forwarded data may then be truncated. The bytes that a failed side has
/// sent are forwarded first, subject to [`ABORT_TIMEOUT`].
pub async fn copy<A, B>(connection: TrackedConnection, client: A, replica: B) -> io::Result<()>
where
    A: AsyncRead + AsyncWrite + Unpin,
    B: AsyncRead + AsyncWrite + Unpin,
{
    copy_with_timeout(&connection, client, replica, IDLE_TIMEOUT, |_| ()).await
}

/// Like [`copy`], with a custom idle timeout. Calls `before_last_write` before writing the last
/// bytes to the client, if the replica's end of file has already been read.
pub(super) async fn copy_with_timeout<A, B>(
    connection: &TrackedConnection,
    client: A,
    replica: B,
    idle_timeout: Duration,
    before_last_write: impl Fn(&A),
) -> io::Result<()>
where
    A: AsyncRead + AsyncWrite + Unpin,
    B: AsyncRead + AsyncWrite + Unpin,
{
    let on_sent = |count: usize| {
        connection.touch();
        connection.record_sent(count);
    };
    let on_received = |count: usize| {
        connection.touch();
        connection.record_received(count);
    };

    let mut client = Side::new(client);
    let mut replica = Side::new(replica);
    let mut to_replica = HalfCopy::new(on_sent, |_: &B| ());
    let mut to_client = HalfCopy::new(on_received, before_last_write);

    connection.touch();
    let mut timer = std::pin::pin!(tokio::time::sleep(idle_timeout));
    let mut timer_limit = None;

    // One task polls both directions in turn, so the streams do not need to be split.
    poll_fn(|cx| {
        let sent = to_replica.poll(cx, &mut client, &mut replica)?;
        let received = to_client.poll(cx, &mut replica, &mut client)?;

        let write_failure = client.write_failure.or(replica.write_failure);
        if sent.is_ready() && received.is_ready() {
            return Poll::Ready(write_failure.map_or(Ok(()), |kind| Err(kind.into())));
        }

        // Only a failed or a half-closed connection has a time limit.
        let has_read_error = to_replica.read_error.is_some() || to_client.read_error.is_some();
        let limit = if has_read_error || write_failure.is_some() {
            ABORT_TIMEOUT
        } else if sent.is_ready() || received.is_ready() {
            idle_timeout
        } else {
            return Poll::Pending;
        };
        if timer_limit != Some(limit) {
            timer_limit = Some(limit);
            timer.as_mut().reset(Instant::now() + limit);
        }

        // Traffic does not reset the timer. When it fires, it is set to the time that is left.
        while timer.as_mut().poll(cx).is_ready() {
            let remaining = limit.saturating_sub(connection.idle_time());
            if remaining.is_zero() {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            timer.as_mut().reset(Instant::now() + remaining);
        }

        Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing::RoutingState;
    use crate::tests::{LOCALHOST, table};
    use peer_model::spec::Protocol;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    /// Copies between `client_side` and a replica that has sent "early" and accepts no bytes.
    async fn copy_with_failed_replica(client_side: &mut DuplexStream) -> io::Error {
        let routing = RoutingState::new();
        drop(routing.replace_table(table(80, &[1])));
        let selection = routing.select((Protocol::Tcp, 80), LOCALHOST, &[]).unwrap();

        let (mut replica, replica_side) = duplex(64);
        replica.write_all(b"early").await.unwrap();
        drop(replica);

        let copied = copy(selection.connection, client_side, replica_side).await;
        copied.unwrap_err()
    }

    #[tokio::test]
    async fn failed_write_forwards_the_readable_bytes_and_no_end_of_file() {
        let (mut client, mut client_side) = duplex(64);
        client.write_all(b"body").await.unwrap();

        let error = copy_with_failed_replica(&mut client_side).await;
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);

        // This write would fail after a shutdown.
        client_side.write_all(b"!").await.unwrap();
        drop(client_side);

        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, b"early!");
    }

    #[tokio::test(start_paused = true)]
    async fn abort_gives_up_on_a_client_that_does_not_read() {
        let (mut client, mut client_side) = duplex(4);
        client.write_all(b"body").await.unwrap();

        let started = Instant::now();
        let error = copy_with_failed_replica(&mut client_side).await;

        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(started.elapsed().as_secs(), ABORT_TIMEOUT.as_secs());
    }
}

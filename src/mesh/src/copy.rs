//! Bidirectional copy between a client and a replica, with activity tracking.
//!
//! A connection holds a buffer only while it has bytes that the receiver has not accepted, so idle
//! connections hold none. A slow receiver pauses reading. This applies backpressure to the sender
//! and keeps memory use bounded.

use super::routing::Counted;
use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Instant;

/// A connection without traffic for this long is closed. It was probably abandoned, or dropped by a
/// middlebox.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// Idle time before the first TCP keepalive probe. Probes detect a dead peer earlier than
/// [`IDLE_TIMEOUT`] does.
const KEEPALIVE_AFTER: Duration = Duration::from_secs(60);
const KEEPALIVE_EVERY: Duration = Duration::from_secs(20);
const KEEPALIVE_TRIES: u32 = 3;
const BUFFER_BYTES: usize = 16 * 1024;
/// Maximum number of spare buffers per thread.
const MAX_SPARE: usize = 16;
/// Maximum number of consecutive reads before yielding to other tasks.
const MAX_ROUNDS: u32 = 16;

/// Sets `TCP_NODELAY` and keepalive, as used on both sides of every mesh connection. Accepted
/// sockets inherit these options from their listener.
pub fn tune<'s>(socket: impl Into<socket2::SockRef<'s>>) {
    let socket = socket.into();
    let _ = socket.set_tcp_nodelay(true);
    let keepalive = socket2::TcpKeepalive::new()
        .with_time(KEEPALIVE_AFTER)
        .with_interval(KEEPALIVE_EVERY)
        .with_retries(KEEPALIVE_TRIES);
    let _ = socket.set_tcp_keepalive(&keepalive);
}

/// Makes closing `stream` send a TCP reset, so that the peer does not mistake truncated data for
/// complete data.
pub fn break_off(stream: &TcpStream) {
    let _ = socket2::SockRef::from(stream).set_linger(Some(Duration::ZERO));
}

/// Undoes [`reset_on_close`], so that closing `stream` sends a normal FIN.
pub fn ended(stream: &TcpStream) {
    let _ = socket2::SockRef::from(stream).set_linger(None);
}

/// Corks `stream`, so that the next write and the FIN share one packet.
pub fn end_follows(stream: &TcpStream) {
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(stream).set_tcp_cork(true);
    #[cfg(not(target_os = "linux"))]
    let _ = stream;
}

type Buffer = Box<[u8]>;

thread_local! {
    static SPARE: RefCell<Vec<Buffer>> = const { RefCell::new(Vec::new()) };
}

fn buffer() -> Buffer {
    SPARE.with(|spare| spare.borrow_mut().pop()).unwrap_or_else(|| vec![0; BUFFER_BYTES].into())
}

fn give_back(buffer: Buffer) {
    SPARE.with(|spare| {
        let mut spare = spare.borrow_mut();
        if spare.len() < MAX_SPARE {
            spare.push(buffer);
        }
    });
}

/// State of the copy in one direction.
#[derive(Default)]
struct Way {
    /// Bytes that were read but not yet written: the buffer, the start offset and the end offset.
    held: Option<(Buffer, usize, usize)>,
    unflushed: bool,
    /// The source reached end of file.
    ended: bool,
    /// The end of file was forwarded to the destination.
    done: bool,
    /// A read error. It is returned after the bytes that preceded it have been written.
    broken: Option<io::Error>,
}

impl Way {
    fn poll<R, W>(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut R,
        to: &mut W,
        moved: &mut impl FnMut(usize),
        end_follows: &impl Fn(&W),
    ) -> Poll<io::Result<()>>
    where
        R: AsyncRead + Unpin,
        W: AsyncWrite + Unpin,
    {
        if self.done {
            return Poll::Ready(Ok(()));
        }
        for _ in 0..MAX_ROUNDS {
            while let Some((bytes, at, end)) = &mut self.held {
                let count = ready!(Pin::new(&mut *to).poll_write(cx, bytes.get(*at..*end).unwrap_or_default()))?;
                if count == 0 {
                    return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
                }
                *at += count;
                self.unflushed = true;
                if at >= end
                    && let Some((bytes, ..)) = self.held.take()
                {
                    give_back(bytes);
                }
            }
            if let Some(error) = self.broken.take() {
                return Poll::Ready(Err(error));
            }
            if self.ended {
                ready!(Pin::new(&mut *to).poll_shutdown(cx))?;
                self.done = true;
                return Poll::Ready(Ok(()));
            }
            let mut bytes = buffer();
            let mut into = ReadBuf::new(&mut bytes);
            let polled = Pin::new(&mut *from).poll_read(cx, &mut into);
            let mut count = into.filled().len();
            if count > 0 && into.remaining() > 0 {
                // A server usually closes the connection right after its response, so check for end
                // of file now. This makes no system call unless the socket is already marked as
                // readable.
                match Pin::new(&mut *from).poll_read(cx, &mut into) {
                    Poll::Ready(Ok(())) if into.filled().len() == count => {
                        self.ended = true;
                        end_follows(to);
                    }
                    Poll::Ready(Err(error)) => self.broken = Some(error),
                    Poll::Ready(Ok(())) | Poll::Pending => {}
                }
                count = into.filled().len();
            }
            if count > 0 {
                moved(count);
                self.held = Some((bytes, 0, count));
            } else {
                give_back(bytes);
            }
            match polled {
                Poll::Ready(Ok(())) => self.ended |= count == 0,
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Pending => {
                    if self.unflushed {
                        ready!(Pin::new(&mut *to).poll_flush(cx))?;
                        self.unflushed = false;
                    }
                    return Poll::Pending;
                }
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

impl Drop for Way {
    fn drop(&mut self) {
        if let Some((bytes, ..)) = self.held.take() {
            give_back(bytes);
        }
    }
}

/// Copies in both directions until both reach end of file. Forwards half-closes.
///
/// # Errors
/// Fails on an error on either side, or after [`IDLE_TIMEOUT`] without traffic. Both directions
/// then stop, so the forwarded data may be truncated.
pub async fn copy<A, B>(counted: Counted, client: A, replica: B) -> io::Result<()>
where
    A: AsyncRead + AsyncWrite + Unpin,
    B: AsyncRead + AsyncWrite + Unpin,
{
    copy_for(&counted, client, replica, IDLE_TIMEOUT, |_| ()).await
}

/// Like [`copy`], with a custom idle timeout. Calls `before_last_write` before writing the last
/// bytes to the client, if the replica's end of file has already been read.
pub(super) async fn copy_for<A, B>(
    counted: &Counted,
    mut client: A,
    mut replica: B,
    idle: Duration,
    end_follows: impl Fn(&A),
) -> io::Result<()>
where
    A: AsyncRead + AsyncWrite + Unpin,
    B: AsyncRead + AsyncWrite + Unpin,
{
    // One task polls both directions in turn, so the streams do not need to be split.
    let (client, replica) = (&mut client, &mut replica);
    let (mut up, mut down) = (Way::default(), Way::default());
    counted.touch();
    let mut timer = std::pin::pin!(tokio::time::sleep(idle));
    poll_fn(|cx| {
        let mut sent = |count| {
            counted.touch();
            counted.sent(count);
        };
        let there = up.poll(cx, client, replica, &mut sent, &|_| ())?;
        let mut received = |count| {
            counted.touch();
            counted.received(count);
        };
        let back = down.poll(cx, replica, client, &mut received, &end_follows)?;
        if there.is_ready() && back.is_ready() {
            return Poll::Ready(Ok(()));
        }
        while timer.as_mut().poll(cx).is_ready() {
            let Some(left) = idle.checked_sub(counted.idle()).filter(|left| !left.is_zero()) else {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            };
            timer.as_mut().reset(Instant::now() + left);
        }
        Poll::Pending
    })
    .await
}

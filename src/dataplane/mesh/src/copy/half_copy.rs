//! The copy of a connection's bytes in one direction.
//!
//! It holds a buffer only while it has bytes that the destination has not accepted. Each thread
//! keeps a few spare buffers for reuse.

use std::cell::RefCell;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const BUFFER_BYTES: usize = 16 * 1024;
/// Maximum number of spare buffers per thread.
const MAX_SPARE_BUFFERS: usize = 16;
/// Maximum number of consecutive reads before yielding to other tasks.
const MAX_READS_PER_POLL: u32 = 16;

/// The client's or the replica's side of a connection.
pub(super) struct Side<S> {
    stream: S,
    /// Present after a write to `stream` has failed.
    pub(super) write_failure: Option<io::ErrorKind>,
}

impl<S> Side<S> {
    pub(super) fn new(stream: S) -> Self {
        Self {
            stream,
            write_failure: None,
        }
    }
}

/// Whether more bytes can be read in one direction.
enum SourceState {
    Open,
    /// The source has reached its end of file.
    Ended,
    /// The error is returned after the bytes that preceded it have been written.
    Failed(io::Error),
}

/// The copy in one direction.
pub(super) struct HalfCopy<OnRead, BeforeLastWrite> {
    /// Receives the size of each read.
    on_read: OnRead,
    /// Receives the destination's stream before the bytes that are known to be the last.
    before_last_write: BeforeLastWrite,
    pending: Option<PendingBytes>,
    /// Bytes were written since the last flush.
    unflushed: bool,
    source_state: SourceState,
    /// The end of file was forwarded to the destination, or the copy has failed.
    done: bool,
}

/// Bytes that were read but not yet written: `buffer[start..end]`.
struct PendingBytes {
    buffer: Buffer,
    start: usize,
    end: usize,
}

impl<OnRead, BeforeLastWrite> HalfCopy<OnRead, BeforeLastWrite> {
    pub(super) fn new(on_read: OnRead, before_last_write: BeforeLastWrite) -> Self {
        Self {
            on_read,
            before_last_write,
            pending: None,
            unflushed: false,
            source_state: SourceState::Open,
            done: false,
        }
    }

    /// Copies until the end of file is forwarded.
    ///
    /// A failed write ends only this direction, because `destination` may still have readable
    /// bytes.
    ///
    /// # Errors
    /// Returns a read error, after the bytes that preceded it.
    pub(super) fn poll<R, W>(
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
        match std::mem::replace(&mut self.source_state, SourceState::Ended) {
            SourceState::Failed(error) => Poll::Ready(Err(error)),
            SourceState::Open | SourceState::Ended => Poll::Ready(Ok(())),
        }
    }

    /// Returns true if a read has failed, and [`Self::poll`] has not returned that error yet.
    pub(super) fn has_read_error(&self) -> bool {
        matches!(self.source_state, SourceState::Failed(_))
    }

    fn has_source_ended(&self) -> bool {
        matches!(self.source_state, SourceState::Ended)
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

            match self.source_state {
                SourceState::Open => {}
                SourceState::Ended => return Pin::new(writer).poll_shutdown(cx),
                SourceState::Failed(_) => return self.poll_flush(cx, writer),
            }

            let Poll::Ready(count) = self.poll_read(cx, &mut source.stream) else {
                // No more bytes are available for now, so the written ones must not wait for them.
                ready!(self.poll_flush(cx, writer))?;
                return Poll::Pending;
            };

            // A socket reports a reset only once. If a write got it, the read finds an end of file,
            // which would make truncated data look complete.
            if self.has_source_ended()
                && let Some(kind) = source.write_failure
            {
                self.source_state = SourceState::Failed(kind.into());
            }

            if count > 0 {
                if self.has_source_ended() {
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
    /// `self.source_state` if no more will follow.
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
                Ok(()) => self.source_state = SourceState::Ended,
                Err(error) => self.source_state = SourceState::Failed(error),
            }
            return Poll::Ready(0);
        }

        // A server usually closes the connection right after its response, so check for end of file
        // now. This makes no system call unless the socket is already marked as readable.
        if read_buf.remaining() > 0 {
            match Pin::new(&mut *reader).poll_read(cx, &mut read_buf) {
                Poll::Ready(Ok(())) if read_buf.filled().len() == first_count => {
                    self.source_state = SourceState::Ended;
                }
                Poll::Ready(Err(error)) => self.source_state = SourceState::Failed(error),
                Poll::Ready(Ok(())) | Poll::Pending => {}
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

//! A client's TCP connection inside a QUIC stream between two agents. The receiver can distinguish
//! the two ways in which such a connection ends: a FIN and a reset.
//!
//! The bytes travel in *chunks*: a length in two big-endian bytes, and then that many bytes. An
//! empty chunk stands for a FIN. A QUIC stream that ends without one stands for a TCP reset.
//!
//! Invariant: the receiver reads every byte that a write has accepted, and then gets an error
//! unless the sender has shut the stream down. Truncated data therefore never looks complete.
//!
//! A QUIC reset cannot stand for a TCP reset, because it discards the bytes that are unsent or
//! unread. It is the FIN that has a marker, and not the reset, so that an abort only drops the
//! stream and never waits. quinn still sends the accepted bytes, for which the receiver has already
//! granted room.

use bytes::Bytes;
use futures_util::FutureExt;
use peer_transport::stream::ByteStream;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::runtime::Handle;
use tokio::time::timeout;

const HEADER_BYTES: usize = 2;
/// The empty chunk.
const END: &[u8] = &[0; HEADER_BYTES];
/// How long a closed stream waits for room for its end. Then it is aborted.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

/// The stream that carries the chunks of a `TunnelStream`: a QUIC stream, except in tests. A
/// successful write must accept at least one byte, and a read after a failed read must not return
/// data.
pub trait Carrier: AsyncRead + AsyncWrite + Unpin {
    /// Like `poll_write`, but the stream may keep `bytes` instead of copying them.
    fn poll_write_owned(
        &mut self,
        cx: &mut Context<'_>,
        bytes: Vec<u8>,
    ) -> Poll<io::Result<usize>> {
        Pin::new(self).poll_write(cx, &bytes)
    }

    /// Frees the unread bytes, and refuses further ones.
    fn stop_reading(&mut self) {}
}

impl Carrier for ByteStream {
    fn poll_write_owned(
        &mut self,
        cx: &mut Context<'_>,
        bytes: Vec<u8>,
    ) -> Poll<io::Result<usize>> {
        self.writer_mut().poll_write_shared(cx, &Bytes::from(bytes))
    }

    fn stop_reading(&mut self) {
        // This fails only if the stream has already ended.
        let _ = self.reader_mut().stop(quinn::VarInt::from_u32(0));
    }
}

#[cfg(any(test, feature = "fuzz"))]
impl Carrier for tokio::io::DuplexStream {}

/// A stream of chunks. It buffers no data. Dropping it before a shutdown aborts it.
pub struct TunnelStream<S = ByteStream> {
    carrier: S,

    /// The next incoming header, of which `header_bytes` have arrived.
    header: [u8; HEADER_BYTES],
    header_bytes: usize,
    /// The number of bytes that are left of the incoming chunk.
    unread_bytes: usize,
    /// True once the empty chunk, which stands for a FIN, has arrived.
    has_read_end: bool,

    /// The second byte of the outgoing header, if the carrier has accepted only the first.
    unsent_header_byte: Option<u8>,
    /// The number of bytes that are left of the outgoing chunk.
    unsent_bytes: usize,
    /// The part of [`END`] that the carrier has not accepted.
    unsent_end: &'static [u8],
}

impl<S> TunnelStream<S> {
    /// Wraps `carrier`, whose next byte in each direction starts a chunk.
    pub fn new(carrier: S) -> Self {
        Self {
            carrier,
            header: [0; HEADER_BYTES],
            header_bytes: 0,
            unread_bytes: 0,
            has_read_end: false,
            unsent_header_byte: None,
            unsent_bytes: 0,
            unsent_end: END,
        }
    }
}

impl<S: AsyncRead + Unpin> TunnelStream<S> {
    /// Reads a part of a header, or a part of a chunk's data into `buf`, which must have room.
    fn poll_read_part(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let carrier = &mut self.carrier;
        if self.unread_bytes > 0 {
            let count = ready!(poll_read_at_most(carrier, cx, buf, self.unread_bytes))?;
            self.unread_bytes -= count;
            return Poll::Ready(Ok(()));
        }

        let mut missing = ReadBuf::new(&mut self.header[self.header_bytes..]);
        let count = ready!(poll_read_at_most(carrier, cx, &mut missing, HEADER_BYTES))?;
        self.header_bytes += count;

        if self.header_bytes == HEADER_BYTES {
            self.header_bytes = 0;
            self.unread_bytes = usize::from(u16::from_be_bytes(self.header));
            self.has_read_end = self.unread_bytes == 0;
        }
        Poll::Ready(Ok(()))
    }
}

/// Reads between one and `limit` bytes, and returns their number. The end of `carrier` is an abort.
fn poll_read_at_most(
    carrier: &mut (impl AsyncRead + Unpin),
    cx: &mut Context<'_>,
    buf: &mut ReadBuf<'_>,
    limit: usize,
) -> Poll<io::Result<usize>> {
    let before = buf.filled().len();
    let mut limited = AsyncReadExt::take(carrier, limit as u64);
    ready!(Pin::new(&mut limited).poll_read(cx, buf))?;

    match buf.filled().len() - before {
        0 => Poll::Ready(Err(io::ErrorKind::ConnectionReset.into())),
        count => Poll::Ready(Ok(count)),
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TunnelStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buf.filled().len();

        while buf.remaining() > 0 && !this.has_read_end {
            match this.poll_read_part(cx, buf) {
                Poll::Ready(Ok(())) => {}
                // Return the bytes that were read before the wait or the failure. After a failure,
                // the next read fails again.
                _ if buf.filled().len() > before => break,
                polled => return polled,
            }
        }

        Poll::Ready(Ok(()))
    }
}

impl<S: Carrier> TunnelStream<S> {
    /// Sends `last_bytes` and a FIN, for a caller that cannot wait. If the carrier has no room, a
    /// task waits for up to [`CLOSE_TIMEOUT`].
    ///
    /// That task holds no unread bytes. Its stream stays open, so the transport's limit on streams
    /// bounds the number of such tasks.
    pub fn close_in_background(mut self, last_bytes: Vec<u8>)
    where
        S: Send + 'static,
    {
        self.carrier.stop_reading();

        let mut close = Box::pin(async move {
            self.write_all(&last_bytes).await?;
            self.shutdown().await
        });
        if close.as_mut().now_or_never().is_some() {
            return;
        }

        // Without a runtime, the agent is exiting.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(async move {
                let _ = timeout(CLOSE_TIMEOUT, close).await;
            });
        }
    }

    /// Starts a chunk for `bytes` with one write. Returns how many of them the carrier has
    /// accepted, which is zero if it had no room after the header.
    fn poll_start_chunk(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let length = u16::try_from(bytes.len()).unwrap_or(u16::MAX);
        let header = length.to_be_bytes();
        let data = &bytes[..usize::from(length)];

        // This copy replaces the one that quinn makes of borrowed bytes.
        let chunk = [&header[..], data].concat();
        let count = ready!(self.carrier.poll_write_owned(cx, chunk))?;

        let accepted = count.saturating_sub(HEADER_BYTES);
        // `count` is at least 1, so at most the header's second byte is left.
        self.unsent_header_byte = header.get(count).copied();
        self.unsent_bytes = data.len() - accepted;
        Poll::Ready(Ok(accepted))
    }
}

impl<S: Carrier> AsyncWrite for TunnelStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();

        // An empty chunk would end the stream.
        if bytes.is_empty() {
            return Poll::Ready(Ok(0));
        }

        if this.unsent_bytes == 0 {
            let count = ready!(this.poll_start_chunk(cx, bytes))?;
            if count > 0 {
                return Poll::Ready(Ok(count));
            }
        }

        // Continue the chunk that was started: first the rest of its header, and then its data.
        if let Some(byte) = this.unsent_header_byte {
            ready!(Pin::new(&mut this.carrier).poll_write(cx, &[byte]))?;
            this.unsent_header_byte = None;
        }

        let rest = &bytes[..bytes.len().min(this.unsent_bytes)];
        let count = ready!(Pin::new(&mut this.carrier).poll_write(cx, rest))?;
        this.unsent_bytes -= count;
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().carrier).poll_flush(cx)
    }

    /// Like a write, this waits while the receiver has no room.
    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();

        // The caller has given up the rest of a write, so its data is truncated.
        if this.unsent_bytes > 0 {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }

        while !this.unsent_end.is_empty() {
            let unsent = this.unsent_end;

            // A receiver that has left needs no marker. As with TCP, that is no failure: it may
            // have ended its own direction normally, and a read reports it if it has not.
            let Ok(count) = ready!(Pin::new(&mut this.carrier).poll_write(cx, unsent)) else {
                break;
            };
            this.unsent_end = &unsent[count..];
        }
        Pin::new(&mut this.carrier).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{DuplexStream, duplex};

    /// Returns what the carrier receives for `writes` and a shutdown, if it has room for only
    /// `window` bytes at a time.
    async fn encode(writes: &[&[u8]], window: usize) -> Vec<u8> {
        let (carrier, mut receiver) = duplex(window);
        let mut stream = TunnelStream::new(carrier);
        let send = async {
            for bytes in writes {
                stream.write_all(bytes).await.unwrap();
            }
            stream.shutdown().await.unwrap();
        };

        let mut encoded = Vec::new();
        let ((), received) = tokio::join!(send, receiver.read_to_end(&mut encoded));
        received.unwrap();
        encoded
    }

    #[tokio::test]
    async fn encoding_does_not_depend_on_the_window() {
        for window in 1..=12 {
            let encoded = encode(&[b"one", b"three"], window).await;
            assert_eq!(encoded, b"\0\x03one\0\x05three\0\0", "{window}");
        }
    }

    #[tokio::test]
    async fn long_write_is_split_and_read_back() {
        let sent: Vec<u8> = (0..=250).cycle().take(150_000).collect();
        let encoded = encode(&[&sent], 4096).await;

        let mut received = Vec::new();
        let mut stream = TunnelStream::new(&encoded[..]);
        stream.read_to_end(&mut received).await.unwrap();
        assert!(received == sent);
    }

    #[tokio::test]
    async fn empty_write_does_not_end_the_stream() {
        let (carrier, mut receiver) = duplex(64);
        let mut stream = TunnelStream::new(carrier);
        assert_eq!(stream.write(b"").await.unwrap(), 0);
        drop(stream);

        assert_eq!(receiver.read(&mut [0]).await.unwrap(), 0);
    }

    #[tokio::test]
    async fn stream_that_is_cut_anywhere_returns_its_bytes_and_then_a_reset() {
        let encoded = b"\0\x02ab\0\x01c\0\0";
        let expected = ["", "", "", "a", "ab", "ab", "ab", "abc", "abc"];

        for (length, expected) in expected.into_iter().enumerate() {
            // The split makes the first header arrive in two reads.
            let (first, second) = encoded[..length].split_at(length.min(1));
            let mut stream = TunnelStream::new(AsyncReadExt::chain(first, second));

            let mut received = Vec::new();
            let error = stream.read_to_end(&mut received).await.unwrap_err();
            assert_eq!(received, expected.as_bytes(), "{length}");
            assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
        }
    }

    #[tokio::test]
    async fn shutdown_fails_after_an_unfinished_write() {
        let (carrier, _receiver) = duplex(4);
        let mut stream = TunnelStream::new(carrier);

        assert_eq!(stream.write(b"long").await.unwrap(), 2);
        stream.shutdown().await.unwrap_err();
    }

    #[tokio::test]
    async fn both_directions_end_normally_after_the_other_side_has_closed_and_left() {
        let (carrier, other_side) = duplex(64);
        let mut other_side = TunnelStream::new(other_side);
        other_side.shutdown().await.unwrap();
        drop(other_side);

        let mut stream = TunnelStream::new(carrier);
        stream.shutdown().await.unwrap();
        assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
    }

    /// Closes a stream whose carrier is full. Returns the other side.
    async fn close_without_room(last_bytes: &[u8]) -> TunnelStream<DuplexStream> {
        let (carrier, other_side) = duplex(HEADER_BYTES + 4);
        let mut stream = TunnelStream::new(carrier);
        stream.write_all(b"full").await.unwrap();
        stream.close_in_background(last_bytes.to_vec());

        TunnelStream::new(other_side)
    }

    #[tokio::test(start_paused = true)]
    async fn close_without_room_arrives_when_the_receiver_reads() {
        for last_bytes in ["", " and the rest"] {
            let mut receiver = close_without_room(last_bytes.as_bytes()).await;

            let mut received = String::new();
            receiver.read_to_string(&mut received).await.unwrap();
            assert_eq!(received, format!("full{last_bytes}"));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn close_becomes_a_reset_if_the_receiver_does_not_read_in_time() {
        let mut receiver = close_without_room(b"").await;
        tokio::time::sleep(CLOSE_TIMEOUT * 2).await;

        let mut received = Vec::new();
        let error = receiver.read_to_end(&mut received).await.unwrap_err();
        assert_eq!(received, b"full");
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }

    #[tokio::test]
    async fn chunks_match_golden_bytes() {
        let encoded = encode(&[b"data"], 64).await;

        peer_golden::check("tunnel-chunks.txt", |golden| {
            golden.bytes("chunk-and-end", &encoded);
        });
    }
}

//! A stream to a replica that delivers a response although the request could not be written.
//!
//! A server may respond to an upload early, and close without reading the rest. The next write then
//! fails, while the response is still readable. hyper stops at the first failed write, so this
//! stream reports that failure only after the last readable byte.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Discards what is written after a failure, and reports the failure in place of the end of file.
///
/// Blocking the writes instead would keep hyper from ever closing the connection.
pub struct ReadBeforeFailure<S> {
    /// The connection to the replica.
    pub stream: S,
    /// The first failure of a read or a write.
    failure: Option<io::ErrorKind>,
    /// True after the end of file, when no read is left that could report a failure.
    is_at_end: bool,
}

impl<S> ReadBeforeFailure<S> {
    /// Wraps `stream`, whose reads must end once a write has failed.
    pub fn new(stream: S) -> Self {
        Self {
            stream,
            failure: None,
            is_at_end: false,
        }
    }

    /// Returns the kind of the first failure, even if it has not been reported yet.
    pub fn failure(&self) -> Option<io::ErrorKind> {
        self.failure
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReadBeforeFailure<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buf.remaining();
        if let Err(error) = ready!(Pin::new(&mut self.stream).poll_read(cx, buf)) {
            self.failure.get_or_insert(error.kind());
            return Poll::Ready(Err(error));
        }
        if room == 0 || buf.remaining() < room {
            return Poll::Ready(Ok(()));
        }

        // A socket reports a reset only once. If a write got it, the read finds an end of file,
        // which would make a truncated response look complete.
        if let Some(kind) = self.failure {
            return Poll::Ready(Err(kind.into()));
        }

        self.is_at_end = true;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReadBeforeFailure<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let kind = match self.failure {
            Some(kind) => kind,
            None => match ready!(Pin::new(&mut self.stream).poll_write(cx, bytes)) {
                Ok(count) => return Poll::Ready(Ok(count)),
                Err(error) => error.kind(),
            },
        };

        self.failure = Some(kind);
        if self.is_at_end {
            return Poll::Ready(Err(kind.into()));
        }
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.stream).poll_shutdown(cx));

        // Until the end of file, a read reports why the connection has failed.
        Poll::Ready(if self.is_at_end { result } else { Ok(()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    #[tokio::test]
    async fn failed_write_is_reported_after_the_bytes_that_preceded_it() {
        let (stream, mut replica) = tokio::io::duplex(64);
        let mut stream = ReadBeforeFailure::new(stream);
        replica.write_all(b"early").await.unwrap();
        drop(replica);

        stream.write_all(b"body").await.unwrap();
        let mut response = Vec::new();
        let error = stream.read_to_end(&mut response).await.unwrap_err();

        assert_eq!(response, b"early");
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
    }

    #[tokio::test]
    async fn write_fails_at_once_after_the_end_of_file() {
        let (stream, _) = tokio::io::duplex(64);
        let mut stream = ReadBeforeFailure::new(stream);

        assert_eq!(stream.read(&mut [0]).await.unwrap(), 0);
        stream.write_all(b"body").await.unwrap_err();
    }
}

//! Passes the end of a client's connection on to the replica, which hyper does not do.
//!
//! A client that has sent its FIN may be gone, or may wait for its response. The proxy cannot tell
//! which, so the replica gets the FIN too, and decides as it would without a proxy.
//!
//! hyper owns the stream to the replica, so the FIN is sent from within that stream:
//!
//! 1. The request attaches its client to the [`ReplicaEnd`], and then passes itself to hyper.
//! 2. hyper writes the request, and flushes whenever its own buffer is empty.
//! 3. A flush sends the FIN if the whole request is written and the client has sent its own.
//!    Otherwise the client's FIN wakes hyper's task, which flushes again.
//!
//! After a protocol upgrade, a stream that is dropped before its FIN was sent is reset.

use super::early_response::ReadBeforeFailure;
use crate::client_end::ClientEnd;
use crate::stream::MeshStream;
use parking_lot::{Mutex, MutexGuard};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// What a connection to a replica carries.
#[derive(Default)]
enum Phase {
    /// No request.
    #[default]
    Idle,
    /// A request whose response has not ended.
    Request(AttachedRequest),
    /// Another protocol. The copy loop passes each FIN.
    Upgraded,
}

/// The request that uses a connection to a replica.
struct AttachedRequest {
    client: Arc<ClientEnd>,
    /// Set when hyper has taken the whole request body. It is also set if there is none.
    all_sent: Arc<AtomicBool>,
    progress: RequestProgress,
}

#[derive(PartialEq, Eq)]
enum RequestProgress {
    /// hyper has written nothing of the request. It can flush before it has seen the request.
    Queued,
    /// hyper has written at least a part.
    Started,
}

impl AttachedRequest {
    /// Returns true if the whole request is written. This is valid only during a flush, when
    /// hyper's buffer is empty.
    fn is_written(&self) -> bool {
        self.progress == RequestProgress::Started && self.all_sent.load(Ordering::Relaxed)
    }
}

/// The direction from the proxy to the replica.
#[derive(Default, PartialEq, Eq)]
enum WriteHalf {
    #[default]
    Open,
    /// The FIN has been sent, or [`ControlledStream`] is sending it.
    Closed,
}

#[derive(Default)]
struct ReplicaState {
    phase: Phase,
    write_half: WriteHalf,
    /// True after a failed write, which [`ReadBeforeFailure`] hides from hyper.
    has_failed: bool,
}

impl ReplicaState {
    /// Closes the write half. Only the first call makes the FIN due.
    fn close(&mut self) -> Fin {
        match std::mem::replace(&mut self.write_half, WriteHalf::Closed) {
            WriteHalf::Open => Fin::Due,
            WriteHalf::Closed => Fin::NotDue,
        }
    }
}

/// Whether a [`ControlledStream`] has to send its FIN.
#[derive(PartialEq, Eq)]
enum Fin {
    /// The write half is open, or the FIN has been sent.
    NotDue,
    /// The FIN must be sent. It may have to wait for room in a tunnel.
    Due,
}

/// A handle to an HTTP/1.1 connection to a replica. Clones share their state.
#[derive(Clone, Default)]
pub struct ReplicaEnd(Arc<Mutex<ReplicaState>>);

impl ReplicaEnd {
    fn lock(&self) -> MutexGuard<'_, ReplicaState> {
        self.0.lock()
    }

    /// Makes the FIN of `client` follow its request. Call this before the request is sent.
    pub fn attach(&self, client: Arc<ClientEnd>, all_sent: Arc<AtomicBool>) {
        self.lock().phase = Phase::Request(AttachedRequest {
            client,
            all_sent,
            progress: RequestProgress::Queued,
        });
    }

    /// Undoes [`Self::attach`]. Returns true if the connection can carry another request.
    pub fn detach(&self) -> bool {
        let mut state = self.lock();
        if let Phase::Request(_) = state.phase {
            state.phase = Phase::Idle;
        }
        state.write_half == WriteHalf::Open
    }

    /// Returns true if a write has failed, which hyper may not have learned yet.
    pub fn has_failed(&self) -> bool {
        self.lock().has_failed
    }

    /// Records that both connections have switched protocols.
    pub fn record_upgrade(&self) {
        let earlier = std::mem::replace(&mut self.lock().phase, Phase::Upgraded);
        if let Phase::Request(request) = earlier {
            request.client.record_upgrade();
        }
    }

    fn record_write(&self) {
        if let Phase::Request(request) = &mut self.lock().phase {
            request.progress = RequestProgress::Started;
        }
    }

    /// Closes the write half if the client's FIN may follow its request now. Otherwise the task is
    /// woken when that FIN arrives. Call this only during a flush.
    fn close_after_client(&self, cx: &Context<'_>) -> Fin {
        // One lock covers the check and the change, so that `detach` cannot come between them.
        let mut state = self.lock();
        let Phase::Request(request) = &state.phase else {
            return Fin::NotDue;
        };
        request.client.wake_on_fin(cx.waker());

        if !request.is_written() || !request.client.has_sent_fin() {
            return Fin::NotDue;
        }
        state.close()
    }
}

/// The stream that a [`ReplicaEnd`] controls.
pub struct ControlledStream {
    /// Hides a failed write from hyper, so that it still reads an early response of the replica.
    inner: ReadBeforeFailure<MeshStream>,
    end: ReplicaEnd,
    fin: Fin,
}

impl ControlledStream {
    /// Puts `stream` under the control of `end`.
    pub fn new(stream: MeshStream, end: ReplicaEnd) -> Self {
        Self {
            inner: ReadBeforeFailure::new(stream),
            end,
            fin: Fin::NotDue,
        }
    }

    fn poll_due_fin(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.fin == Fin::NotDue {
            return Poll::Ready(Ok(()));
        }

        let result = ready!(Pin::new(&mut self.inner).poll_shutdown(cx));
        self.fin = Fin::NotDue;
        Poll::Ready(result)
    }
}

impl Drop for ControlledStream {
    fn drop(&mut self) {
        let state = self.end.lock();
        if matches!(state.phase, Phase::Upgraded) && state.write_half == WriteHalf::Open {
            self.inner.stream.reset_on_close();
        }
    }
}

impl AsyncRead for ControlledStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, buf)
    }
}

impl AsyncWrite for ControlledStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.end.record_write();
        let polled = Pin::new(&mut self.inner).poll_write(cx, bytes);

        if self.inner.failure().is_some() {
            self.end.lock().has_failed = true;
        }
        polled
    }

    /// hyper calls this in every poll of the connection in which its own buffer is empty.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.inner).poll_flush(cx))?;

        if self.end.close_after_client(cx) == Fin::Due {
            self.fin = Fin::Due;
        }

        // If the FIN has to wait, a later flush sends it. The next read reports a failure.
        let _ = self.poll_due_fin(cx);
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let fin = self.end.lock().close();
        if fin == Fin::Due {
            self.fin = Fin::Due;
        }

        self.poll_due_fin(cx)
    }
}

#[cfg(test)]
mod tests {
    use crate::copy::{IDLE_TIMEOUT, reset_on_close};
    use crate::http::tests::http_table;
    use crate::tests::{LOCALHOST, Mesh, free_port, within};
    use std::io::ErrorKind;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};

    /// Both ends of one request through an HTTP port.
    struct Ends {
        client: TcpStream,
        replica: TcpStream,
        _mesh: Mesh,
    }

    /// Sends `request`, and waits until the replica has read its head.
    async fn send(request: &str) -> Ends {
        let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
        let target = listener.local_addr().unwrap().port();
        let port = free_port();
        let mut mesh = Mesh::start();
        mesh.activate(1, http_table(port, &[target])).await;

        let mut client = TcpStream::connect((LOCALHOST, port)).await.unwrap();
        client.write_all(request.as_bytes()).await.unwrap();
        let (mut replica, _) = within("the request", listener.accept()).await.unwrap();
        read_until(&mut replica, "\r\n\r\n").await;

        Ends {
            client,
            replica,
            _mesh: mesh,
        }
    }

    async fn read_until(stream: &mut TcpStream, end: &str) {
        let mut bytes = Vec::new();
        while !bytes.ends_with(end.as_bytes()) {
            bytes.push(within(end, stream.read_u8()).await.unwrap());
        }
    }

    async fn read_to_end(stream: &mut TcpStream) -> Result<String, ErrorKind> {
        let mut text = String::new();
        let result = within("the end of the stream", stream.read_to_string(&mut text)).await;
        result.map(|_| text).map_err(|error| error.kind())
    }

    #[tokio::test]
    async fn half_close_reaches_the_replica_and_its_response_reaches_the_client() {
        let mut ends = send("POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 4\r\n\r\n").await;
        ends.client.write_all(b"body").await.unwrap();
        ends.client.shutdown().await.unwrap();
        assert_eq!(read_to_end(&mut ends.replica).await.unwrap(), "body");

        let response = b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nlate";
        ends.replica.write_all(response).await.unwrap();
        assert!(
            read_to_end(&mut ends.client)
                .await
                .unwrap()
                .ends_with("late")
        );
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn early_response_is_read_after_failed_write_and_ends_with_error() {
        use super::{ControlledStream, MeshStream, ReplicaEnd};

        let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let socket = TcpStream::connect(address).await.unwrap();
        let end = ReplicaEnd::default();
        let mut stream = ControlledStream::new(MeshStream::Tcp(socket), end.clone());

        let (mut replica, _) = listener.accept().await.unwrap();
        replica.write_all(b"early").await.unwrap();
        reset_on_close(&replica);
        drop(replica);

        let upload = async {
            while !end.has_failed() {
                stream.write_all(b"body").await.unwrap();
            }
        };
        within("a failed write", upload).await;

        let mut response = Vec::new();
        let result = within("the response", stream.read_to_end(&mut response)).await;
        assert_eq!(response, b"early");
        assert!(result.is_err());
    }

    #[tokio::test]
    async fn event_stream_survives_hours_of_silence() {
        let mut ends = send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        let head = b"HTTP/1.1 200 OK\r\n\r\nfirst";
        ends.replica.write_all(head).await.unwrap();
        read_until(&mut ends.client, "first\r\n").await;

        tokio::time::pause();
        tokio::time::sleep(IDLE_TIMEOUT * 3).await;
        tokio::time::resume();

        ends.replica.write_all(b"second").await.unwrap();
        read_until(&mut ends.client, "second").await;
    }

    #[tokio::test]
    async fn silent_stream_ends_when_its_client_resets_behind_unread_bytes() {
        let mut ends = send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        let head = b"HTTP/1.1 200 OK\r\n\r\nfirst";
        ends.replica.write_all(head).await.unwrap();
        read_until(&mut ends.client, "first\r\n").await;

        ends.client.write_all(b"G").await.unwrap();
        reset_on_close(&ends.client);
        drop(ends.client);

        tokio::time::pause();
        tokio::time::sleep(IDLE_TIMEOUT).await;
        tokio::time::resume();

        // This fails at its deadline if the connection is still open.
        let _ = read_to_end(&mut ends.replica).await;
    }

    #[tokio::test]
    async fn reset_of_upgraded_connection_reaches_the_other_side() {
        const HEADERS: &str = "connection: upgrade\r\nupgrade: websocket\r\n\r\n";

        for is_client_reset in [true, false] {
            let mut ends = send(&format!("GET / HTTP/1.1\r\nhost: a\r\n{HEADERS}")).await;
            let response = format!("HTTP/1.1 101 Switching Protocols\r\n{HEADERS}");
            ends.replica.write_all(response.as_bytes()).await.unwrap();
            read_until(&mut ends.client, "\r\n\r\n").await;

            let (failing, mut other) = if is_client_reset {
                (ends.client, ends.replica)
            } else {
                (ends.replica, ends.client)
            };
            reset_on_close(&failing);
            drop(failing);
            assert_eq!(
                read_to_end(&mut other).await,
                Err(ErrorKind::ConnectionReset)
            );
        }
    }
}

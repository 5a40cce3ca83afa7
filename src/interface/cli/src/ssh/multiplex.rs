//! Many connections to the agent inside one byte stream, as `CONNECT` requests of HTTP/2.
//!
//! sshd allows ten sessions for each login (`MaxSessions`), and a further login may need a password.
//! All connections of a command therefore share one session.
//!
//! Invariant: a connection whose reader has stopped delays no other connection.

use http_body_util::Empty;
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http2::SendRequest;
use hyper::service::service_fn;
use hyper::upgrade::Upgraded;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::io;
use std::path::{Path, PathBuf};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

/// How much one connection can send before the other end has read it. OpenSSH has the same limit.
const STREAM_WINDOW_BYTES: u32 = 2 * 1024 * 1024;
/// The same for all connections together. It is the maximum of HTTP/2.
const TOTAL_WINDOW_BYTES: u32 = (1 << 31) - 1;
const BUFFER_BYTES: usize = 64 * 1024;

/// The client's end of the stream. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Multiplexer {
    sender: SendRequest<Empty<Bytes>>,
}

impl Multiplexer {
    /// Starts to use a stream whose other end runs [`serve`].
    pub async fn start(stream: UnixStream) -> io::Result<Self> {
        let (sender, connection) = hyper::client::conn::http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(TOTAL_WINDOW_BYTES)
            .max_local_error_reset_streams(None)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(io::Error::other)?;

        tokio::spawn(connection);
        Ok(Self { sender })
    }

    /// Returns true once the stream has ended.
    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    /// Opens a connection to the agent. Either direction can be closed separately.
    pub async fn connect(mut self) -> io::Result<UnixStream> {
        let request = Request::connect("agent:0").body(Empty::new());
        let sending = self.sender.send_request(request.map_err(io::Error::other)?);
        let response = sending.await.map_err(io::Error::other)?;
        let tunnel = hyper::upgrade::on(response).await;

        let (ours, theirs) = UnixStream::pair()?;
        tokio::spawn(relay(tunnel.map_err(io::Error::other)?, theirs));
        Ok(ours)
    }
}

/// Connects each request on `stream` to `socket`, until that stream ends.
pub async fn serve(stream: UnixStream, socket: PathBuf) -> hyper::Result<()> {
    let service = service_fn(move |request| {
        let socket = socket.clone();
        async move {
            let status = open_tunnel(request, &socket).await;
            Response::builder()
                .status(status)
                .body(Empty::<Bytes>::new())
        }
    });

    // The limits against abuse would end all connections of a client that is already authorized.
    hyper::server::conn::http2::Builder::new(TokioExecutor::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(TOTAL_WINDOW_BYTES)
        .max_concurrent_streams(None)
        .max_local_error_reset_streams(None)
        .serve_connection(TokioIo::new(stream), service)
        .await
}

async fn open_tunnel(request: Request<Incoming>, socket: &Path) -> StatusCode {
    let Ok(agent) = UnixStream::connect(socket).await else {
        return StatusCode::BAD_GATEWAY;
    };

    tokio::spawn(async move {
        if let Ok(tunnel) = hyper::upgrade::on(request).await {
            relay(tunnel, agent).await;
        }
    });
    StatusCode::OK
}

/// Copies in both directions. Unlike `copy_bidirectional`, it continues one of them after the other
/// has failed, because the agent can respond and close before it has read an upload.
async fn relay(tunnel: Upgraded, socket: UnixStream) {
    let (from_tunnel, to_tunnel) = tokio::io::split(TokioIo::new(tunnel));
    let (from_socket, to_socket) = socket.into_split();

    tokio::join!(copy(from_tunnel, to_socket), copy(from_socket, to_tunnel));
}

/// Copies until the end or an error. The reader of `to` then receives the end of its input.
async fn copy(from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
    let mut from = BufReader::with_capacity(BUFFER_BYTES, from);
    let _ = tokio::io::copy_buf(&mut from, &mut to).await;
    let _ = to.shutdown().await;
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::io::AsyncReadExt;
    use tokio::net::UnixListener;
    use tokio::time::timeout;

    const DEADLINE: Duration = Duration::from_secs(60);

    /// Both ends of a multiplexed stream, and the socket of an agent.
    struct Fixture {
        multiplexer: Multiplexer,
        listener: UnixListener,
        _dir: tempfile::TempDir,
    }

    impl Fixture {
        async fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let socket = dir.path().join("socket");
            let listener = UnixListener::bind(&socket).unwrap();
            let (client, server) = UnixStream::pair().unwrap();
            tokio::spawn(serve(server, socket));

            Self {
                multiplexer: Multiplexer::start(client).await.unwrap(),
                listener,
                _dir: dir,
            }
        }

        /// Returns the client's and the agent's end of a new connection.
        async fn connect(&self) -> (UnixStream, UnixStream) {
            let client = self.multiplexer.clone().connect().await.unwrap();
            (client, self.listener.accept().await.unwrap().0)
        }
    }

    async fn read_to_end(stream: &mut UnixStream) -> String {
        let mut text = String::new();
        let reading = timeout(DEADLINE, stream.read_to_string(&mut text));
        reading.await.unwrap().unwrap();
        text
    }

    #[tokio::test]
    async fn connection_closes_each_direction_beside_many_that_are_not_read() {
        let fixture = Fixture::new().await;
        let mut unread = Vec::new();
        for _ in 0..12 {
            let (client, mut agent) = fixture.connect().await;
            let data = vec![0; STREAM_WINDOW_BYTES as usize];
            let writing = timeout(DEADLINE, agent.write_all(&data));
            writing.await.unwrap().unwrap();
            unread.push((client, agent));
        }

        let (mut client, mut agent) = fixture.connect().await;
        client.write_all(b"request").await.unwrap();
        client.shutdown().await.unwrap();
        assert_eq!(read_to_end(&mut agent).await, "request");

        agent.write_all(b"response").await.unwrap();
        drop(agent);
        assert_eq!(read_to_end(&mut client).await, "response");
    }

    #[tokio::test]
    async fn response_arrives_although_agent_has_not_read_the_upload() {
        let fixture = Fixture::new().await;
        let (mut client, mut agent) = fixture.connect().await;
        agent.write_all(b"refused").await.unwrap();
        drop(agent);

        let mut endless = tokio::io::repeat(0);
        let upload = timeout(DEADLINE, tokio::io::copy(&mut endless, &mut client));
        assert!(upload.await.unwrap().is_err());

        let mut response = [0; 7];
        client.read_exact(&mut response).await.unwrap();
        assert_eq!(&response, b"refused");
    }

    #[tokio::test]
    async fn connection_fails_while_the_agent_is_down() {
        let fixture = Fixture::new().await;
        drop(fixture.listener);

        assert!(fixture.multiplexer.clone().connect().await.is_err());
        assert!(!fixture.multiplexer.is_closed());
    }
}

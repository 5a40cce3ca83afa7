//! HTTP/1.1 client for Unix sockets and TCP.
//!
//! Tests that send malformed or incomplete requests write to the socket directly instead.

use super::TIMEOUT;
use anyhow::Context;
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde_json::Value;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

/// The address of an HTTP server.
pub enum Server {
    Unix(PathBuf),
    Tcp(SocketAddr),
}

impl<P: AsRef<Path> + ?Sized> From<&P> for Server {
    fn from(socket: &P) -> Self {
        Self::Unix(socket.as_ref().to_owned())
    }
}

impl From<SocketAddr> for Server {
    fn from(addr: SocketAddr) -> Self {
        Self::Tcp(addr)
    }
}

/// Builds a `GET` request.
pub fn get(path: &str) -> Request {
    request("GET", path, None)
}

/// Builds a `POST` request with a JSON body.
pub fn post(path: &str, body: &Value) -> Request {
    request("POST", path, Some(body))
}

/// Builds a request with any method and an optional JSON body.
pub fn request(method: &str, path: &str, body: Option<&Value>) -> Request {
    let body = Full::from(body.map(Value::to_string).unwrap_or_default());
    let builder = hyper::Request::builder()
        .method(method)
        .uri(path)
        .header("content-type", "application/json");
    Request(builder.body(body).unwrap())
}

/// A request that has not been sent yet.
pub struct Request(hyper::Request<Full<Bytes>>);

impl Request {
    /// Sets a header. `name` must be in lower case.
    pub fn header(mut self, name: &'static str, value: &str) -> Self {
        self.0.headers_mut().insert(name, value.parse().unwrap());
        self
    }

    /// Sets the bearer token.
    pub fn token(self, token: &str) -> Self {
        self.header("authorization", &format!("Bearer {token}"))
    }

    /// Sends the request on a new connection, as the Docker CLI does, and reads the response.
    pub async fn send(self, server: impl Into<Server>) -> Response {
        let mut connection = Connection::open(server).await.unwrap();
        connection.send(self).await.unwrap()
    }

    /// Sends the request on a new connection and returns as soon as the headers have arrived.
    pub async fn stream(self, server: impl Into<Server>) -> ResponseStream {
        Connection::open(server).await.unwrap().stream(self).await
    }
}

/// A complete response.
#[derive(Debug)]
pub struct Response {
    pub status: u16,
    pub body: String,
}

impl Response {
    /// Parses the body. An empty body is `null`.
    #[track_caller]
    pub fn json(&self) -> Value {
        let body = if self.body.is_empty() {
            "null"
        } else {
            &self.body
        };
        serde_json::from_str(body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    /// Asserts the status and parses the body.
    #[track_caller]
    pub fn expect_json(&self, status: u16) -> Value {
        assert_eq!(self.status, status, "{}", self.body);
        self.json()
    }
}

/// A response whose body is still arriving.
pub struct ResponseStream {
    pub status: u16,
    pub headers: hyper::HeaderMap,
    body: Incoming,
    /// The bytes after the last line that [`Self::next_line`] returned.
    buffer: Vec<u8>,
    _connection: Connection,
}

impl ResponseStream {
    /// Returns the next part of the body, or `None` if the body has ended or the connection broke.
    pub async fn next_chunk(&mut self) -> Option<Bytes> {
        let frame = timeout(TIMEOUT, self.body.frame())
            .await
            .expect("timed out waiting for the response body");
        frame?.ok()?.into_data().ok()
    }

    /// Returns the next line of the body without its newline, or `None` at the end.
    pub async fn next_line(&mut self) -> Option<String> {
        loop {
            if let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') {
                let line = self.buffer.drain(..=end).take(end).collect();
                return Some(String::from_utf8(line).unwrap());
            }

            let chunk = self.next_chunk().await?;
            self.buffer.extend_from_slice(&chunk);
        }
    }
}

/// A connection that never reconnects. Dropping it closes the socket at once, like a client process
/// that exits.
pub struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    host: String,
    /// Drives the connection, and ends when the server closes it.
    task: AbortOnDropHandle<anyhow::Result<()>>,
}

impl Connection {
    /// Connects to `server`.
    pub async fn open(server: impl Into<Server>) -> anyhow::Result<Self> {
        match server.into() {
            Server::Unix(socket) => Self::over(UnixStream::connect(socket).await?, "peer").await,
            Server::Tcp(addr) => {
                Self::over(TcpStream::connect(addr).await?, &addr.to_string()).await
            }
        }
    }

    /// Uses an established stream, such as a TLS session. `host` is sent in the `Host` header.
    pub async fn over(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        host: &str,
    ) -> anyhow::Result<Self> {
        let (sender, connection) = http1::Builder::new()
            .title_case_headers(true)
            .handshake(TokioIo::new(stream))
            .await?;

        // Do not shut down this side after the last response, so that `closed` waits for the
        // server.
        let task = tokio::spawn(async move {
            let mut stream = connection.without_shutdown().await?.io.into_inner();
            stream.read_to_end(&mut Vec::new()).await?;
            Ok(())
        });

        Ok(Self {
            sender,
            host: host.to_owned(),
            task: AbortOnDropHandle::new(task),
        })
    }

    /// Sends a request and reads the whole response.
    pub async fn send(&mut self, request: Request) -> anyhow::Result<Response> {
        let (head, body) = self.read_head(request).await?.into_parts();
        let body = timeout(TIMEOUT, body.collect()).await??.to_bytes();
        Ok(Response {
            status: head.status.as_u16(),
            body: String::from_utf8(body.into())?,
        })
    }

    /// Sends a request and returns as soon as the headers have arrived.
    pub async fn stream(mut self, request: Request) -> ResponseStream {
        let (head, body) = self.read_head(request).await.unwrap().into_parts();
        ResponseStream {
            status: head.status.as_u16(),
            headers: head.headers,
            body,
            buffer: Vec::new(),
            _connection: self,
        }
    }

    /// Waits until the server closes the connection. Fails if the server resets it.
    pub async fn closed(self) -> anyhow::Result<()> {
        drop(self.sender);
        timeout(TIMEOUT, self.task).await??
    }

    /// Sends a request and returns the response as soon as its headers have arrived.
    async fn read_head(&mut self, request: Request) -> anyhow::Result<hyper::Response<Incoming>> {
        let Request(request) = request.header("host", &self.host);
        let description = format!("{} {}", request.method(), request.uri());

        let response = async {
            self.sender.ready().await?;
            let response = timeout(TIMEOUT, self.sender.send_request(request)).await??;
            anyhow::Ok(response)
        };
        response.await.context(description)
    }
}

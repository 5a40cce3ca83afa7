//! Minimal HTTP client for published ports, and for the Unix sockets of engines and agents.
//!
//! It does not support chunked responses. Requests to a Unix socket use HTTP/1.0 to prevent chunked
//! responses.

use anyhow::{Context, Result, bail};
use serde_json::Value;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// The way in which a request failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FailureKind {
    /// The connection could not be established.
    Connect,
    /// The connection closed before any byte of the response arrived.
    Reset,
    /// The connection closed in the middle of the response.
    Truncated,
    /// Connecting or reading the response exceeded the timeout.
    TimedOut,
    /// The response had an unexpected status or body.
    WrongResponse,
}

impl FailureKind {
    /// All kinds, in the order of the report's columns.
    pub const ALL: [Self; 5] = [
        Self::Connect,
        Self::Reset,
        Self::Truncated,
        Self::TimedOut,
        Self::WrongResponse,
    ];

    /// Returns the name for reports.
    pub fn label(self) -> &'static str {
        match self {
            Self::Connect => "connect",
            Self::Reset => "reset",
            Self::Truncated => "truncated",
            Self::TimedOut => "timed out",
            Self::WrongResponse => "wrong",
        }
    }
}

/// A failed request.
#[derive(Debug, thiserror::Error)]
#[error("{}: {reason}", kind.label())]
pub struct RequestError {
    /// The way in which the request failed.
    pub kind: FailureKind,
    /// The details.
    pub reason: String,
}

impl RequestError {
    /// Creates an error of this kind.
    pub fn new(kind: FailureKind, reason: impl ToString) -> Self {
        Self {
            kind,
            reason: reason.to_string(),
        }
    }
}

/// A complete response.
#[derive(Debug)]
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The status line and the headers, including the blank line after them.
    head: String,
    /// The body. Invalid UTF-8 is replaced.
    pub body: String,
}

impl Response {
    /// Returns the value of a header.
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut headers = self.head.lines().filter_map(|line| line.split_once(':'));
        headers
            .find(|(key, _)| key.eq_ignore_ascii_case(name))
            .map(|(_, value)| value.trim())
    }

    /// Returns whether the server announced that it closes the connection.
    pub fn closes_connection(&self) -> bool {
        self.head
            .to_ascii_lowercase()
            .contains("\r\nconnection: close\r\n")
    }

    /// Returns the error for a response that the caller did not expect.
    pub fn into_error(self) -> RequestError {
        let line = self.head.lines().next().unwrap_or_default();
        RequestError::new(
            FailureKind::WrongResponse,
            format!("{line}: {}", self.body.trim()),
        )
    }
}

/// Requests `/` on a new connection and returns the body. A status other than 200 is an error. The
/// timeout applies to connecting, and again to the response.
pub fn get(target: SocketAddr, timeout: Duration) -> Result<String, RequestError> {
    let response = get_on(&mut connect(target, timeout)?, "/", false, timeout)?;
    if response.status == 200 {
        Ok(response.body)
    } else {
        Err(response.into_error())
    }
}

/// Opens a connection for [`get_on`].
pub fn connect(target: SocketAddr, timeout: Duration) -> Result<TcpStream, RequestError> {
    let stream = TcpStream::connect_timeout(&target, timeout).map_err(|error| {
        let kind = if error.kind() == ErrorKind::TimedOut {
            FailureKind::TimedOut
        } else {
            FailureKind::Connect
        };
        RequestError::new(kind, error)
    })?;

    let configured = stream
        .set_nodelay(true)
        .and_then(|()| stream.set_write_timeout(Some(timeout)));
    configured.map_err(|error| RequestError::new(FailureKind::Connect, error))?;
    Ok(stream)
}

/// Sends a GET request on an open connection and reads the response.
pub fn get_on(
    stream: &mut TcpStream,
    path: &str,
    keep_alive: bool,
    timeout: Duration,
) -> Result<Response, RequestError> {
    let close = if keep_alive {
        ""
    } else {
        "Connection: close\r\n"
    };
    round_trip(
        stream,
        &format!("GET {path} HTTP/1.1\r\nHost: lab\r\n{close}\r\n"),
        timeout,
    )
}

/// Sends a request to a Unix socket and returns the response body. A status other than 2xx is an
/// error that includes the body.
pub fn request(socket: &Path, method: &str, path: &str, body: Option<&Value>) -> Result<String> {
    request_with_timeout(DEFAULT_TIMEOUT, socket, method, path, body)
}

/// Like [`request`], with a custom timeout.
pub fn request_with_timeout(
    timeout: Duration,
    socket: &Path,
    method: &str,
    path: &str,
    body: Option<&Value>,
) -> Result<String> {
    let body = body.map(Value::to_string).unwrap_or_default();
    let Response { status, body, .. } = send(timeout, socket, method, path, &body)?;

    if !(200..300).contains(&status) {
        bail!("{method} {path}: {status} {}", body.trim());
    }
    Ok(body)
}

/// Sends a request to a Unix socket and returns the response, whatever its status is.
pub fn send(
    timeout: Duration,
    socket: &Path,
    method: &str,
    path: &str,
    body: &str,
) -> Result<Response> {
    send_with_headers(timeout, socket, method, path, "", body)
        .with_context(|| format!("{method} {path} at {}", socket.display()))
}

/// Like [`send`], with more header lines, each of which ends with CRLF. The error is of the kind
/// [`FailureKind::Connect`] only if the server has received nothing.
pub fn send_with_headers(
    timeout: Duration,
    socket: &Path,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> Result<Response, RequestError> {
    let request = format!(
        "{method} {path} HTTP/1.0\r\n\
         Host: lab\r\n\
         Content-Type: application/json\r\n\
         Content-Length: {}\r\n\
         {headers}\
         \r\n\
         {body}",
        body.len()
    );

    let mut stream = UnixStream::connect(socket)
        .map_err(|error| RequestError::new(FailureKind::Connect, error))?;
    round_trip(&mut stream, &request, timeout)
}

/// Like [`request`], but parses the body as JSON. An empty body becomes `Null`.
pub fn request_json(
    socket: &Path,
    method: &str,
    path: &str,
    body: Option<&Value>,
) -> Result<Value> {
    request_json_with_timeout(DEFAULT_TIMEOUT, socket, method, path, body)
}

/// Like [`request_json`], with a custom timeout.
pub fn request_json_with_timeout(
    timeout: Duration,
    socket: &Path,
    method: &str,
    path: &str,
    body: Option<&Value>,
) -> Result<Value> {
    let response = request_with_timeout(timeout, socket, method, path, body)?;
    if response.trim().is_empty() {
        Ok(Value::Null)
    } else {
        Ok(serde_json::from_str(&response)?)
    }
}

/// A TCP or Unix stream.
trait Socket: Read + Write {
    fn apply_read_timeout(&self, timeout: Duration) -> io::Result<()>;
}

impl Socket for TcpStream {
    fn apply_read_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.set_read_timeout(Some(timeout))
    }
}

impl Socket for UnixStream {
    fn apply_read_timeout(&self, timeout: Duration) -> io::Result<()> {
        self.set_read_timeout(Some(timeout))
    }
}

/// Sends a request and reads its response.
fn round_trip(
    stream: &mut impl Socket,
    request: &str,
    timeout: Duration,
) -> Result<Response, RequestError> {
    let deadline = Instant::now() + timeout;
    stream
        .write_all(request.as_bytes())
        .map_err(|error| RequestError::new(classify(&error), error))?;
    read_response(stream, deadline)
}

/// Where a response's head and body end.
#[derive(Clone, Copy)]
struct Framing {
    /// The length of the status line and the headers, including the blank line after them.
    head_len: usize,
    /// The value of `Content-Length`. Without it, the body ends when the connection closes.
    body_len: Option<usize>,
}

impl Framing {
    /// Parses the start of a response. Returns `None` if the head is not complete yet.
    fn parse(bytes: &[u8]) -> Option<Self> {
        let head_len = bytes.windows(4).position(|four| four == b"\r\n\r\n")? + 4;

        let head = String::from_utf8_lossy(&bytes[..head_len]).to_ascii_lowercase();
        let body_len = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length:")?.trim().parse().ok());
        Some(Self { head_len, body_len })
    }

    /// Returns true if `received` bytes contain the head and a body of the announced length.
    fn is_complete(self, received: usize) -> bool {
        self.body_len
            .is_some_and(|body_len| received >= self.head_len + body_len)
    }
}

/// Reads one response. Without `Content-Length`, the body ends when the connection closes.
fn read_response(stream: &mut impl Socket, deadline: Instant) -> Result<Response, RequestError> {
    let mut bytes = Vec::new();
    let mut framing: Option<Framing> = None;

    while !framing.is_some_and(|framing| framing.is_complete(bytes.len())) {
        let mut buffer = [0; 16 * 1024];
        let count =
            read(stream, &mut buffer, deadline).map_err(|error| read_error(error, bytes.len()))?;

        // The server has closed the connection.
        if count == 0 {
            let ends_at_close = framing.is_some_and(|framing| framing.body_len.is_none());
            if ends_at_close {
                break;
            }
            return Err(early_close_error(bytes.len()));
        }

        bytes.extend(&buffer[..count]);
        if bytes.len() > MAX_RESPONSE_BYTES {
            return Err(RequestError::new(
                FailureKind::WrongResponse,
                "response too large",
            ));
        }

        if framing.is_none() {
            framing = Framing::parse(&bytes);
        }
    }

    parse_response(bytes, framing.map_or(0, |framing| framing.head_len))
}

/// Returns the error for a read that failed after `received` bytes of the response.
fn read_error(error: io::Error, received: usize) -> RequestError {
    let kind = match classify(&error) {
        FailureKind::Reset if received > 0 => FailureKind::Truncated,
        kind => kind,
    };
    RequestError::new(kind, error)
}

/// Returns the error for a connection that closed after `received` bytes of an incomplete response.
fn early_close_error(received: usize) -> RequestError {
    if received == 0 {
        RequestError::new(FailureKind::Reset, "connection closed without a response")
    } else {
        RequestError::new(
            FailureKind::Truncated,
            format!("connection closed after {received} bytes"),
        )
    }
}

/// Splits a complete response into its head and body, and parses the status code.
fn parse_response(mut bytes: Vec<u8>, head_len: usize) -> Result<Response, RequestError> {
    let body = bytes.split_off(head_len);
    let head = String::from_utf8_lossy(&bytes).into_owned();

    let status = head
        .strip_prefix("HTTP/1.")
        .and_then(|rest| rest.split_whitespace().nth(1)?.parse().ok())
        .ok_or_else(|| RequestError::new(FailureKind::WrongResponse, "no HTTP status line"))?;

    Ok(Response {
        status,
        head,
        body: String::from_utf8_lossy(&body).into_owned(),
    })
}

/// Reads once from the stream. Fails with `TimedOut` at the deadline.
fn read(stream: &mut impl Socket, buffer: &mut [u8], deadline: Instant) -> io::Result<usize> {
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Err(ErrorKind::TimedOut.into());
        }

        stream.apply_read_timeout(remaining)?;
        match stream.read(buffer) {
            // A signal to this process, such as SIGSTOP and SIGCONT, is not a server failure.
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

fn classify(error: &io::Error) -> FailureKind {
    match error.kind() {
        // The error kind of a socket timeout depends on the operating system.
        ErrorKind::WouldBlock | ErrorKind::TimedOut => FailureKind::TimedOut,
        _ => FailureKind::Reset,
    }
}

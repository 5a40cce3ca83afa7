//! One load client, which sends HTTP requests sequentially and classifies failures.

use super::{FailureKind, LoadState, MAX_FAILURE_MESSAGES, Mode};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Minimum pause after a failed request, so that a closed port does not cause a busy loop.
const FAILURE_BACKOFF: Duration = Duration::from_millis(5);
const MAX_RESPONSE_BYTES: usize = 1024 * 1024;

struct RequestError {
    kind: FailureKind,
    reason: String,
}

impl RequestError {
    fn new(kind: FailureKind, reason: impl ToString) -> Self {
        Self { kind, reason: reason.to_string() }
    }
}

/// Sends requests to `target` and records their results until the load is stopped.
pub fn run(shared: &LoadState, target: SocketAddr) {
    let mut connection: Option<TcpStream> = None;
    while !shared.stop.load(Ordering::Relaxed) {
        if connection.as_ref().is_some_and(|stream| !is_open(stream)) {
            connection = None;
            shared.report().closed_by_server += 1;
        }
        let started_at = Instant::now();
        let outcome = request(shared, target, &mut connection);
        let latency = started_at.elapsed();
        let failed = outcome.is_err();
        {
            let mut report = shared.report();
            match outcome {
                Ok(()) => {
                    report.succeeded += 1;
                    report.latencies_us.push(u32::try_from(latency.as_micros()).unwrap_or(u32::MAX));
                }
                Err(RequestError { kind, reason }) => {
                    *report.failed.entry(kind).or_default() += 1;
                    let finished_at = shared.started_at.elapsed();
                    report.last_failure_start =
                        report.last_failure_start.max(Some(finished_at.saturating_sub(latency)));
                    report.failure_window =
                        Some((report.failure_window.map_or(finished_at, |(first, _)| first), finished_at));
                    if report.failure_messages.len() < MAX_FAILURE_MESSAGES {
                        let ms = finished_at.as_millis();
                        report
                            .failure_messages
                            .push(format!("{ms} ms, {target}: {} ({reason}) after {latency:.1?}", kind.label()));
                    }
                }
            }
        }
        shared.completed.fetch_add(1, Ordering::Relaxed);
        if failed {
            connection = None;
        }
        std::thread::sleep(if failed {
            FAILURE_BACKOFF.max(shared.config.think_time)
        } else {
            shared.config.think_time
        });
    }
}

/// Returns true if the server has neither closed the connection nor sent unexpected data.
pub fn is_open(stream: &TcpStream) -> bool {
    let peeked = stream.set_nonblocking(true).and_then(|()| stream.peek(&mut [0]));
    let is_open = matches!(peeked, Err(error) if error.kind() == ErrorKind::WouldBlock);
    is_open && stream.set_nonblocking(false).is_ok()
}

fn request(shared: &LoadState, target: SocketAddr, connection: &mut Option<TcpStream>) -> Result<(), RequestError> {
    let config = &shared.config;
    let mut stream = match connection.take() {
        Some(stream) => stream,
        None => connect(target, config.timeout)?,
    };
    let path = if config.mode == Mode::Slow { "/slow" } else { "/" };
    let close = if config.mode == Mode::KeepAlive { "" } else { "Connection: close\r\n" };
    let head = format!("GET {path} HTTP/1.1\r\nHost: lab\r\n{close}\r\n");
    let deadline = Instant::now() + config.timeout;
    stream.write_all(head.as_bytes()).map_err(|error| RequestError::new(classify(&error), error))?;
    let (head, body) = read_response(&mut stream, deadline)?;
    if !head.starts_with("HTTP/1.1 200 ") || !body.starts_with(config.expected_prefix.as_bytes()) {
        let line = head.lines().next().unwrap_or_default();
        return Err(RequestError::new(
            FailureKind::WrongResponse,
            format!("{line}: {}", String::from_utf8_lossy(&body).trim()),
        ));
    }
    if config.mode == Mode::KeepAlive && !head.to_ascii_lowercase().contains("\r\nconnection: close\r\n") {
        *connection = Some(stream);
    }
    Ok(())
}

fn connect(target: SocketAddr, timeout: Duration) -> Result<TcpStream, RequestError> {
    let stream = TcpStream::connect_timeout(&target, timeout).map_err(|error| {
        let kind = if error.kind() == ErrorKind::TimedOut { FailureKind::TimedOut } else { FailureKind::Connect };
        RequestError::new(kind, error)
    })?;
    let configured = stream.set_nodelay(true).and_then(|()| stream.set_write_timeout(Some(timeout)));
    configured.map_err(|error| RequestError::new(FailureKind::Connect, error))?;
    Ok(stream)
}

/// Reads one response and returns its head, including the blank line, and its body. Without
/// `Content-Length`, the body ends when the connection closes.
fn read_response(stream: &mut TcpStream, deadline: Instant) -> Result<(String, Vec<u8>), RequestError> {
    let mut bytes = Vec::new();
    let mut expected: Option<(usize, Option<usize>)> = None;
    loop {
        if let Some((head, Some(length))) = expected
            && bytes.len() >= head + length
        {
            break;
        }
        let mut buffer = [0; 16 * 1024];
        let count = match read(stream, &mut buffer, deadline) {
            Ok(count) => count,
            Err(error) if bytes.is_empty() || classify(&error) == FailureKind::TimedOut => {
                return Err(RequestError::new(classify(&error), error));
            }
            Err(error) => return Err(RequestError::new(FailureKind::Truncated, error)),
        };
        match (count, expected) {
            (0, Some((_, None))) => break,
            (0, _) if bytes.is_empty() => {
                return Err(RequestError::new(FailureKind::Reset, "connection closed without a response"));
            }
            (0, _) => {
                return Err(RequestError::new(
                    FailureKind::Truncated,
                    format!("connection closed after {} bytes", bytes.len()),
                ));
            }
            (count, _) => bytes.extend(buffer.get(..count).unwrap_or_default()),
        }
        if bytes.len() > MAX_RESPONSE_BYTES {
            return Err(RequestError::new(FailureKind::WrongResponse, "response too large"));
        }
        if expected.is_none()
            && let Some(end) = bytes.windows(4).position(|four| four == b"\r\n\r\n")
        {
            let head = String::from_utf8_lossy(bytes.get(..end + 4).unwrap_or_default()).to_ascii_lowercase();
            let length = head.lines().find_map(|line| line.strip_prefix("content-length:")?.trim().parse().ok());
            expected = Some((end + 4, length));
        }
    }
    let body_start = expected.map_or(0, |(head, _)| head);
    let body = bytes.split_off(body_start.min(bytes.len()));
    Ok((String::from_utf8_lossy(&bytes).into_owned(), body))
}

fn read(stream: &mut TcpStream, buffer: &mut [u8], deadline: Instant) -> io::Result<usize> {
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Err(ErrorKind::TimedOut.into());
        }
        stream.set_read_timeout(Some(remaining))?;
        match stream.read(buffer) {
            // A signal to this process, such as SIGSTOP and SIGCONT, is not a server failure.
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            read => return read,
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

/// Opens a connection for use with [`round_trip`].
pub fn open(target: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    connect(target, timeout).map_err(|error| io::Error::other(error.reason))
}

/// Sends one keep-alive request and reads the response.
pub fn round_trip(stream: &mut TcpStream, timeout: Duration) -> io::Result<()> {
    stream.write_all(b"GET / HTTP/1.1\r\nHost: lab\r\n\r\n")?;
    read_response(stream, Instant::now() + timeout).map(drop).map_err(|error| io::Error::other(error.reason))
}

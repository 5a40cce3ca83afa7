//! Minimal HTTP client for the Unix sockets of engines and agents.
//!
//! It uses HTTP/1.0, so responses are never chunked and end when the connection closes.

use anyhow::{Context, Result, bail};
use serde_json::Value;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a request and returns the response body. A status other than 2xx is an error that includes
/// the body.
pub fn request(socket: &Path, method: &str, path: &str, body: Option<&Value>) -> Result<String> {
    request_with_timeout(DEFAULT_TIMEOUT, socket, method, path, body)
}

/// Like [`request`], with a custom read timeout.
pub fn request_with_timeout(
    timeout: Duration,
    socket: &Path,
    method: &str,
    path: &str,
    body: Option<&Value>,
) -> Result<String> {
    let (status, response) = round_trip(timeout, socket, method, path, body)
        .with_context(|| format!("{method} {path} at {}", socket.display()))?;
    if !(200..300).contains(&status) {
        bail!("{method} {path}: {status} {}", response.trim());
    }
    Ok(response)
}

/// Like [`request`], but parses the body as JSON. An empty body becomes `Null`.
pub fn request_json(socket: &Path, method: &str, path: &str, body: Option<&Value>) -> Result<Value> {
    request_json_with_timeout(DEFAULT_TIMEOUT, socket, method, path, body)
}

/// Like [`request_json`], with a custom read timeout.
pub fn request_json_with_timeout(
    timeout: Duration,
    socket: &Path,
    method: &str,
    path: &str,
    body: Option<&Value>,
) -> Result<Value> {
    let response = request_with_timeout(timeout, socket, method, path, body)?;
    if response.trim().is_empty() { Ok(Value::Null) } else { Ok(serde_json::from_str(&response)?) }
}

fn round_trip(
    timeout: Duration,
    socket: &Path,
    method: &str,
    path: &str,
    body: Option<&Value>,
) -> Result<(u16, String)> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(timeout))?;
    let body = body.map(Value::to_string).unwrap_or_default();
    let head = format!(
        "{method} {path} HTTP/1.0\r\nHost: lab\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all(format!("{head}{body}").as_bytes())?;
    let mut response = Vec::new();
    stream.read_to_end(&mut response)?;
    let response = String::from_utf8_lossy(&response);
    let (head, body) = response.split_once("\r\n\r\n").context("incomplete HTTP response")?;
    let status = head
        .split_whitespace()
        .nth(1)
        .and_then(|code| code.parse().ok())
        .context("the HTTP response has no status code")?;
    Ok((status, body.to_owned()))
}

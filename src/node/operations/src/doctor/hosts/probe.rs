//! Requests to the HTTP port of a host, as a CA sends them.

use crate::engine_proxy::{empty_request, send_on};
use http_body_util::{BodyExt, Limited};
use hyper::http::{HeaderValue, Method, StatusCode, header};
use peer_model::https::host::HostName;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The token of the challenge. The edge answers every token of 22 to 128 base64url characters.
pub(super) const TOKEN: &str = "peer-doctor-checks-this-host";
/// Timeout for a connection, and for a response.
pub(super) const TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum size of a response's body that is read.
const MAX_BODY_BYTES: usize = 1_024;

/// Why a request failed. It is displayed as a clause whose subject is the port.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    /// No connection was established, for this reason.
    Unreachable(String),
    /// The server sent no valid HTTP response in time.
    NoResponse,
    /// The response is not the one that the edge sends.
    OtherServer { status: u16 },
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreachable(reason) => write!(f, "cannot be reached from this node ({reason})"),
            Self::NoResponse => f.write_str("accepts connections, but sends no HTTP response"),
            Self::OtherServer { status } => write!(
                f,
                "is served by another server, which answers the CA's challenge wrongly (status \
                 {status})"
            ),
        }
    }
}

pub(super) async fn connect(endpoint: SocketAddr) -> Result<TcpStream, Fault> {
    match timeout(TIMEOUT, TcpStream::connect(endpoint)).await {
        Ok(result) => result.map_err(|error| Fault::Unreachable(error.kind().to_string())),
        Err(_) => Err(Fault::Unreachable("timed out".to_owned())),
    }
}

/// Requests an HTTP-01 challenge for `host`, and compares the response with that of the edge.
pub(super) async fn challenge(
    endpoint: SocketAddr,
    host: &HostName,
    thumbprint: &str,
) -> Result<(), Fault> {
    let stream = connect(endpoint).await?;
    let expected = format!("{TOKEN}.{thumbprint}");

    let result = timeout(TIMEOUT, compare_response(stream, host, &expected)).await;
    result.unwrap_or(Err(Fault::NoResponse))
}

async fn compare_response(stream: TcpStream, host: &HostName, expected: &str) -> Result<(), Fault> {
    let path = format!("/.well-known/acme-challenge/{TOKEN}");
    let mut request = empty_request(Method::GET, &path);
    // Every host name is a valid header value.
    if let Ok(value) = HeaderValue::from_str(host.as_str()) {
        request.headers_mut().insert(header::HOST, value);
    }

    let sending = send_on(stream, request);
    let response = sending.await.map_err(|_| Fault::NoResponse)?;
    let status = response.status();
    let mismatch = Fault::OtherServer {
        status: status.as_u16(),
    };
    if status != StatusCode::OK {
        return Err(mismatch);
    }

    let body = Limited::new(response.into_body(), MAX_BODY_BYTES);
    let Ok(body) = body.collect().await else {
        return Err(mismatch);
    };
    if body.to_bytes().trim_ascii_end() != expected.as_bytes() {
        return Err(mismatch);
    }
    Ok(())
}

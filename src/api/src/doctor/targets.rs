//! The check that the targets of routes respond in their route's protocol.
//!
//! A task is ready once its target accepts connections. If that port expects TLS, or belongs to a
//! database, the route then responds to every request with 502.
//!
//! Each node sends one `OPTIONS` request, or the preface of HTTP/2, to one of its own tasks for
//! each target. A target that sends nothing in time is not reported, because it may only be busy.

use super::hosts::run_bounded;
use peer_api_types::{Check, Finding};
use peer_core::view::LocalRouteTarget;
use peer_model::spec::AppProtocol;
use std::io::ErrorKind;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Time limit for one target.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of findings, so that they do not displace the node's other findings.
const MAX_FINDINGS: usize = 8;
/// The number of bytes that identify the protocol of a response.
const PREFIX_BYTES: usize = 5;
/// A client's connection preface with an empty `SETTINGS` frame. See RFC 9113, section 3.4.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// What a target does in response to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Response {
    Http1,
    Http2,
    Tls,
    /// It sends bytes of another protocol.
    Other,
    /// It closes or resets the connection without a response.
    Closed,
}

impl Response {
    fn from_prefix(prefix: [u8; PREFIX_BYTES]) -> Self {
        const TLS_ALERT: u8 = 21;
        const TLS_MAJOR_VERSION: u8 = 3;
        const HTTP2_SETTINGS: u8 = 4;
        const HTTP2_GOAWAY: u8 = 7;

        match prefix {
            [b'H', b'T', b'T', b'P', b'/'] => Self::Http1,
            [TLS_ALERT, TLS_MAJOR_VERSION, ..] => Self::Tls,
            // A frame starts with three bytes of length, its type and its flags.
            [0, _, _, HTTP2_SETTINGS | HTTP2_GOAWAY, _] => Self::Http2,
            _ => Self::Other,
        }
    }
}

/// Returns a warning for each target that does not respond in its route's protocol. It takes at
/// most 10 s.
pub(super) async fn check(targets: Vec<LocalRouteTarget>) -> Vec<Finding> {
    let mut jobs = Vec::new();
    for target in targets {
        jobs.push(async move {
            let response = timeout(TIMEOUT, request(&target)).await.ok()??;
            finding(&target, response)
        });
    }

    let mut findings: Vec<Finding> = run_bounded(jobs).await.into_iter().flatten().collect();
    findings.sort();
    findings.truncate(MAX_FINDINGS);
    findings
}

/// Returns `None` if the target accepts no connection. A condition reports that.
async fn request(target: &LocalRouteTarget) -> Option<Response> {
    let mut stream = TcpStream::connect(target.address).await.ok()?;

    // A server that closes at once fails this write, but may have sent a response before.
    let _ = stream.write_all(&request_bytes(target)).await;

    let mut prefix = [0; PREFIX_BYTES];
    match stream.read_exact(&mut prefix).await {
        Ok(_) => Some(Response::from_prefix(prefix)),
        Err(error) => match error.kind() {
            ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => Some(Response::Closed),
            _ => None,
        },
    }
}

fn request_bytes(target: &LocalRouteTarget) -> Vec<u8> {
    if target.protocol == AppProtocol::H2c {
        return HTTP2_PREFACE.to_vec();
    }

    // Some servers close the connection if they do not serve the host.
    let host = target.route.host.as_str().replace('*', "www");
    let request = format!(
        "OPTIONS / HTTP/1.1\r\nHost: {host}\r\nUser-Agent: peer-doctor\r\nConnection: close\r\n\r\n"
    );
    request.into_bytes()
}

/// Returns the finding for a response, unless the response is in the route's protocol.
fn finding(target: &LocalRouteTarget, response: Response) -> Option<Finding> {
    const USE_PLAIN_PORT: &str = "set `target` to the container's plain HTTP port, or publish the \
                                  port instead of routing to it";
    let is_h2c = target.protocol == AppProtocol::H2c;

    let (problem, fix) = match response {
        Response::Http1 if !is_h2c => return None,
        Response::Http2 if is_h2c => return None,
        Response::Http1 => ("serves only HTTP/1", "remove `protocol=h2c` from the route"),
        Response::Http2 => ("serves only HTTP/2", "add `protocol=h2c` to the route"),
        Response::Tls => ("expects TLS", USE_PLAIN_PORT),
        Response::Other => ("does not respond with HTTP", USE_PLAIN_PORT),
        Response::Closed => (
            "closes the connection without a response, as a port that expects TLS may",
            USE_PLAIN_PORT,
        ),
    };

    let text = format!(
        "the route for {} leads to port {} of service {}, which {problem}",
        target.route,
        target.address.port(),
        target.service_name
    );
    Some(Finding::warning(Check::Routes, text, fix))
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::spec::Route;
    use std::net::{Ipv4Addr, SocketAddr};
    use tokio::net::TcpListener;

    const HTTP1_RESPONSE: &[u8] = b"HTTP/1.0 501 Not Implemented\r\n\r\n";
    const HTTP2_SETTINGS: &[u8] = b"\0\0\0\x04\0\0\0\0\0";
    const TLS_ALERT: &[u8] = b"\x15\x03\x03\0\x02\x02\x32";

    /// Starts a server that reads one request, sends `response` and closes the connection.
    async fn start_server(response: &'static [u8]) -> SocketAddr {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();

        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert_ne!(stream.read(&mut [0; 1024]).await.unwrap(), 0);
            stream.write_all(response).await.unwrap();
        });
        address
    }

    fn target(protocol: AppProtocol, address: SocketAddr) -> LocalRouteTarget {
        LocalRouteTarget {
            service_name: "web".to_owned(),
            route: Route::parse("host=a.test,target=1").unwrap().address(),
            protocol,
            address,
        }
    }

    async fn check_server(protocol: AppProtocol, response: &'static [u8]) -> Vec<Finding> {
        check(vec![target(protocol, start_server(response).await)]).await
    }

    #[tokio::test]
    async fn response_in_the_protocol_of_the_route_is_not_reported() {
        assert_eq!(check_server(AppProtocol::Http, HTTP1_RESPONSE).await, []);
        assert_eq!(check_server(AppProtocol::H2c, HTTP2_SETTINGS).await, []);
    }

    #[tokio::test]
    async fn response_in_another_protocol_is_reported_with_its_cause() {
        let cases: [(AppProtocol, &[u8], &str); 6] = [
            (AppProtocol::Http, TLS_ALERT, "which expects TLS"),
            (AppProtocol::H2c, TLS_ALERT, "which expects TLS"),
            (AppProtocol::Http, HTTP2_SETTINGS, "only HTTP/2"),
            (AppProtocol::H2c, HTTP1_RESPONSE, "only HTTP/1"),
            (AppProtocol::Http, b"-ERR unknown\r\n", "not respond with"),
            (AppProtocol::Http, b"", "closes the connection"),
        ];

        for (protocol, response, expected) in cases {
            let findings = check_server(protocol, response).await;
            assert!(findings[0].problem.contains(expected), "{findings:?}");
        }
    }

    #[tokio::test]
    async fn target_that_sends_nothing_in_time_is_not_reported() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let silent = target(AppProtocol::Http, listener.local_addr().unwrap());

        assert_eq!(check(vec![silent]).await, []);
    }
}

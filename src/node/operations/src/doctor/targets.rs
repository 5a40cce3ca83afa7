//! The check that the targets of routes respond in their route's protocol.
//!
//! A task is ready once its target accepts connections. If that port expects TLS, or belongs to a
//! database, every request of the route then fails.
//!
//! Each node sends one `OPTIONS` request, or the preface of HTTP/2, to one of its own tasks for
//! each target. A target that sends nothing in time is not reported, because it may only be busy.
//! nginx, Apache and Go reject plain HTTP on a TLS port with status 400, and other servers close
//! the connection. Only after such a response does the check also start a TLS handshake.

use super::hosts::run_bounded;
use peer_api_types::{Check, Finding};
use peer_core::view::LocalRouteTarget;
use peer_model::spec::AppProtocol;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Time limit for one connection.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of listed targets, so that they do not displace the node's other findings.
const MAX_FINDINGS: usize = 8;
/// The number of bytes that identify the protocol of a response.
const PREFIX_BYTES: usize = 5;
/// A client's connection preface with an empty `SETTINGS` frame. See RFC 9113, section 3.4.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// A TLS record with an empty `ClientHello`, to which a TLS server responds with an alert.
const EMPTY_CLIENT_HELLO: &[u8] = b"\x16\x03\x01\0\x04\x01\0\0\0";

/// What a target does in response to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Response {
    /// It responds in HTTP/1 with another status than 400.
    Http1,
    /// It responds in HTTP/1 with status 400.
    BadRequest,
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
    let target_count = targets.len();
    let mut jobs = Vec::new();
    for target in targets {
        jobs.push(async move {
            let response = examine(&target).await?;
            finding(&target, response)
        });
    }

    summarize(run_bounded(jobs).await, target_count)
}

/// Returns the first findings, and says what they omit. `results` has one entry for each of the
/// `target_count` targets whose check has ended in time.
fn summarize(results: Vec<Option<Finding>>, target_count: usize) -> Vec<Finding> {
    let has_unchecked_targets = results.len() < target_count;
    let mut findings: Vec<Finding> = results.into_iter().flatten().collect();
    findings.sort();

    if findings.len() > MAX_FINDINGS {
        findings.truncate(MAX_FINDINGS);
        findings.push(Finding::warning(
            Check::Routes,
            "further targets of routes have problems that are not listed",
            "fix the listed problems, and run `peer doctor` again",
        ));
    }

    if has_unchecked_targets {
        findings.push(Finding::warning(
            Check::Routes,
            "some targets of routes were not checked within the time limit",
            "check with `curl` that the routes respond, and run `peer doctor` again",
        ));
    }

    findings
}

/// Returns the response that identifies the target's protocol best, if there is any.
async fn examine(target: &LocalRouteTarget) -> Option<Response> {
    let response = send(target.address, &request_bytes(target)).await?;
    if !matches!(response, Response::BadRequest | Response::Closed) {
        return Some(response);
    }

    match send(target.address, EMPTY_CLIENT_HELLO).await {
        Some(Response::Tls) => Some(Response::Tls),
        _ => Some(response),
    }
}

/// Returns `None` after a timeout, or if the port is closed, which a condition reports.
async fn send(address: SocketAddr, request: &[u8]) -> Option<Response> {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;

        // A server that closes at once fails this write, but may have sent a response before.
        let _ = stream.write_all(request).await;
        read_response(&mut stream).await
    };

    match timeout(TIMEOUT, exchange).await.ok()? {
        Ok(response) => Some(response),
        Err(error) => match error.kind() {
            ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => Some(Response::Closed),
            _ => None,
        },
    }
}

async fn read_response(stream: &mut TcpStream) -> io::Result<Response> {
    let mut prefix = [0; PREFIX_BYTES];
    stream.read_exact(&mut prefix).await?;

    let response = Response::from_prefix(prefix);
    if response != Response::Http1 {
        return Ok(response);
    }

    let mut version_and_status = [0; "1.1 400".len()];
    stream.read_exact(&mut version_and_status).await?;
    if version_and_status.ends_with(b"400") {
        return Ok(Response::BadRequest);
    }
    Ok(Response::Http1)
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
        Response::Http1 | Response::BadRequest if !is_h2c => return None,
        Response::Http2 if is_h2c => return None,
        Response::Http1 | Response::BadRequest => {
            ("serves only HTTP/1", "remove `protocol=h2c` from the route")
        }
        Response::Http2 => ("serves only HTTP/2", "add `protocol=h2c` to the route"),
        Response::Tls => ("expects TLS", USE_PLAIN_PORT),
        Response::Other => ("does not respond with HTTP", USE_PLAIN_PORT),
        Response::Closed if is_h2c => (
            "closes a connection in HTTP/2",
            "remove `protocol=h2c` from the route, unless the server supports HTTP/2 without TLS",
        ),
        Response::Closed => ("closes the connection without a response", USE_PLAIN_PORT),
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
    const BAD_REQUEST: &[u8] = b"HTTP/1.1 400 Bad Request\r\n\r\n";
    const HTTP2_SETTINGS: &[u8] = b"\0\0\0\x04\0\0\0\0\0";
    const TLS_ALERT: &[u8] = b"\x15\x03\x03\0\x02\x02\x32";

    /// Starts a server that sends the next of `responses` after the request of each connection.
    async fn start_server(responses: &[&'static [u8]]) -> SocketAddr {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();

        let responses = responses.to_vec();
        tokio::spawn(async move {
            for response in responses {
                let (mut stream, _) = listener.accept().await.unwrap();
                assert_ne!(stream.read(&mut [0; 1024]).await.unwrap(), 0);
                stream.write_all(response).await.unwrap();
            }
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
        check(vec![target(
            protocol,
            start_server(&[response, response]).await,
        )])
        .await
    }

    #[tokio::test]
    async fn response_in_the_protocol_of_the_route_is_not_reported() {
        assert_eq!(check_server(AppProtocol::Http, HTTP1_RESPONSE).await, []);
        assert_eq!(check_server(AppProtocol::Http, BAD_REQUEST).await, []);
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
    async fn tls_port_that_rejects_the_request_without_an_alert_is_recognized() {
        for rejection in [BAD_REQUEST, b""] {
            let address = start_server(&[rejection, TLS_ALERT]).await;

            let findings = check(vec![target(AppProtocol::Http, address)]).await;

            assert!(findings[0].problem.ends_with("expects TLS"), "{findings:?}");
        }
    }

    #[test]
    fn summary_reports_omitted_and_unchecked_targets() {
        let problem = Some(Finding::warning(Check::Routes, "problem", "fix"));

        let complete = summarize(vec![problem.clone(); MAX_FINDINGS], MAX_FINDINGS);
        assert_eq!(complete.len(), MAX_FINDINGS);

        let truncated = summarize(vec![problem; 20], 20);
        assert_eq!(truncated.len(), MAX_FINDINGS + 1);
        assert!(truncated[MAX_FINDINGS].problem.contains("not listed"));

        let unchecked = summarize(vec![None], 2);
        assert!(unchecked[0].problem.contains("not checked"));
    }

    #[tokio::test]
    async fn target_that_sends_nothing_in_time_is_not_reported() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let silent = target(AppProtocol::Http, listener.local_addr().unwrap());

        assert_eq!(check(vec![silent]).await, []);
    }
}

//! Tests of HTTP-aware ports with ambiguous requests, and with slow or hostile clients.
//!
//! The tests of timeouts use real sockets and a paused clock.

use super::super::tests::{LOCALHOST, Mesh, free_port, within};
use super::stall::STALL_TIMEOUT;
use super::tests::{Client, http_table, server};
use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, interval, timeout};

const GET: &str = "GET / HTTP/1.1\r\nHost: shop\r\n\r\n";
const UPGRADE: &str =
    "GET / HTTP/1.1\r\nHost: shop\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n";
const UPLOAD: &str = "POST / HTTP/1.1\r\nHost: shop\r\nContent-Length: 100\r\n\r\n";
/// The head of a response whose body ends when the connection closes.
const OK: &str = "HTTP/1.1 200 OK\r\n\r\n";
const SWITCHING: &str =
    "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n";

/// An HTTP-aware port. The test acts as its replica.
struct Proxy {
    port: u16,
    /// The connections to the replica, after their request head.
    requests: mpsc::UnboundedReceiver<TcpStream>,
    _mesh: Mesh,
}

impl Proxy {
    async fn start() -> Self {
        // A paused clock jumps to the next timer whenever all tasks wait, even for a socket. This
        // timer keeps the jumps short.
        tokio::spawn(async {
            let mut ticks = interval(Duration::from_millis(10));
            loop {
                ticks.tick().await;
            }
        });

        let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
        let target = listener.local_addr().unwrap().port();
        let (sender, requests) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                stream.set_nodelay(true).unwrap();
                read_head(&mut stream).await;
                let _ = sender.send(stream);
            }
        });

        let port = free_port();
        let mut mesh = Mesh::start();
        mesh.activate(1, http_table(port, &[target])).await;
        Self {
            port,
            requests,
            _mesh: mesh,
        }
    }

    /// Sends `response` for the next request, and returns the replica's end of the connection.
    async fn respond(&mut self, response: &str) -> TcpStream {
        let mut replica = within("a request", self.requests.recv()).await.unwrap();
        replica.write_all(response.as_bytes()).await.unwrap();
        replica
    }
}

pub(super) async fn send(port: u16, request: &str) -> TcpStream {
    let mut client = TcpStream::connect((LOCALHOST, port)).await.unwrap();
    client.set_nodelay(true).unwrap();
    client.write_all(request.as_bytes()).await.unwrap();
    client
}

pub(super) async fn read_head(stream: &mut TcpStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(within("a head", stream.read_u8()).await.unwrap());
    }
    String::from_utf8(head).unwrap()
}

async fn read_status(stream: &mut TcpStream) -> u16 {
    let head = read_head(stream).await;
    head.split(' ').nth(1).unwrap().parse().unwrap()
}

async fn write_until_closed(mut stream: TcpStream) {
    while stream.write_all(&[b'x'; 16 * 1024]).await.is_ok() {}
}

/// Checks that `closed` completes after the stall timeout, and not before.
async fn expect_stall_timeout<T>(closed: impl Future<Output = T>) -> T {
    let started = Instant::now();
    let result = timeout(2 * STALL_TIMEOUT, closed).await;

    let elapsed = started.elapsed();
    assert!(elapsed > STALL_TIMEOUT * 9 / 10, "closed after {elapsed:?}");
    result.expect("the stalled transfer is still open")
}

/// An h2c client that sends no request bodies.
struct H2Client(http2::SendRequest<Empty<Bytes>>);

impl H2Client {
    async fn connect(port: u16, stream_window: u32) -> Self {
        let stream = send(port, "").await;
        let (sender, connection) = http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(stream_window)
            .handshake(TokioIo::new(stream))
            .await
            .unwrap();
        tokio::spawn(connection);
        Self(sender)
    }

    async fn get(&self, headers: &[(&str, &str)]) -> hyper::Result<Response<Incoming>> {
        let mut request = Request::get("http://shop/");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }

        let request = request.body(Empty::new()).unwrap();
        within("a response", self.0.clone().send_request(request)).await
    }
}

#[tokio::test]
async fn ambiguous_http1_request_is_refused() {
    let replica = server("a").await;
    let port = free_port();
    let mut mesh = Mesh::start();
    mesh.activate(1, http_table(port, &[replica.port])).await;

    for (head, expected) in [
        ("GET / HTTP/1.1\nHost: a\nHost: b", 400),
        ("GET / HTTP/1.1\nHost: a\nhost: a", 400),
        ("GET / HTTP/1.0\nHost: a\nHost: b", 400),
        ("GET http://a/ HTTP/1.1\nHost: a\nHost: b", 400),
        ("GET / HTTP/1.1", 400),
        ("GET http://a/ HTTP/1.1", 400),
        ("GET / HTTP/1.1\nHost: a,b", 400),
        ("GET / HTTP/1.1\nHost: user@a", 400),
        ("GET / HTTP/1.1\nHost: a:port", 400),
        ("GET ftp://a/ HTTP/1.1\nHost: a", 400),
        ("GET * HTTP/1.1\nHost: a", 400),
        ("PUT / HTTP/1.1\nHost: a\nTransfer-Encoding: gzip", 400),
        (
            "PUT / HTTP/1.1\nHost: a\nTransfer-Encoding: gzip, chunked",
            501,
        ),
        (
            "PUT / HTTP/1.1\nHost: a\nTransfer-Encoding: chunked, chunked",
            501,
        ),
        (
            "PUT / HTTP/1.1\nHost: a\nTransfer-Encoding: br\nTransfer-Encoding: chunked",
            501,
        ),
        ("PUT / HTTP/1.1\nHost: a\nTransfer-Encoding: Chunked", 200),
        ("GET / HTTP/1.0", 200),
        ("GET / HTTP/1.1\nHost: [::1]:80", 200),
        ("GET / HTTP/1.1\nHost: my_stack.web:8080", 200),
        ("OPTIONS * HTTP/1.1\nHost: a", 200),
    ] {
        let body = if head.starts_with("PUT") { "0\n\n" } else { "" };
        let request = format!("{head}\n\n{body}").replace('\n', "\r\n");

        let mut client = send(port, &request).await;
        assert_eq!(read_status(&mut client).await, expected, "{head}");
    }
}

#[tokio::test]
async fn ambiguous_h2_request_is_refused() {
    let replica = server("a").await;
    let port = free_port();
    let mut mesh = Mesh::start();
    mesh.activate(1, http_table(port, &[replica.port])).await;
    let client = H2Client::connect(port, 65_535).await;

    for (headers, expected) in [
        (&[("host", "other")][..], 400),
        (&[("host", "shop"), ("host", "shop")], 400),
        (&[("x-padded", " value")], 400),
        (&[("host", "SHOP:80")], 200),
    ] {
        let response = client.get(headers).await.unwrap();
        assert_eq!(response.status(), expected, "{headers:?}");
    }
}

#[tokio::test]
async fn own_response_to_h2_head_request_has_no_body() {
    let proxy = Proxy::start().await;
    let mut client = H2Client::connect(proxy.port, 65_535).await;

    let request = Request::head("http://shop/").header("host", "other");
    let response = client.0.send_request(request.body(Empty::new()).unwrap());
    let response = within("a response", response).await.unwrap();
    assert_eq!(response.status(), StatusCode::BAD_REQUEST);

    let body = within("the body", response.into_body().collect()).await;
    assert!(body.unwrap().to_bytes().is_empty());
}

#[tokio::test]
async fn client_connection_outlives_response_of_http_10_replica() {
    let mut proxy = Proxy::start().await;
    let mut client = send(proxy.port, GET).await;
    drop(proxy.respond("HTTP/1.0 200 OK\r\n\r\nhello").await);

    let head = read_head(&mut client).await;
    assert!(head.starts_with("HTTP/1.1 200"), "{head}");
    assert_eq!(read_head(&mut client).await, "5\r\nhello\r\n0\r\n\r\n");

    client.write_all(GET.as_bytes()).await.unwrap();
    let _replica = proxy.respond(OK).await;
    assert_eq!(read_status(&mut client).await, 200);
}

#[tokio::test]
async fn response_with_unsupported_coding_becomes_bad_gateway() {
    let mut proxy = Proxy::start().await;
    let mut client = send(proxy.port, GET).await;

    let response = "HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n1\r\nx\r\n0\r\n\r\n";
    let _replica = proxy.respond(response).await;
    assert_eq!(read_status(&mut client).await, 502);
}

#[tokio::test(start_paused = true)]
async fn unread_download_or_websocket_is_closed_after_stall_timeout() {
    let mut proxy = Proxy::start().await;

    for (request, response) in [(GET, OK), (UPGRADE, SWITCHING)] {
        let _client = send(proxy.port, request).await;
        let replica = proxy.respond(response).await;
        expect_stall_timeout(write_until_closed(replica)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn incomplete_upload_is_closed_after_stall_timeout() {
    let mut proxy = Proxy::start().await;
    let _client = send(proxy.port, UPLOAD).await;
    let mut replica = proxy.respond("").await;

    let _ = expect_stall_timeout(replica.read_to_end(&mut Vec::new())).await;
}

#[tokio::test(start_paused = true)]
async fn stream_without_window_is_reset_and_its_connection_survives() {
    let mut proxy = Proxy::start().await;
    let client = H2Client::connect(proxy.port, 0).await;

    let small = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\nhi";
    let (response, _replica) = tokio::join!(client.get(&[]), proxy.respond(small));
    let body = response.unwrap().into_body();
    expect_stall_timeout(body.collect()).await.unwrap_err();

    let (response, _replica) = tokio::join!(client.get(&[]), proxy.respond(small));
    assert_eq!(response.unwrap().status(), StatusCode::OK);
}

#[tokio::test(start_paused = true)]
async fn idle_streams_outlive_stall_timeout() {
    let mut proxy = Proxy::start().await;
    let streaming_rpc = "POST / HTTP/1.1\r\nHost: shop\r\nContent-Type: application/grpc\r\n\
                         Transfer-Encoding: chunked\r\n\r\n";

    // An event stream, a WebSocket, a long poll, and an RPC whose client pauses.
    let mut streams = Vec::new();
    for (request, response) in [
        (GET, OK),
        (UPGRADE, SWITCHING),
        (GET, ""),
        (streaming_rpc, ""),
    ] {
        let mut client = send(proxy.port, request).await;
        let replica = proxy.respond(response).await;
        if !response.is_empty() {
            read_head(&mut client).await;
        }
        streams.push((client, replica));
    }

    let reads = streams
        .iter_mut()
        .map(|(client, _)| Box::pin(client.read_u8()));
    let first_event = futures_util::future::select_all(reads);
    assert!(timeout(3 * STALL_TIMEOUT, first_event).await.is_err());

    for (client, replica) in &mut streams {
        replica.write_all(OK.as_bytes()).await.unwrap();
        assert!(read_head(client).await.contains("200 OK"));
    }
}

#[tokio::test(start_paused = true)]
async fn slow_upload_outlives_stall_timeout() {
    let mut proxy = Proxy::start().await;
    let mut client = send(proxy.port, UPLOAD).await;
    let mut replica = proxy.respond("").await;

    let mut pace = interval(STALL_TIMEOUT / 2);
    for byte in 0..6 {
        pace.tick().await;
        client.write_u8(byte).await.unwrap();
        assert_eq!(within("a byte", replica.read_u8()).await.unwrap(), byte);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_download_outlives_stall_timeout() {
    let mut proxy = Proxy::start().await;
    let client = H2Client::connect(proxy.port, 100).await;
    let (response, replica) = tokio::join!(client.get(&[]), proxy.respond(OK));
    let mut body = response.unwrap().into_body();
    tokio::spawn(write_until_closed(replica));

    let mut pace = interval(STALL_TIMEOUT / 2);
    for _ in 0..8 {
        pace.tick().await;
        within("a frame", body.frame()).await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn port_with_unread_responses_sheds_load_and_other_port_serves() {
    let replica = server("a").await;
    let attacked = free_port();
    let other = free_port();
    let mut routes = (*http_table(attacked, &[replica.port])).clone();
    let other_routes = http_table(other, &[replica.port]);
    routes.ports.extend(other_routes.ports.clone());
    routes.options.extend(other_routes.options.clone());
    let mut mesh = Mesh::start();
    mesh.activate(1, Arc::new(routes)).await;

    // The replica echoes the header, so each request holds it three times.
    let padding = "x".repeat(60_000);
    let headers = [("x-padding", padding.as_str())];
    let mut clients = Vec::new();
    let mut unread = Vec::new();
    loop {
        assert!(unread.len() < 1_024, "the port admits every request");

        let client = H2Client::connect(attacked, 0).await;
        let responses = join_all((0..32).map(|_| client.get(&headers))).await;
        unread.extend(responses.into_iter().flatten());
        clients.push(client);

        // Which of the two comes first depends on when the periodic checks run.
        let is_refused = unread.iter().any(|response| response.status() == 503);
        let is_evicted = clients.iter().any(|client| client.0.is_closed());
        if is_refused || is_evicted {
            break;
        }
    }

    Client::connect(other).await.get("/").await;
}

#[tokio::test]
async fn connection_is_closed_when_client_cancels_many_requests() {
    let mut proxy = Proxy::start().await;
    let client = H2Client::connect(proxy.port, 65_535).await;

    let mut forwarded = 0;
    while !client.0.is_closed() {
        assert!(forwarded < 1_000, "the proxy forwards every request");

        // Cancel each request once it has reached the replica.
        let replica = tokio::select! {
            _refused = client.get(&[]) => continue,
            replica = proxy.requests.recv() => replica,
        };
        forwarded += 1;
        let _ = within("the cancellation", replica.unwrap().read_u8()).await;
    }

    assert!(forwarded > 100, "closed after {forwarded} requests");
}

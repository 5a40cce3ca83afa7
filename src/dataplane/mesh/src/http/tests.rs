//! Tests of HTTP-aware ports over loopback, with real clients and both healthy and faulty replicas.

use super::super::DataPlane;
use super::super::tests::{LOCALHOST, Mesh, free_port, table, within};
use bytes::Bytes;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::{http1, http2};
use hyper::header::HeaderMap;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use peer_model::ids::TaskId;
use peer_model::spec::{AppProtocol, PortOptions, Protocol};
use peer_routing::MeshEvent;
use peer_routing::RouteTable;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::sync::{CancellationToken, DropGuard};

type TextBody = Full<Bytes>;

/// A replica that responds with its name and the request's version, method, path and headers. A
/// request for `/held` blocks until `release` is cancelled.
pub struct Server {
    pub port: u16,
    /// Number of open connections.
    open: watch::Receiver<usize>,
    release: CancellationToken,
    /// True once a request for `/held` has arrived.
    is_blocked: watch::Receiver<bool>,
    /// Stops the server and closes all its connections when dropped.
    _alive: DropGuard,
}

pub async fn server(name: &'static str) -> Server {
    let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let (counter, open) = watch::channel(0);
    let (set_blocked, is_blocked) = watch::channel(false);
    let release = CancellationToken::new();
    let alive = CancellationToken::new();
    let released = release.clone();
    let stopped = alive.clone();
    let serve = async move {
        while let Ok((stream, _)) = listener.accept().await {
            let counter = counter.clone();
            let set_blocked = set_blocked.clone();
            let released = released.clone();
            let stopped = stopped.clone();
            tokio::spawn(async move {
                counter.send_modify(|open| *open += 1);
                let service = service_fn(|request: Request<Incoming>| {
                    let set_blocked = set_blocked.clone();
                    let released = released.clone();
                    async move {
                        if request.uri().path() == "/held" {
                            set_blocked.send_replace(true);
                            released.cancelled().await;
                        }
                        Ok::<_, !>(echo_request(name, request).await)
                    }
                });
                let server = auto::Builder::new(TokioExecutor::new());
                tokio::select! {
                    _ = server.serve_connection(TokioIo::new(stream), service) => {}
                    () = stopped.cancelled() => {}
                }
                counter.send_modify(|open| *open -= 1);
            });
        }
    };
    let stopped = alive.clone();
    tokio::spawn(async move {
        tokio::select! {
            () = serve => {}
            () = stopped.cancelled() => {}
        }
    });
    Server {
        port,
        open,
        release,
        is_blocked,
        _alive: alive.drop_guard(),
    }
}

async fn echo_request(
    name: &str,
    request: Request<Incoming>,
) -> Response<http_body_util::combinators::BoxBody<Bytes, !>> {
    let (parts, body) = request.into_parts();
    let body = body.collect().await.unwrap_or_default();
    let request_trailers = body.trailers().cloned().unwrap_or_default();
    let body = body.to_bytes();
    let mut text = format!(
        "{name} {:?} {} {} {}\n",
        parts.version,
        parts.method,
        parts.uri.path(),
        body.len()
    );
    for (key, value) in parts.headers.iter().chain(&request_trailers) {
        text.push_str(&format!("{key}: {}\n", value.to_str().unwrap()));
    }
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", "0".parse().unwrap());
    let frames = [
        Ok(Frame::data(Bytes::from(text))),
        Ok(Frame::trailers(trailers)),
    ];
    let stream = StreamBody::new(futures_util::stream::iter(frames));
    Response::builder()
        .header("trailer", "grpc-status")
        .body(BodyExt::boxed(stream))
        .unwrap()
}

/// Starts a replica that closes each connection after the first read. Returns its port and a count
/// of the closed connections.
pub async fn start_closing_server() -> (u16, Arc<AtomicUsize>) {
    let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let count = Arc::new(AtomicUsize::new(0));
    let counter = count.clone();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.read(&mut [0; 1024]).await;
            counter.fetch_add(1, Ordering::Relaxed);
        }
    });
    (port, count)
}

pub fn table_with_protocol(
    protocol: AppProtocol,
    published: u16,
    targets: &[u16],
) -> Arc<RouteTable> {
    let mut table = (*table(published, targets)).clone();
    let options = PortOptions {
        protocol,
        ..PortOptions::default()
    };
    table.options = BTreeMap::from([((Protocol::Tcp, published), options)]).into();
    Arc::new(table)
}

pub fn http_table(published: u16, targets: &[u16]) -> Arc<RouteTable> {
    table_with_protocol(AppProtocol::Http, published, targets)
}

pub struct Client(http1::SendRequest<TextBody>);

impl Client {
    pub async fn connect(port: u16) -> Self {
        let stream = TcpStream::connect((LOCALHOST, port)).await.unwrap();
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.unwrap();
        tokio::spawn(connection.with_upgrades());
        Self(sender)
    }

    pub async fn send(&mut self, request: Request<TextBody>) -> (StatusCode, HeaderMap, String) {
        let exchange = async {
            self.0.ready().await.unwrap();
            let (head, body) = self.0.send_request(request).await.unwrap().into_parts();
            let body = body.collect().await.unwrap().to_bytes();
            (
                head.status,
                head.headers,
                String::from_utf8(body.into()).unwrap(),
            )
        };
        within("a response through the mesh", exchange).await
    }

    pub async fn get(&mut self, path: &str) -> String {
        let (status, _, text) = self.send(request("GET", path, "")).await;
        assert_eq!(status, StatusCode::OK, "{text}");
        text
    }
}

pub fn request(method: &str, path: &str, body: &'static str) -> Request<TextBody> {
    Request::builder()
        .method(method)
        .uri(path)
        .header("host", "shop")
        .body(Full::new(Bytes::from(body)))
        .unwrap()
}

fn replica_name(text: &str) -> &str {
    text.split(' ').next().unwrap()
}

#[tokio::test]
async fn requests_are_balanced_and_client_connection_survives_deregistration() {
    let a = server("a").await;
    let b = server("b").await;
    let port = free_port();
    let mut mesh = Mesh::start();
    mesh.plane.apply(1, http_table(port, &[a.port, b.port]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
    let mut client = Client::connect(port).await;
    let mut counts = BTreeMap::<String, usize>::new();
    for _ in 0..6 {
        *counts
            .entry(replica_name(&client.get("/").await).to_owned())
            .or_default() += 1;
    }
    assert_eq!(
        counts,
        BTreeMap::from([("a".to_owned(), 3), ("b".to_owned(), 3)])
    );
    assert_eq!(
        (*a.open.borrow(), *b.open.borrow()),
        (1, 1),
        "connections must be reused"
    );
    let text = client.get("/some/path?q=1").await;
    for line in [
        " HTTP/1.1 GET /some/path 0\n",
        "host: shop\n",
        "x-forwarded-for: 127.0.0.1\n",
        "x-forwarded-host: shop\n",
    ] {
        assert!(text.contains(line), "{line:?} is missing in {text}");
    }

    // Deregistering b closes the pooled connection to it, but not the client's connection.
    mesh.plane.apply(2, http_table(port, &[a.port]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 2 });
    mesh.plane.await_drained(TaskId::from_u128(2), true);
    assert_eq!(
        mesh.event().await,
        MeshEvent::Drained {
            task: TaskId::from_u128(2)
        }
    );
    let mut open = b.open.clone();
    within(
        "the pooled connection to close",
        open.wait_for(|open| *open == 0),
    )
    .await
    .unwrap();
    drop(b);
    for _ in 0..4 {
        assert_eq!(replica_name(&client.get("/").await), "a");
    }
}

#[tokio::test]
async fn replica_crash_fails_no_request() {
    let a = server("a").await;
    let b = server("b").await;
    let port = free_port();
    let mut mesh = Mesh::start();
    mesh.plane.apply(1, http_table(port, &[a.port, b.port]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
    let mut clients = Vec::new();
    for _ in 0..8 {
        let mut client = Client::connect(port).await;
        client.get("/").await;
        client.get("/").await;
        clients.push(client);
    }
    // Kill b without updating the route table. Its connections close and its port refuses new ones.
    drop(b);
    for client in &mut clients {
        for _ in 0..4 {
            assert_eq!(replica_name(&client.get("/").await), "a");
        }
    }
    assert_eq!(
        replica_name(&Client::connect(port).await.get("/").await),
        "a"
    );
}

#[tokio::test]
async fn request_without_response_is_retried_only_when_safe() {
    let (faulty, attempts) = start_closing_server().await;
    let good = server("good").await;
    let closed_port = free_port();
    let port = free_port();
    let mut mesh = Mesh::start();
    mesh.plane.apply(1, http_table(port, &[faulty, good.port]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
    let mut client = Client::connect(port).await;
    for (method, body) in [
        ("GET", ""),
        ("PUT", "some"),
        ("DELETE", ""),
        ("OPTIONS", ""),
    ] {
        for _ in 0..2 {
            let (status, _, text) = client.send(request(method, "/", body)).await;
            assert_eq!(
                (status, replica_name(&text)),
                (StatusCode::OK, "good"),
                "{method}"
            );
        }
    }
    assert!(
        attempts.load(Ordering::Relaxed) >= 4,
        "the faulty replica must have received requests"
    );
    // One of two POSTs reaches the faulty replica. It may have been processed, so it is not
    // retried.
    let mut statuses = Vec::new();
    for _ in 0..2 {
        let (status, _, text) = client.send(request("POST", "/", "some")).await;
        assert!(
            status == StatusCode::OK || text.ends_with('\n') && text.contains("did not respond"),
            "{text}"
        );
        statuses.push(status.as_u16());
    }
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 502]);
    // A POST whose connection is refused was never sent, so it is retried on the other replica.
    mesh.plane
        .apply(2, http_table(port, &[closed_port, good.port]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 2 });
    for _ in 0..4 {
        let (status, _, text) = client.send(request("POST", "/", "some")).await;
        assert_eq!((status, replica_name(&text)), (StatusCode::OK, "good"));
    }
    mesh.plane.apply(3, http_table(port, &[closed_port]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 3 });
    let (status, _, text) = client.send(request("GET", "/", "")).await;
    assert_eq!(status, StatusCode::BAD_GATEWAY);
    assert!(
        text.contains("no replica could be reached") && text.lines().count() == 1,
        "{text}"
    );
    mesh.plane.apply(4, http_table(port, &[]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 4 });
    let (status, _, text) = client.send(request("GET", "/", "")).await;
    assert_eq!(
        (status, text),
        (
            StatusCode::SERVICE_UNAVAILABLE,
            format!("port {port}: no replica is ready\n")
        )
    );
    let view = mesh.plane.view();
    assert_eq!(view.ports[0].totals.failures, 3);
    assert!(view.ports[0].totals.retries >= 4);
}

#[tokio::test]
async fn open_request_delays_drain_until_response() {
    let mut a = server("a").await;
    let b = server("b").await;
    let port = free_port();
    let mut mesh = Mesh::start();
    mesh.plane.apply(1, http_table(port, &[a.port]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
    let client_task = tokio::spawn(async move {
        let mut client = Client::connect(port).await;
        (client.get("/held").await, client.get("/").await)
    });
    within(
        "the request to reach its replica",
        a.is_blocked.wait_for(|is_blocked| *is_blocked),
    )
    .await
    .unwrap();
    let mut updated = (*http_table(port, &[a.port, b.port])).clone();
    for (port, backends) in updated.ports.clone() {
        updated
            .ports
            .insert(port, backends.iter().skip(1).cloned().collect());
    }
    mesh.plane.apply(2, Arc::new(updated));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 2 });
    mesh.plane.await_drained(TaskId::from_u128(1), true);
    assert!(!mesh.plane.is_idle(TaskId::from_u128(1)));
    a.release.cancel();
    assert_eq!(
        mesh.event().await,
        MeshEvent::Drained {
            task: TaskId::from_u128(1)
        }
    );
    let (held, next) = within("both responses", client_task).await.unwrap();
    assert_eq!((replica_name(&held), replica_name(&next)), ("a", "b"));
}

#[tokio::test]
async fn upgraded_connection_forwards_raw_bytes() {
    let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let target = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        let head = String::from_utf8(head).unwrap().to_lowercase();
        assert!(
            head.contains("connection: upgrade\r\n") && head.contains("upgrade: websocket\r\n"),
            "{head}"
        );
        let response =
            "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
        stream.write_all(response.as_bytes()).await.unwrap();
        let mut payload = [0; 5];
        stream.read_exact(&mut payload).await.unwrap();
        stream
            .write_all(&payload.map(|byte| byte.to_ascii_uppercase()))
            .await
            .unwrap();
    });
    let port = free_port();
    let mut mesh = Mesh::start();
    mesh.plane.apply(1, http_table(port, &[target]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
    let exchange = async {
        let mut client = Client::connect(port).await;
        let mut upgrade_request = request("GET", "/chat", "");
        upgrade_request
            .headers_mut()
            .insert("connection", "Upgrade".parse().unwrap());
        upgrade_request
            .headers_mut()
            .insert("upgrade", "websocket".parse().unwrap());
        let response = client.0.send_request(upgrade_request).await.unwrap();
        assert_eq!(
            (response.status(), response.headers()["upgrade"].as_bytes()),
            (StatusCode::SWITCHING_PROTOCOLS, &b"websocket"[..])
        );
        let mut stream = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
        stream.write_all(b"hello").await.unwrap();
        let mut echoed = String::new();
        stream.read_to_string(&mut echoed).await.unwrap();
        echoed
    };
    assert_eq!(within("the echo", exchange).await, "HELLO");
}

#[tokio::test]
async fn h2c_works_on_both_sides_and_preserves_trailers() {
    let a = server("a").await;
    let http_port = free_port();
    let grpc_port = free_port();
    let mut routes = (*http_table(http_port, &[a.port])).clone();
    let other = table_with_protocol(AppProtocol::H2c, grpc_port, &[a.port]);
    routes.ports.extend(other.ports.clone());
    routes.options.extend(other.options.clone());
    let mut mesh = Mesh::start();
    mesh.plane.apply(1, Arc::new(routes));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
    for (port, version) in [(http_port, "HTTP/1.1"), (grpc_port, "HTTP/2.0")] {
        let stream = TcpStream::connect((LOCALHOST, port)).await.unwrap();
        let (sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream))
            .await
            .unwrap();
        tokio::spawn(connection);
        let requests = (0..20).map(|_| {
            let mut sender = sender.clone();
            async move {
                let request: Request<TextBody> = Request::builder()
                    .uri("http://shop/x")
                    .header("te", "trailers")
                    .body(Full::default())
                    .unwrap();
                sender
                    .send_request(request)
                    .await
                    .unwrap()
                    .into_body()
                    .collect()
                    .await
                    .unwrap()
            }
        });
        for body in within("all responses", futures_util::future::join_all(requests)).await {
            let trailers = body.trailers().cloned().unwrap_or_default();
            let text = String::from_utf8(body.to_bytes().into()).unwrap();
            assert!(
                text.starts_with(&format!("a {version} GET /x 0\n")),
                "{text}"
            );
            assert_eq!(
                trailers.get("grpc-status").map(|v| v.as_bytes()),
                Some(&b"0"[..]),
                "{version}"
            );
        }
    }
    // An HTTP/1.1 client can use a port whose replicas use h2c.
    let mut client = Client::connect(grpc_port).await;
    assert!(client.get("/y").await.starts_with("a HTTP/2.0 GET /y 0\n"));
}

#[tokio::test]
async fn shutdown_completes_responses_and_sends_connection_close() {
    let mut a = server("a").await;
    let port = free_port();
    let mut mesh = Mesh::start();
    mesh.plane.apply(1, http_table(port, &[a.port]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
    let mut idle = Client::connect(port).await;
    idle.get("/").await;
    let client_task = tokio::spawn(async move {
        Client::connect(port)
            .await
            .send(request("GET", "/held", ""))
            .await
    });
    within(
        "the request to reach its replica",
        a.is_blocked.wait_for(|is_blocked| *is_blocked),
    )
    .await
    .unwrap();
    let closing = tokio::spawn(mesh.plane.close());
    // A connection between requests is closed immediately.
    within("the idle connection to close", async {
        while !idle.0.is_closed() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    a.release.cancel();
    let (status, headers, text) = within("the response", client_task).await.unwrap();
    assert_eq!((status, replica_name(&text)), (StatusCode::OK, "a"));
    assert_eq!(headers["connection"], "close");
    within("the shutdown", closing).await.unwrap();
    assert!(
        TcpStream::connect((LOCALHOST, port)).await.is_err(),
        "the port must be closed"
    );
}

#[tokio::test]
async fn connection_without_request_is_served_during_shutdown() {
    let a = server("a").await;
    let port = free_port();
    let mut mesh = Mesh::start();
    mesh.activate(1, http_table(port, &[a.port])).await;

    // Connections are accepted in order, so the second response shows that the first one was.
    let mut silent = Client::connect(port).await;
    let mut idle = Client::connect(port).await;
    idle.get("/").await;

    let closing = tokio::spawn(mesh.plane.close());
    within("the idle connection to close", async {
        while !idle.0.is_closed() {
            tokio::task::yield_now().await;
        }
    })
    .await;

    assert_eq!(replica_name(&silent.get("/").await), "a");
    within("the shutdown", closing).await.unwrap();
}

#[tokio::test]
async fn oversized_request_head_is_rejected() {
    let a = server("a").await;
    let port = free_port();
    let mut mesh = Mesh::start();
    mesh.plane.apply(1, http_table(port, &[a.port]));
    assert_eq!(mesh.event().await, MeshEvent::Applied { version: 1 });
    let mut stream = TcpStream::connect((LOCALHOST, port)).await.unwrap();
    let exchange = async {
        let _ = stream.write_all(b"GET / HTTP/1.1\r\nHost: shop\r\n").await;
        let line = format!("X-Long: {}\r\n", "x".repeat(1_000));
        // Send headers until the proxy closes the connection.
        while stream.write_all(line.as_bytes()).await.is_ok() {}
    };
    within("the proxy to close the connection", exchange).await;
    assert_eq!(
        replica_name(&Client::connect(port).await.get("/").await),
        "a"
    );
}

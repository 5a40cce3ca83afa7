//! Tests of routes on the edge's HTTP port, with real clients and replicas.

use super::hostile_tests::{read_head, send};
use super::tests::{Client, request, server, start_closing_server};
use crate::DataPlane;
use crate::https::request::tests::table_of;
use crate::tests::{LOCALHOST, Mesh, free_port, table, within};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2;
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use peer_model::https::edge::EdgeSettings;
use peer_model::spec::Protocol;
use peer_routing::{Frontend, RouteTable};
use std::sync::Arc;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// A data plane with one route for the host `shop`.
pub(super) struct Edge {
    mesh: Mesh,
    settings: Arc<EdgeSettings>,
    pub(super) port: u16,
    version: u64,
}

impl Edge {
    pub(super) async fn start(options: &str, replicas: &[u16]) -> Self {
        let port = free_port();
        let mut https_port = port;
        while https_port == port {
            https_port = free_port();
        }

        let settings = EdgeSettings {
            http_port: port,
            https_port,
            ..EdgeSettings::default()
        };
        let mut edge = Self {
            mesh: Mesh::start(),
            settings: Arc::new(settings),
            port,
            version: 0,
        };
        edge.set_route(options, replicas).await;
        edge
    }

    async fn set_route(&mut self, options: &str, replicas: &[u16]) {
        let route = format!("host=shop,tls=off,{options}");
        let mut routes: RouteTable = table_of(&[&route]);
        routes.edge = self.settings.clone();

        let frontend = routes.hosts.iter().next().unwrap().frontend();
        let Some(Frontend::Route(target)) = frontend else {
            panic!("the route has no target")
        };
        let backends = table(1, replicas).ports[&(Protocol::Tcp, 1)].clone();
        routes.route_backends.insert(target, backends);

        self.version += 1;
        self.mesh.activate(self.version, Arc::new(routes)).await;
    }
}

#[tokio::test]
async fn replica_gets_stripped_path_and_true_forwarding_headers() {
    let a = server("a").await;
    let edge = Edge::start("target=80,path=/api,strip-path=true", &[a.port]).await;
    let mut client = Client::connect(edge.port).await;

    let mut forged = request("GET", "/api/v1", "");
    for name in ["x-forwarded-for", "x-forwarded-host", "x_real_ip"] {
        forged.headers_mut().insert(name, "forged".parse().unwrap());
    }
    let listed = "x-forwarded-prefix".parse().unwrap();
    forged.headers_mut().insert("connection", listed);

    let (_, _, text) = client.send(forged).await;
    assert!(!text.contains("forged"), "{text}");
    for line in [
        " GET /v1 0\n",
        "x-forwarded-for: 127.0.0.1\n",
        "x-forwarded-prefix: /api\n",
        "x-forwarded-proto: http\n",
    ] {
        assert!(text.contains(line), "{line:?} is missing in {text}");
    }

    let (status, _, _) = client.send(request("GET", "/", "")).await;
    assert_eq!(status, StatusCode::NOT_FOUND);
    assert_eq!(edge.mesh.plane.view().routes[0].responses, [0, 1, 0, 0, 0]);
}

#[tokio::test]
async fn request_in_progress_follows_its_route_to_a_new_target() {
    let a = server("a").await;
    let mut edge = Edge::start("target=80", &[]).await;
    let mut stream = BufReader::new(TcpStream::connect((LOCALHOST, edge.port)).await.unwrap());

    // The interim response shows that the request has found its route.
    let head = "PUT / HTTP/1.1\r\nhost: shop\r\ncontent-length: 1\r\nexpect: 100-continue\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();
    assert_eq!(read_line(&mut stream).await, "HTTP/1.1 100 Continue\r\n");
    read_line(&mut stream).await;

    edge.set_route("target=81", &[a.port]).await;
    stream.write_all(b"x").await.unwrap();
    assert_eq!(read_line(&mut stream).await, "HTTP/1.1 200 OK\r\n");
}

async fn read_line(stream: &mut BufReader<TcpStream>) -> String {
    let mut line = String::new();
    within("a line", stream.read_line(&mut line)).await.unwrap();
    line
}

#[tokio::test]
async fn streamed_body_above_the_limit_gets_413() {
    for protocol in ["http", "h2c"] {
        let a = server("a").await;
        let options = format!("target=80,max-body=4,protocol={protocol}");
        let edge = Edge::start(&options, &[a.port]).await;
        let mut stream = BufReader::new(TcpStream::connect((LOCALHOST, edge.port)).await.unwrap());

        let text = "POST / HTTP/1.1\r\nhost: shop\r\ntransfer-encoding: chunked\r\n\r\n\
                    3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n";
        stream.write_all(text.as_bytes()).await.unwrap();

        let line = read_line(&mut stream).await;
        assert!(line.starts_with("HTTP/1.1 413"), "{protocol}: {line}");
    }
}

#[tokio::test]
async fn error_of_a_route_names_no_port() {
    let edge = Edge::start("target=80", &[]).await;
    let mut stream = BufReader::new(TcpStream::connect((LOCALHOST, edge.port)).await.unwrap());

    let head = "CONNECT shop:80 HTTP/1.1\r\nhost: shop\r\n\r\n";
    stream.write_all(head.as_bytes()).await.unwrap();

    while !read_line(&mut stream).await.trim_end().is_empty() {}
    assert_eq!(read_line(&mut stream).await, "CONNECT is not supported\n");
}

#[tokio::test]
async fn grpc_call_gets_its_trailers() {
    let a = server("a").await;
    let edge = Edge::start("target=80,protocol=h2c", &[a.port]).await;

    let stream = TokioIo::new(TcpStream::connect((LOCALHOST, edge.port)).await.unwrap());
    let handshake = http2::handshake(TokioExecutor::new(), stream);
    let (mut sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);

    let call = Request::post("https://shop/Cart/Add")
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Full::new(Bytes::from("item")))
        .unwrap();
    let response = within("the response", sender.send_request(call)).await;
    let body = response.unwrap().into_body().collect().await.unwrap();

    assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
    assert!(body.to_bytes().starts_with(b"a HTTP/2.0 POST /Cart/Add 4"));
}

#[tokio::test]
async fn forwarding_and_hop_by_hop_fields_are_removed_from_trailers() {
    let a = server("a").await;
    let edge = Edge::start("target=80,protocol=h2c", &[a.port]).await;
    let mut stream = TcpStream::connect((LOCALHOST, edge.port)).await.unwrap();

    let text = "POST / HTTP/1.1\r\nhost: shop\r\nconnection: close\r\n\
                transfer-encoding: chunked\r\n\r\n\
                1\r\na\r\n0\r\nx-forwarded-for: forged\r\nx-sum: 1\r\n\
                keep-alive: forged\r\nte: forged\r\n\r\n";
    stream.write_all(text.as_bytes()).await.unwrap();

    let mut response = String::new();
    within("the response", stream.read_to_string(&mut response))
        .await
        .unwrap();
    assert!(response.contains("x-sum: 1\n"), "{response}");
    assert!(!response.contains("forged"), "{response}");
}

#[tokio::test]
async fn client_that_reads_only_after_its_upload_gets_413() {
    let edge = Edge::start("target=80,max-body=4", &[]).await;
    let mut stream = BufReader::new(TcpStream::connect((LOCALHOST, edge.port)).await.unwrap());

    // This is more than the buffers of both sockets hold.
    let body = vec![0_u8; 16 * 1024 * 1024];
    let length = body.len();
    let head = format!("POST / HTTP/1.1\r\nhost: shop\r\ncontent-length: {length}\r\n\r\n");
    stream.write_all(head.as_bytes()).await.unwrap();
    within("the upload", stream.write_all(&body)).await.unwrap();

    let line = read_line(&mut stream).await;
    assert!(line.starts_with("HTTP/1.1 413"), "{line}");
}

#[tokio::test]
async fn failure_of_a_replica_is_reported_without_its_cause() {
    let (faulty, _) = start_closing_server().await;
    let edge = Edge::start("target=80", &[faulty]).await;

    let mut client = Client::connect(edge.port).await;
    let (status, _, text) = client.send(request("POST", "/", "")).await;
    assert_eq!(status, StatusCode::BAD_GATEWAY);
    assert_eq!(text, "502 Bad Gateway\n");
}

#[tokio::test]
async fn health_check_is_answered_unless_a_route_matches() {
    let (faulty, _) = start_closing_server().await;
    let edge = Edge::start("target=80", &[faulty]).await;

    for (request, status) in [
        ("GET /.peer/health HTTP/1.0", " 200 "),
        ("OPTIONS /.peer/health HTTP/1.0", " 200 "),
        ("GET /.peer/health HTTP/1.1\r\nhost: 192.0.2.1:80", " 200 "),
        (
            "HEAD /.peer/health HTTP/1.1\r\nhost: [2001:db8::1]",
            " 200 ",
        ),
        ("GET /.peer/health/x HTTP/1.0", " 404 "),
        ("POST /.peer/health HTTP/1.1\r\nhost: shop", " 502 "),
    ] {
        let mut client = send(edge.port, &format!("{request}\r\n\r\n")).await;
        let head = read_head(&mut client).await;
        assert!(head.contains(status), "{request}: {head}");
    }
}

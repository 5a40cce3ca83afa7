//! Tests of responses that precede the end of their request's body.

use super::hostile_tests::{read_head, send};
use super::route_tests::Edge;
use super::tests::server;
use crate::tests::{LOCALHOST, within};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::client::conn::http2;
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

const CHUNK: &[u8] = &[0; 64 * 1024];
const CHUNKS_PER_MIB: usize = 16;

/// Starts an HTTP/2 upload, and expects a response with `status` after its first chunk. Returns how
/// many further chunks the client can send before the stream is reset.
async fn count_chunks_after_response(port: u16, status: StatusCode) -> usize {
    let socket = TokioIo::new(send(port, "").await);
    let handshake = http2::handshake(TokioExecutor::new(), socket);
    let (mut sender, connection) = handshake.await.unwrap();
    tokio::spawn(connection);

    let (chunks, mut receiver) = mpsc::channel::<&'static [u8]>(1);
    let frames = stream::poll_fn(move |cx| receiver.poll_recv(cx))
        .map(|chunk| Ok::<_, !>(Frame::data(Bytes::from_static(chunk))));
    let request = Request::post("http://shop/api").body(StreamBody::new(frames));
    chunks.send(CHUNK).await.unwrap();

    let response = within("the response", sender.send_request(request.unwrap())).await;
    let response = response.unwrap();
    assert_eq!(response.status(), status);
    let body = within("the response's body", response.into_body().collect()).await;
    body.unwrap();

    let mut count = 0;
    while within("the upload", chunks.send(CHUNK)).await.is_ok() {
        count += 1;
    }
    count
}

/// The client can also fill its window and its buffer, which hold about 1 MiB each.
fn assert_discarded_up_to_limit(chunks: usize) {
    let expected = 3 * CHUNKS_PER_MIB..8 * CHUNKS_PER_MIB;
    assert!(expected.contains(&chunks), "sent {chunks} chunks");
}

#[tokio::test]
async fn h2_upload_is_discarded_up_to_a_limit_after_own_response() {
    let replica = server("a").await;

    for (options, status) in [
        ("target=80,path=/other", StatusCode::NOT_FOUND),
        ("target=80,max-body=4", StatusCode::PAYLOAD_TOO_LARGE),
    ] {
        let edge = Edge::start(options, &[replica.port]).await;
        assert_discarded_up_to_limit(count_chunks_after_response(edge.port, status).await);
    }
}

#[tokio::test]
async fn h2_upload_is_discarded_up_to_a_limit_after_early_response_of_replica() {
    let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let edge = Edge::start("target=80", &[listener.local_addr().unwrap().port()]).await;

    tokio::spawn(async move {
        let (mut replica, _) = listener.accept().await.unwrap();
        read_head(&mut replica).await;

        let response = b"HTTP/1.1 401 No\r\ncontent-length: 2\r\nconnection: close\r\n\r\nno";
        replica.write_all(response).await.unwrap();
    });

    let chunks = count_chunks_after_response(edge.port, StatusCode::UNAUTHORIZED).await;
    assert_discarded_up_to_limit(chunks);
}

#[tokio::test]
async fn small_http1_body_after_own_response_keeps_the_connection() {
    let edge = Edge::start("target=80", &[]).await;
    let post = "POST / HTTP/1.1\r\nhost: other\r\ncontent-length: 4\r\n\r\n";
    let mut client = send(edge.port, post).await;

    let head = read_head(&mut client).await;
    assert!(head.starts_with("HTTP/1.1 404"), "{head}");
    assert!(!head.contains("connection:"), "{head}");

    let rest = b"bodyGET / HTTP/1.1\r\nhost: other\r\n\r\n";
    client.write_all(rest).await.unwrap();
    assert!(read_head(&mut client).await.contains("HTTP/1.1 404"));
}

#[tokio::test]
async fn response_announces_close_only_if_http1_body_stays_unread() {
    let replica = server("a").await;
    let edge = Edge::start("target=80", &[replica.port]).await;

    for (host, rest, is_closed) in [
        ("other", "content-length: 1000000\n\n", true),
        ("other", "content-length: 4\nexpect: 100-continue\n\n", true),
        ("other", "transfer-encoding: chunked\n\n", true),
        ("shop", "transfer-encoding: chunked\n\n1\na\n0\n\n", false),
        (
            "shop",
            "transfer-encoding: chunked\n\n1\na\n0\nx: 1\n\n",
            false,
        ),
    ] {
        let request = format!("POST / HTTP/1.1\nhost: {host}\n{rest}").replace('\n', "\r\n");
        let head = read_head(&mut send(edge.port, &request).await).await;

        let has_close = head.contains("connection: close\r\n");
        assert_eq!(has_close, is_closed, "{request}{head}");
    }
}

//! Tests of HTTP-aware ports that have a split.

use super::tests::{Client, http_table, request, start_closing_server, table_with_protocol};
use crate::tests::{LOCALHOST, Mesh, free_port, with_split, within};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::HeaderMap;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use peer_model::canary::traffic::TrafficCounts;
use peer_model::spec::AppProtocol;
use std::collections::BTreeSet;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// Starts a replica that responds with its name. The request's headers `status`, `content-type`,
/// `grpc-status` and `trailer-status` determine the rest of the response.
async fn replica(name: &'static str) -> u16 {
    let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let respond = move |request: Request<Incoming>| async move {
        let header = |name| request.headers().get(name).cloned();
        let trailers =
            header("trailer-status").map(|status| [("grpc-status".parse().unwrap(), status)]);
        let trailers = trailers.map(|trailers| Ok(HeaderMap::from_iter(trailers)));
        let body = Full::new(Bytes::from(name));
        let mut response = Response::new(match trailers {
            Some(_) => body.with_trailers(std::future::ready(trailers)).boxed(),
            None => body.boxed(),
        });
        *response.status_mut() =
            header("status").map_or(StatusCode::OK, |s| s.as_bytes().try_into().unwrap());
        for name in ["content-type", "grpc-status"] {
            header(name).map(|value| response.headers_mut().insert(name, value));
        }
        Ok::<_, !>(response)
    };
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let server = auto::Builder::new(TokioExecutor::new());
                let _ = server
                    .serve_connection(TokioIo::new(stream), service_fn(respond))
                    .await;
            });
        }
    });
    port
}

fn requests_and_errors(counts: &[TrafficCounts]) -> Vec<(u64, u64)> {
    assert!(
        counts
            .iter()
            .all(|counts| counts.latency.count() == counts.requests),
        "{counts:?}"
    );
    counts
        .iter()
        .map(|counts| (counts.requests, counts.errors))
        .collect()
}

#[tokio::test]
async fn keep_alive_client_follows_each_weight_exactly() {
    let targets = [
        replica("stable").await,
        replica("stable").await,
        replica("canary").await,
    ];
    let port = free_port();
    let mut mesh = Mesh::start();
    mesh.activate(1, http_table(port, &targets[..2])).await;
    let mut client = Client::connect(port).await;
    for (version, percent) in (2..).zip([0, 10, 50, 100, 0]) {
        mesh.activate(version, with_split(http_table(port, &targets), 1, percent))
            .await;
        let mut measured = 0;
        for _ in 0..20 {
            measured += 5 * u8::from(client.get("/").await == "canary");
        }
        assert_eq!(measured, percent);
    }
}

/// The requests are not idempotent, so a retry cannot hide a failure.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn switching_between_groups_under_load_fails_no_request() {
    let targets = [replica("blue").await, replica("green").await];
    let port = free_port();
    let mut mesh = Mesh::start();
    let table = |percent| with_split(http_table(port, &targets), 1, percent);
    mesh.activate(1, table(0)).await;
    let (latest, mut responses) = watch::channel(String::new());
    let load = futures_util::future::join_all((0..4).map(|_| async {
        let mut client = Client::connect(port).await;
        loop {
            let (status, _, text) = client.send(request("POST", "/", "order")).await;
            assert_eq!(status, StatusCode::OK, "{text}");
            latest.send_replace(text);
        }
    }));
    let switch = async {
        for (version, (percent, name)) in
            (2..40).zip([(100, "green"), (0, "blue")].into_iter().cycle())
        {
            mesh.activate(version, table(percent)).await;
            within(
                "the other group to respond",
                responses.wait_for(|text| text == name),
            )
            .await
            .unwrap();
        }
    };
    tokio::select! {
        _ = load => unreachable!("the load never ends"),
        () = switch => {}
    }
}

#[tokio::test]
async fn server_errors_are_counted_from_http_status_and_grpc_status() {
    const GRPC: (&str, &str) = ("content-type", "application/grpc+proto");
    let cases: [(&[(&str, &str)], u64); 8] = [
        (&[], 0),
        (&[GRPC], 1),
        (&[("status", "404")], 0),
        (&[("status", "503")], 1),
        (&[GRPC, ("grpc-status", "14")], 1),
        (&[GRPC, ("trailer-status", "0")], 0),
        (&[GRPC, ("trailer-status", "5")], 0),
        (&[GRPC, ("trailer-status", "13")], 1),
    ];
    // Each case goes to its own replica, in round robin.
    let targets = [replica("canary").await; 8];
    let port = free_port();
    let mut mesh = Mesh::start();
    mesh.activate(
        1,
        with_split(
            table_with_protocol(AppProtocol::H2c, port, &targets),
            8,
            100,
        ),
    )
    .await;
    let stream = TokioIo::new(TcpStream::connect((LOCALHOST, port)).await.unwrap());
    let (mut client, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), stream)
            .await
            .unwrap();
    tokio::spawn(connection);
    for (headers, _) in cases {
        let mut request = request("POST", "http://shop/", "");
        for (name, value) in headers {
            request.headers_mut().insert(*name, value.parse().unwrap());
        }
        within("a response", client.send_request(request))
            .await
            .unwrap()
            .collect()
            .await
            .unwrap();
    }
    assert_eq!(
        requests_and_errors(&mesh.traffic(8).await),
        cases.map(|(_, errors)| (1, errors))
    );
}

#[tokio::test]
async fn retried_request_counts_against_the_canary_but_succeeds() {
    let targets = [
        replica("stable").await,
        start_closing_server().await.0,
        free_port(),
    ];
    let port = free_port();
    let mut mesh = Mesh::start();
    mesh.activate(1, with_split(http_table(port, &targets), 2, 50))
        .await;
    let mut client = Client::connect(port).await;
    let mut responses = BTreeSet::new();
    for _ in 0..8 {
        responses.insert(client.get("/").await);
    }
    assert_eq!(responses, BTreeSet::from(["stable".to_owned()]));
    assert_eq!(
        requests_and_errors(&mesh.traffic(12).await),
        [(8, 0), (2, 2), (2, 2)]
    );
}

#[tokio::test]
async fn request_counts_as_unfinished_when_its_client_gives_up() {
    let hanging = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let port = free_port();
    let mut mesh = Mesh::start();
    mesh.activate(
        1,
        with_split(
            http_table(port, &[hanging.local_addr().unwrap().port()]),
            1,
            100,
        ),
    )
    .await;
    let mut client = TcpStream::connect((LOCALHOST, port)).await.unwrap();
    client
        .write_all(b"GET / HTTP/1.1\r\nhost: shop\r\n\r\n")
        .await
        .unwrap();
    let (mut forwarded, _) = within("the proxy to connect", hanging.accept())
        .await
        .unwrap();
    forwarded.read_u8().await.unwrap();
    crate::copy::reset_on_close(&client);
    drop(client);

    let counts = mesh.traffic(1).await[0];
    assert_eq!((counts.errors, counts.unfinished), (0, 1));
}

/// What a scripted replica does after it has sent its response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    Close,
    Reset,
    Hang,
}

/// Sends one request through a port to a canary that responds with `response`, and returns the
/// counts. The client gives up if the replica hangs.
async fn counts_of(protocol: AppProtocol, response: &'static str, ending: Ending) -> TrafficCounts {
    let listener = TcpListener::bind((LOCALHOST, 0)).await.unwrap();
    let target = listener.local_addr().unwrap().port();
    let port = free_port();
    let mut mesh = Mesh::start();
    let table = table_with_protocol(protocol, port, &[target]);
    mesh.activate(1, with_split(table, 1, 100)).await;

    let mut client = TcpStream::connect((LOCALHOST, port)).await.unwrap();
    let request = b"POST / HTTP/1.1\r\nhost: shop\r\nconnection: close\r\n\r\n";
    client.write_all(request).await.unwrap();

    let (mut replica, _) = within("the proxy", listener.accept()).await.unwrap();
    assert!(replica.read(&mut [0; 1_024]).await.unwrap() > 0);
    replica.write_all(response.as_bytes()).await.unwrap();
    if ending != Ending::Close {
        within("the response", client.read_u8()).await.unwrap();
    }

    if ending == Ending::Reset {
        crate::copy::reset_on_close(&replica);
    }
    if ending != Ending::Hang {
        drop(replica);
        // A broken response may end with a reset.
        let _ = within("the end", client.read_to_end(&mut Vec::new())).await;
    }
    drop(client);

    mesh.traffic(1).await[0]
}

#[tokio::test]
async fn response_that_a_client_would_call_broken_is_counted() {
    const SHORT: &str = "HTTP/1.1 200 OK\r\ncontent-length: 500\r\n\r\nhello";
    const CHUNK: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhi\r\n";
    const CHUNKED: &str =
        "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n";
    const UNTIL_CLOSE: &str = "HTTP/1.0 200 OK\r\n\r\nhello";

    // The numbers are the errors, the client errors and the unfinished responses.
    let cases = [
        (
            "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi",
            Ending::Close,
            [0, 0, 0],
        ),
        ("HTTP/1.1 204 No Content\r\n\r\n", Ending::Close, [0, 0, 0]),
        (CHUNKED, Ending::Close, [0, 0, 0]),
        (UNTIL_CLOSE, Ending::Close, [0, 0, 0]),
        (UNTIL_CLOSE, Ending::Reset, [1, 0, 0]),
        (SHORT, Ending::Close, [1, 0, 0]),
        (CHUNK, Ending::Close, [1, 0, 0]),
        ("", Ending::Close, [1, 0, 0]),
        ("not HTTP\r\n\r\n", Ending::Close, [1, 0, 0]),
        ("HTTP/1.1 404 Not Found\r\n\r\n", Ending::Close, [0, 1, 0]),
        (SHORT, Ending::Hang, [0, 0, 1]),
    ];

    let checks = cases.map(|(response, ending, expected)| async move {
        let counts = counts_of(AppProtocol::Http, response, ending).await;
        let counted = [counts.errors, counts.client_errors, counts.unfinished];
        assert_eq!(counted, expected, "{response:?} {ending:?}");
    });
    futures_util::future::join_all(checks).await;
}

#[tokio::test]
async fn plain_connection_is_unfinished_after_reset_or_without_response() {
    for (response, ending, expected) in [
        ("hello", Ending::Close, 0),
        ("hello", Ending::Reset, 1),
        ("", Ending::Close, 1),
    ] {
        let counts = counts_of(AppProtocol::Tcp, response, ending).await;
        assert_eq!(counts.unfinished, expected, "{response:?} {ending:?}");
    }
}

//! Tests of `/events` with a fake engine that disconnects and returns.

use super::Server;
use crate::events::{EventLog, MAX_RETAINED_EVENTS};
use peer_core::cluster_events::{ClusterEvent, ClusterEventKind};
use peer_model::time::WallTime;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;

/// Starts a fake engine. The n-th connection gets one event for container `c<n>`, split into two
/// chunks, and closes on a `hang_up` signal.
async fn fake_engine(
    dir: &Path,
    mut hang_up: mpsc::Receiver<()>,
) -> (PathBuf, mpsc::Receiver<String>) {
    let path = dir.join("docker.sock");
    let listener = UnixListener::bind(&path).unwrap();
    let (request_sender, requests) = mpsc::channel(8);
    tokio::spawn(async move {
        let mut count = 0;
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(stream.read_u8().await.unwrap());
            }
            let line = String::from_utf8(head)
                .unwrap()
                .lines()
                .next()
                .unwrap()
                .to_owned();
            if !line.contains("/events") {
                continue;
            }
            request_sender.send(line).await.unwrap();
            count += 1;
            stream
                .write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
                .await
                .unwrap();
            let event = format!(
                "{{\"Type\":\"container\",\"Action\":\"start\",\"Actor\":{{\"ID\":\"c{count}\"}}}}\n"
            );
            for part in [&event[..20], &event[20..]] {
                stream
                    .write_all(format!("{:x}\r\n{part}\r\n", part.len()).as_bytes())
                    .await
                    .unwrap();
                stream.flush().await.unwrap();
            }
            hang_up.recv().await;
        }
    });
    (path, requests)
}

fn emit_event(events: &EventLog, id: &str) {
    let attributes = BTreeMap::from([("name", "web".to_owned())]);
    let event = ClusterEvent {
        at: WallTime(5_000),
        kind: ClusterEventKind::Service,
        action: "update",
        id: id.to_owned(),
        attributes,
        stack: None,
    };
    events.add([event]);
}

struct Client(Lines<BufReader<UnixStream>>);

impl Client {
    async fn open(server: &Server, path: &str) -> Self {
        let mut stream = UnixStream::connect(server.socket()).await.unwrap();
        stream
            .write_all(format!("GET {path} HTTP/1.1\r\nHost: docker\r\n\r\n").as_bytes())
            .await
            .unwrap();
        let mut client = Self(BufReader::new(stream).lines());
        assert!(client.line().await.unwrap().starts_with("HTTP/1.1 200"));
        client
    }

    async fn line(&mut self) -> Option<String> {
        tokio::time::timeout(Duration::from_secs(20), self.0.next_line())
            .await
            .expect("a line in 20 s")
            .unwrap()
    }

    /// Returns the actor id of the next event, or `None` at the end of the stream.
    async fn next(&mut self) -> Option<String> {
        loop {
            let line = self.line().await?;
            if line == "0" {
                return None;
            }
            if let Ok(event) = serde_json::from_str::<Value>(&line)
                && event.is_object()
            {
                return Some(event["Actor"]["ID"].as_str().unwrap().to_owned());
            }
        }
    }
}

#[tokio::test]
async fn merged_stream_survives_engine_disconnect() {
    let dir = tempfile::tempdir().unwrap();
    let (hang_up, hang_up_receiver) = mpsc::channel(1);
    let (path, mut requests) = fake_engine(dir.path(), hang_up_receiver).await;
    let server = Server::start(Some(path)).await;
    let mut client =
        Client::open(&server, "/v1.41/events?filters=%7B%22label%22%3A%5B%5D%7D").await;
    assert_eq!(
        client.next().await.unwrap(),
        "c1",
        "the two chunks are reassembled"
    );
    assert!(
        requests
            .recv()
            .await
            .unwrap()
            .starts_with("GET /v1.41/events?filters="),
        "the request is forwarded unmodified"
    );
    emit_event(&server.events, "s1");
    assert_eq!(client.next().await.unwrap(), "s1");
    hang_up.send(()).await.unwrap();
    emit_event(&server.events, "s2");
    assert_eq!(
        client.next().await.unwrap(),
        "s2",
        "cluster events continue without the engine"
    );
    assert_eq!(
        client.next().await.unwrap(),
        "c2",
        "the engine stream reconnects"
    );
    let retry = requests.recv().await.unwrap();
    assert!(
        retry.contains("since=") && retry.contains("filters=%7B%22label"),
        "{retry}"
    );
    server.stop().await;
}

#[tokio::test]
async fn since_and_until_select_stored_events() {
    let server = Server::start(None).await;
    for id in ["s1", "s2", "s3"] {
        emit_event(&server.events, id);
    }
    // Events with the same clock reading get timestamps one nanosecond apart.
    let mut client = Client::open(&server, "/events?since=5.000000001&until=5.000000002").await;
    assert_eq!(client.next().await.unwrap(), "s2");
    assert_eq!(client.next().await.unwrap(), "s3");
    assert_eq!(client.next().await, None);
    let mut none = Client::open(
        &server,
        "/events?since=1&until=6&filters=%7B%22service%22%3A%5B%22db%22%5D%7D",
    )
    .await;
    assert_eq!(none.next().await, None);
    server.stop().await;
}

#[tokio::test]
async fn since_before_oldest_stored_event_reports_loss() {
    let server = Server::start(None).await;
    for n in 0..MAX_RETAINED_EVENTS + 2 {
        emit_event(&server.events, &format!("s{n}"));
    }
    // The events `s0` and `s1` were evicted. The report of a loss has no actor id.
    for (since, expected) in [
        ("1", &["", "s2"][..]),
        ("5.000000001", &["", "s2"]),
        ("5.000000002", &["s2"]),
    ] {
        let mut client =
            Client::open(&server, &format!("/events?since={since}&until=5.000000002")).await;
        let mut ids = Vec::new();
        while let Some(id) = client.next().await {
            ids.push(id);
        }
        assert_eq!(ids, expected, "since {since}");
    }
    server.stop().await;
}

/// Also checks that live events follow the past ones without a gap.
#[tokio::test]
async fn past_events_are_merged_in_time_order() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("docker.sock");
    let listener = UnixListener::bind(&path).unwrap();
    let engine = tokio::spawn(async move {
        let mut requests = Vec::new();
        for nanos in [vec![4_999_999_999_u64, 5_000_000_002], vec![9_000_000_000]] {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut lines = BufReader::new(&mut stream).lines();
            requests.push(lines.next_line().await.unwrap().unwrap());
            while !lines.next_line().await.unwrap().unwrap().is_empty() {}
            let line = |nano| format!("{{\"Actor\":{{\"ID\":\"c{nano}\"}},\"timeNano\":{nano}}}\n");
            let body: String = nanos.into_iter().map(line).collect();
            let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n", body.len());
            stream.write_all((head + &body).as_bytes()).await.unwrap();
        }
        requests
    });
    let server = Server::start(Some(path)).await;
    emit_event(&server.events, "s1");
    emit_event(&server.events, "s2");
    let mut client = Client::open(&server, "/events?since=4").await;
    for id in ["c4999999999", "s1", "s2", "c5000000002", "c9000000000"] {
        assert_eq!(client.next().await.unwrap(), id);
    }
    // A range that ends in the past returns its events and closes the stream.
    let requests = engine.await.unwrap();
    let mut client = Client::open(&server, "/events?since=4&until=6").await;
    assert_eq!(
        (client.next().await.unwrap(), client.next().await.unwrap()),
        ("s1".to_owned(), "s2".to_owned())
    );
    assert_eq!(client.next().await, None);
    let history_end = requests[0]
        .split("until=")
        .nth(1)
        .and_then(|rest| rest.split(' ').next())
        .unwrap();
    let live_start = requests[1]
        .split("since=")
        .nth(1)
        .and_then(|rest| rest.split(' ').next())
        .unwrap();
    assert!(
        requests[0].contains("since=4.000000000")
            && live_start == format!("{}1", &history_end[..history_end.len() - 1]),
        "{requests:?}"
    );
    server.stop().await;
}

#[tokio::test]
async fn cluster_events_stream_when_engine_is_unreachable() {
    let dir = tempfile::tempdir().unwrap();
    let server = Server::start(Some(dir.path().join("missing.sock"))).await;
    let mut client = Client::open(&server, "/events").await;
    emit_event(&server.events, "s1");
    assert_eq!(client.next().await.unwrap(), "s1");
    server.stop().await;
}

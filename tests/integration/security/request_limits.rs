//! Tests with oversized, slow or endless requests on the API socket and in tunnels.
//!
//! The `transport` tests cover messages between members and before a handshake.
//! `floods.rs` covers connection floods.

use super::hostile::start_transport_only;
use crate::support::agent::start;
use crate::support::agent_process::AgentProcess;
use crate::support::net::{NodeRuntime, RogueClient};
use crate::support::{TIMEOUT, wait_until};
use peer_model::wire::codec;
use peer_model::wire::message::Message;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;
use tokio::time::timeout;

fn connect(agent: &AgentProcess) -> UnixStream {
    let stream = UnixStream::connect(&agent.socket).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.set_write_timeout(Some(TIMEOUT)).unwrap();
    stream
}

/// Sends `head`, then repeats `chunk` until the agent closes the connection. Returns the number of
/// chunk bytes written and the response.
fn send_endless_request(agent: &AgentProcess, head: &str, chunk: &[u8]) -> (usize, String) {
    const MAX_BYTES: usize = 256 * 1024 * 1024;
    let mut stream = connect(agent);
    stream.write_all(head.as_bytes()).unwrap();

    let mut bytes_sent = 0;
    while !chunk.is_empty() && bytes_sent < MAX_BYTES && stream.write_all(chunk).is_ok() {
        bytes_sent += chunk.len();
    }

    let mut response = Vec::new();
    // The read may fail, because the agent can close the connection with unread data.
    let _ = stream.read_to_end(&mut response);
    (bytes_sent, String::from_utf8_lossy(&response).into_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn endless_requests_are_aborted_and_other_clients_are_served() {
    const MIB: usize = 1024 * 1024;
    let dir = tempfile::tempdir().unwrap();
    let agent = AgentProcess::start(dir.path(), 1, "--dashboard none").await;
    let before = agent.resident_kib();
    let _silent: Vec<UnixStream> = (0..500).map(|_| connect(&agent)).collect();
    let filler = vec![b'a'; 64 * 1024];

    let (bytes_sent, response) = send_endless_request(&agent, "GET /", &filler);
    assert!(
        bytes_sent < 8 * MIB,
        "the agent accepted a request line of {bytes_sent} bytes"
    );
    assert!(
        response.is_empty() || response.starts_with("HTTP/1.1 4"),
        "{response}"
    );

    let header: Vec<u8> = b"X-More: and more\r\n".repeat(1_000);
    let (bytes_sent, response) =
        send_endless_request(&agent, "GET /_ping HTTP/1.1\r\nHost: peer\r\n", &header);
    assert!(
        bytes_sent < 8 * MIB,
        "the agent accepted {bytes_sent} bytes of headers"
    );
    assert!(
        response.is_empty() || response.starts_with("HTTP/1.1 431"),
        "{response}"
    );

    let chunk = [b"10000\r\n", filler.as_slice(), b"\r\n"].concat();
    let (bytes_sent, response) = send_endless_request(
        &agent,
        "POST /services/create HTTP/1.1\r\nHost: peer\r\nTransfer-Encoding: chunked\r\n\r\n",
        &chunk,
    );
    assert!(
        bytes_sent < 16 * MIB,
        "the agent accepted a body of {bytes_sent} bytes"
    );
    assert!(
        response.is_empty() || response.starts_with("HTTP/1.1 413"),
        "{response}"
    );

    let head = format!(
        "POST /services/create HTTP/1.1\r\nHost: peer\r\nContent-Length: {}\r\n\r\n",
        usize::MAX / 2
    );
    let (bytes_sent, response) = send_endless_request(&agent, &head, &filler);
    assert!(
        bytes_sent < 16 * MIB,
        "the agent accepted a body of {bytes_sent} bytes"
    );
    assert!(
        response.is_empty() || response.starts_with("HTTP/1.1 413"),
        "{response}"
    );

    let (_, response) = send_endless_request(
        &agent,
        "\u{16}\u{3}\u{1}\u{2}\u{0} not HTTP at all\r\n\r\n",
        b"",
    );
    assert!(response.starts_with("HTTP/1.1 400"), "{response}");

    agent.run("node ls").await;
    let growth = agent.resident_kib().saturating_sub(before);
    assert!(growth < 64 * 1024, "memory grew by {growth} KiB");
}

/// A stream of a kind, which the client keeps open.
struct OpenStream {
    kind: u8,
    _send: quinn::SendStream,
    recv: quinn::RecvStream,
}

/// Opens streams of every kind, each without a valid header.
async fn open_invalid_streams(conn: &quinn::Connection) -> Vec<OpenStream> {
    let mut streams = Vec::new();
    for kind in 0..=255u8 {
        // This stream never sends a header. QUIC opens it on the agent as soon as a later stream
        // sends data.
        let (send, recv) = conn.open_bi().await.unwrap();
        streams.push(OpenStream {
            kind,
            _send: send,
            recv,
        });
        for rest in [&b""[..], &[0xff; 3], &[0xff; 4_000]] {
            let (mut send, recv) = conn.open_bi().await.unwrap();
            send.write_all(&[&[kind], rest].concat()).await.unwrap();
            // Keep the stream open, because the agent must close it.
            streams.push(OpenStream {
                kind,
                _send: send,
                recv,
            });
        }
    }

    streams
}

/// Waits until the agent closes the stream.
async fn assert_closed(mut stream: OpenStream) {
    let kind = stream.kind;
    let result = timeout(TIMEOUT, stream.recv.read_to_end(1_000))
        .await
        .unwrap_or_else(|_| panic!("the agent never closed a stream of kind {kind}"));

    // Some streams get a short error response, such as "no such replica" or "no such task".
    assert!(
        result.is_err() || result.is_ok_and(|bytes| bytes.len() < 200),
        "kind {kind}"
    );
}

/// The agent's handlers run on this test's runtime, whose clock the test advances. The client has
/// its own runtime, so that its connection does not time out.
#[tokio::test]
async fn invalid_tunnels_are_closed_and_block_no_messages() {
    /// Longer than the longest timeout of a handler.
    const SKIPPED_TIME: Duration = Duration::from_secs(61);

    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path(), 1, None).await;
    let identity = node.try_join(&node.token().await).await.unwrap().identity;
    let id = node.id();
    let addr = node.agent.addr;

    let client = NodeRuntime::new();
    let opening = client.spawn(async move {
        let rogue = RogueClient::new(Some(&identity), b"peer/1");
        let conn = rogue.dial_as_member(id, addr).await;
        let streams = open_invalid_streams(&conn).await;
        (conn, streams)
    });
    let (conn, mut streams) = opening.await.unwrap();

    // The open streams must not block messages from other members.
    let other = start_transport_only(node.try_join(&node.token().await).await.unwrap().identity);
    let rejected_before = node
        .query(|core| core.query().cluster().rejected_records)
        .await;
    other.net.send(
        node.id(),
        node.agent.addr,
        codec::encode(&Message::CompareHash {
            hash: 1,
            log_hash: 1,
        }),
        false,
    );
    wait_until("the other member is connected", async || {
        other.net.is_connected(node.id())
    })
    .await;
    assert_eq!(
        node.query(|core| core.query().cluster().rejected_records)
            .await,
        rejected_before
    );

    // When the last silent stream has timed out, the streams before it are in their handlers.
    let last_silent = streams.remove(streams.len() - 4);
    client.spawn(assert_closed(last_silent)).await.unwrap();
    tokio::time::pause();
    tokio::time::advance(SKIPPED_TIME).await;
    tokio::time::resume();

    for stream in streams {
        client.spawn(assert_closed(stream)).await.unwrap();
    }
    assert_eq!(conn.close_reason(), None, "the connection must stay open");
}

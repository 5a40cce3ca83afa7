//! Replay attacks: recorded datagrams that are sent again, and messages that a member repeats.

use super::harness::{RunningAgent, start_pair, start_transport_only};
use crate::support::net::{founder, loopback, member_of, start, start_killable};
use crate::support::{TIMEOUT, wait_until};
use peer_core::io::Request;
use peer_model::ids::NodeId;
use peer_model::node::{Availability, NodeSpec};
use peer_model::record::{Hlc, Key, LogId, Record, Stamp, Term, Value};
use peer_model::wire::codec;
use peer_model::wire::message::Message;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use tokio::net::UdpSocket;

/// A man-in-the-middle UDP proxy. It forwards all datagrams and records those from the client to
/// the server.
struct RecordingProxy {
    addr: SocketAddr,
    /// The socket that faces the server.
    upstream: Arc<UdpSocket>,
    recorded: Arc<Mutex<Vec<Vec<u8>>>>,
}

async fn start_recording_proxy(server: SocketAddr) -> RecordingProxy {
    let downstream = Arc::new(UdpSocket::bind(loopback()).await.unwrap());
    let upstream = Arc::new(UdpSocket::bind(loopback()).await.unwrap());
    let addr = downstream.local_addr().unwrap();
    let recorded = Arc::new(Mutex::new(Vec::new()));

    let recording = recorded.clone();
    let server_side = upstream.clone();
    tokio::spawn(async move {
        let mut client = None;
        let mut client_buf = vec![0; 65_536];
        let mut server_buf = vec![0; 65_536];
        loop {
            tokio::select! {
                Ok((len, from)) = downstream.recv_from(&mut client_buf) => {
                    client = Some(from);
                    recording.lock().unwrap().push(client_buf[..len].to_vec());
                    server_side.send_to(&client_buf[..len], server).await.unwrap();
                }
                Ok((len, _)) = server_side.recv_from(&mut server_buf) => {
                    if let Some(client) = client {
                        downstream.send_to(&server_buf[..len], client).await.unwrap();
                    }
                }
            }
        }
    });

    RecordingProxy {
        addr,
        upstream,
        recorded,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replayed_datagrams_deliver_no_duplicate_messages() {
    let founder = founder();
    let mut server = start(&founder);
    let sender = start(&member_of(&founder));
    let other_member = start(&member_of(&founder));
    let proxy = start_recording_proxy(server.addr).await;

    sender
        .net
        .send(server.id(), proxy.addr, b"on a stream".to_vec(), false);
    assert_eq!(server.text_from(&sender).await, "on a stream");
    sender
        .net
        .send(server.id(), proxy.addr, b"in a datagram".to_vec(), true);
    assert_eq!(server.text_from(&sender).await, "in a datagram");

    let recorded = proxy.recorded.lock().unwrap().clone();
    assert!(
        recorded.len() >= 4,
        "expected a recorded handshake and two messages"
    );

    // Replay from the original address and from another one, in both forward and reverse order.
    let other_socket = UdpSocket::bind(loopback()).await.unwrap();
    for socket in [&*proxy.upstream, &other_socket] {
        for datagram in recorded.iter().chain(recorded.iter().rev()) {
            socket.send_to(datagram, server.addr).await.unwrap();
        }
    }

    // No message is delivered twice, no second connection appears, and the original connection
    // still works.
    loop {
        other_member.send(&server, "still there", false);
        let (from, text) = server.message().await;
        assert_eq!(
            (from, text.as_slice()),
            (other_member.id(), &b"still there"[..])
        );
        if server.net.is_connected(other_member.id()) {
            break;
        }
    }
    assert_eq!(server.net.connection_count(sender.id()), 1);

    sender
        .net
        .send(server.id(), proxy.addr, b"new".to_vec(), false);
    let wait = tokio::time::timeout(TIMEOUT, async {
        loop {
            let (from, text) = server.message().await;
            if from == sender.id() {
                return text;
            }
        }
    });
    assert_eq!(
        wait.await.expect("timed out waiting for the message"),
        b"new"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn replayed_datagrams_open_no_connection_after_server_restart() {
    let founder = founder();
    let identity = member_of(&founder);
    let (node_runtime, mut server) = start_killable(&identity, loopback());
    let sender = start(&founder);
    let proxy = start_recording_proxy(server.addr).await;

    sender
        .net
        .send(server.id(), proxy.addr, b"before".to_vec(), false);
    assert_eq!(server.text_from(&sender).await, "before");
    let recorded = proxy.recorded.lock().unwrap().clone();

    let addr = server.addr;
    sender.net.close().await;
    drop((node_runtime, server));
    let (_node_runtime, mut server) = start_killable(&identity, addr);

    let attacker = UdpSocket::bind(loopback()).await.unwrap();
    for datagram in &recorded {
        attacker.send_to(datagram, addr).await.unwrap();
    }

    let other_member = start(&member_of(&founder));
    server.assert_receives_only_from(&other_member).await;
    assert_eq!(server.net.connection_count(sender.id()), 0);
}

fn node_spec_record(
    node: NodeId,
    author: NodeId,
    number: u32,
    availability: Availability,
    hlc: Hlc,
) -> Record {
    let log = LogId {
        author,
        generation: 7,
    };
    Record {
        key: Key::NodeSpec(node),
        value: Some(Value::NodeSpec(NodeSpec {
            availability,
            ..NodeSpec::new(node)
        })),
        stamp: Stamp {
            term: Term::ZERO,
            hlc,
            author,
        },
        seq: log.seq(number),
        extension: None,
        lineage: Default::default(),
    }
}

async fn availability(node: NodeId, observer: &RunningAgent) -> Availability {
    observer
        .query(move |core| core.query().node(node).unwrap().spec.availability)
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn replayed_message_does_not_undo_later_write() {
    let dir = tempfile::tempdir().unwrap();
    let (node1, node2) = start_pair(dir.path()).await;
    let member = start_transport_only(node1.try_join(&node1.token().await).await.unwrap().identity);
    let id = node2.id();
    let hlc = Hlc::new(peer_io_util::clock::wall(), 0);
    let first = Message::Push {
        records: vec![node_spec_record(
            id,
            member.id(),
            1,
            Availability::Drain,
            hlc,
        )],
    };
    let send = |message: &Message| {
        member
            .net
            .send(node1.id(), node1.agent.addr, codec::encode(message), false)
    };

    send(&first);
    node1
        .wait_until("the record is applied", move |core| {
            core.query().node(id).unwrap().spec.availability == Availability::Drain
        })
        .await;

    let update = Request::UpdateNode {
        id,
        version: None,
        availability: Some(Availability::Active),
        labels: None,
        name: None,
        role: None,
    };
    node1.request(update).await.unwrap();

    let records = node1.query(|core| core.query().cluster().records).await;
    for _ in 0..20 {
        send(&first);
    }

    // Send the old record again with a new marker record. Once the marker is applied, the replay
    // has been processed.
    let marker = node_spec_record(
        member.id(),
        member.id(),
        2,
        Availability::Pause,
        Hlc(hlc.0 + 1),
    );
    send(&Message::Push {
        records: vec![
            node_spec_record(id, member.id(), 1, Availability::Drain, hlc),
            marker,
        ],
    });
    let member_id = member.id();
    node1
        .wait_until("the marker record is applied", move |core| {
            core.query()
                .node(member_id)
                .is_some_and(|n| n.spec.availability == Availability::Pause)
        })
        .await;

    assert_eq!(availability(id, &node1).await, Availability::Active);
    assert_eq!(
        node1.query(|core| core.query().cluster().records).await,
        records + 1
    );
    wait_until("the member is connected", async || {
        member.net.is_connected(node1.id())
    })
    .await;
}

//! Replay attacks: recorded datagrams that are sent again, and messages that a member repeats.

use super::hostile::{marker_record, start_transport_only};
use crate::support::agent::start_members;
use crate::support::net::{founder, loopback, member_of, start, start_killable};
use crate::support::{TIMEOUT, wait_until};
use peer_core::io::Request;
use peer_model::command_log::LogMessage;
use peer_model::ids::CommandId;
use peer_model::nodes::Availability;
use peer_model::record::{Hlc, LogId};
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

#[tokio::test(flavor = "multi_thread")]
async fn replayed_message_does_not_undo_later_write() {
    let dir = tempfile::tempdir().unwrap();
    let [node1, node2] = start_members(dir.path()).await;
    let member = start_transport_only(node1.try_join(&node1.token().await).await.unwrap().identity);
    let send = |message: &Message| {
        member
            .net
            .send(node1.id(), node1.agent.addr, codec::encode(message), false)
    };

    let id = node2.id();
    let set_availability = |availability| Request::UpdateNode {
        id,
        version: None,
        availability: Some(availability),
        labels: None,
        name: None,
        role: None,
    };
    let availability = async || {
        node1
            .query(move |core| core.query().node(id).unwrap().spec.availability)
            .await
    };

    let drain = Message::Log(LogMessage::Submit {
        id: CommandId::from_u128(1),
        since: 0,
        command: super::hostile::encode_command(set_availability(Availability::Drain)),
    });
    wait_until("the command is applied", async || {
        send(&drain);
        availability().await == Availability::Drain
    })
    .await;
    node1.commit(set_availability(Availability::Active)).await;

    let log = LogId {
        author: member.id(),
        generation: 7,
    };
    let hlc = Hlc::new(peer_io_util::clock::wall(), 0);
    let version = |number: u32| marker_record(log, number, Hlc(hlc.0 + u64::from(number)));
    for number in 1..=20 {
        send(&drain);

        // The first version follows the latest one, so it would win if the order decided.
        send(&Message::Push {
            records: vec![version(number), version(1)],
        });
        node1.wait_for_record(&version(number)).await;
    }

    // The leader decides commands in order, so this one follows the replays.
    node1.commit(Request::RotateMetricsToken).await;
    assert_eq!(availability().await, Availability::Active);
    assert!(member.net.is_connected(node1.id()));
}

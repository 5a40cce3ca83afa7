//! Tests of links between members: delivery, authentication, and peers that stop, crash or change
//! their address.

use crate::support::net::*;
use crate::support::{TIMEOUT, wait_until};
use peer_identity::Identity;
use peer_io_util::clock::wall;
use peer_model::limits::MAX_MESSAGE_BYTES;
use peer_model::trust::Role;
use peer_transport::{NetConfig, NetEvent};
use quinn::{ConnectionError, VarInt};
use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

const ALPN_MEMBER: &[u8] = b"peer/1";

fn pair() -> (Node, Node) {
    let founder = founder();
    (start(&founder), start(&member_of(&founder)))
}

#[tokio::test]
async fn messages_of_all_sizes_are_delivered_in_both_directions() {
    let (mut a, mut b) = pair();
    a.send(&b, "hello", false);
    assert_eq!(b.text_from(&a).await, "hello");
    b.send(&a, "hello yourself", true);
    assert_eq!(a.text_from(&b).await, "hello yourself");

    // The first round uses a new link, and the second a link whose path MTU is known.
    for letter in ["x", "y"] {
        let large = letter.repeat(MAX_MESSAGE_BYTES);
        a.send(&b, &large, false);
        assert!(b.text_from(&a).await == large);

        // This is too large for a datagram, so it is sent on a stream.
        let medium = letter.repeat(20_000);
        b.send(&a, &medium, true);
        assert!(a.text_from(&b).await == medium);
    }

    assert!(a.net.rtt(b.id()).is_some() && b.net.is_connected(a.id()));
    assert_eq!(a.net.remote_addr(b.id()), Some(b.addr));
}

#[tokio::test]
async fn large_message_is_not_sent_again_while_it_is_in_transit() {
    let (a, mut b) = pair();
    let repeated = "x".repeat(MAX_MESSAGE_BYTES);
    let different = "x".repeat(MAX_MESSAGE_BYTES - 1) + "y";

    for message in [&repeated, &repeated, &repeated, &different] {
        a.send(&b, message, false);
    }

    // The streams share the link equally, so further copies would arrive first.
    let received = BTreeSet::from([b.text_from(&a).await, b.text_from(&a).await]);
    assert!(received == BTreeSet::from([repeated, different]));
    b.assert_receives_only_from(&a).await;
}

#[tokio::test]
async fn large_message_can_be_sent_again_after_it_has_arrived() {
    let (a, mut b) = pair();
    let message = "x".repeat(100_000);
    a.send(&b, &message, false);
    assert!(b.text_from(&a).await == message);

    // The sender drops copies until it has the acknowledgement.
    let b_id = b.id();
    let b_addr = b.addr;
    let resend = async {
        let mut interval = tokio::time::interval(Duration::from_millis(10));
        loop {
            interval.tick().await;
            a.net
                .send(b_id, b_addr, message.clone().into_bytes(), false);
        }
    };
    tokio::select! {
        received = b.text_from(&a) => assert!(received == message),
        () = resend => {}
    }
}

#[tokio::test]
async fn equal_small_messages_are_all_delivered() {
    let (a, mut b) = pair();
    for _ in 0..3 {
        a.send(&b, "request", false);
    }

    for _ in 0..3 {
        assert_eq!(b.text_from(&a).await, "request");
    }
}

#[tokio::test]
async fn oversized_message_is_not_sent() {
    let (a, mut b) = pair();
    a.net
        .send(b.id(), b.addr, vec![0; MAX_MESSAGE_BYTES + 1], false);
    b.assert_receives_only_from(&a).await;
}

#[tokio::test]
async fn simultaneous_dial_loses_no_message_and_keeps_one_connection() {
    let race = async || {
        let (mut a, mut b) = pair();
        for n in 0..20 {
            a.send(&b, &n.to_string(), n % 2 == 0);
            b.send(&a, &n.to_string(), n % 2 == 0);
        }

        let all: BTreeSet<String> = (0..20).map(|n: i32| n.to_string()).collect();
        let a_id = a.id();
        let b_id = b.id();
        for (to, from) in [(&mut a, b_id), (&mut b, a_id)] {
            let mut received = BTreeSet::new();
            while received.len() < all.len() {
                match to.next("all messages").await {
                    NetEvent::Message { from: node, bytes } => {
                        assert_eq!(node, from);
                        received.insert(String::from_utf8(bytes).unwrap());
                    }
                    NetEvent::LinkUp { node } => assert_eq!(node, from),
                    other => panic!("{other:?}"),
                }
            }
            assert_eq!(received, all);
        }

        wait_until("one connection is left", async || {
            a.net.connection_count(b.id()) == 1 && b.net.connection_count(a.id()) == 1
        })
        .await;
        // The remaining link works, and closing the duplicate did not emit `LinkLost`.
        b.assert_receives_only_from(&a).await;
        a.assert_receives_only_from(&b).await;
    };

    futures_util::future::join_all((0..5).map(|_| race())).await;
}

#[tokio::test]
async fn graceful_close_flushes_messages_and_reports_link_lost() {
    let (a, mut b) = pair();
    a.send(&b, "first", false);
    assert_eq!(b.text_from(&a).await, "first");

    for n in 0..50 {
        a.send(&b, &n.to_string(), false);
    }
    a.net.close().await;

    let mut received = BTreeSet::new();
    while received.len() < 50 {
        received.insert(b.text_from(&a).await);
    }
    b.link_lost(a.id()).await;
    assert!(!b.net.is_connected(a.id()));
}

#[tokio::test]
async fn restart_after_crash_is_detected_before_idle_timeout() {
    let founder = founder();
    let identity = member_of(&founder);
    let mut a = start(&founder);
    let (runtime, mut b) = start_killable(&identity, loopback());
    a.send(&b, "before", false);
    assert_eq!(b.text_from(&a).await, "before");

    let addr = b.addr;
    drop((runtime, b));
    let (_runtime, mut b) = start_killable(&identity, addr);

    // Any packet on the old connection makes the restarted agent send a stateless reset.
    a.send(&b, "lost in the old connection", true);
    a.link_lost(b.id()).await;
    a.send(&b, "after", false);
    assert_eq!(b.text_from(&a).await, "after");
    b.send(&a, "back", false);
    assert_eq!(a.text_from(&b).await, "back");
}

#[tokio::test]
async fn dial_from_restarted_node_replaces_old_connection() {
    let founder = founder();
    let identity = member_of(&founder);
    let mut a = start(&founder);
    let (runtime, mut b) = start_killable(&identity, loopback());
    a.send(&b, "before", false);
    assert_eq!(b.text_from(&a).await, "before");

    drop((runtime, b));
    // Restart on another port, so that the old address sends no stateless reset.
    let (_runtime, mut b) = start_killable(&identity, loopback());
    b.send(&a, "here I am", false);
    assert_eq!(a.text_from(&b).await, "here I am");
    assert_eq!(a.net.remote_addr(b.id()), Some(b.addr));
    a.send(&b, "welcome back", false);
    assert_eq!(b.text_from(&a).await, "welcome back");
}

#[tokio::test]
async fn restart_on_new_address_is_admitted_when_old_address_is_silent() {
    let founder = founder();
    let identity = member_of(&founder);
    let mut a = start(&founder);
    let (runtime, b) = start_killable(&identity, loopback());
    b.send(&a, "before", false);
    assert_eq!(a.text_from(&b).await, "before");

    let addr = b.addr;
    drop((runtime, b));
    let _silent = wait_until("the old port can be bound", async || {
        std::net::UdpSocket::bind(addr)
    })
    .await;

    let b = start(&identity);
    b.send(&a, "moved", false);
    assert_eq!(a.text_from(&b).await, "moved");
    assert_eq!((b.net.refusal(), a.net.duplicates()), (None, Vec::new()));
}

#[tokio::test]
async fn older_agent_keeps_identity_whichever_connects_first() {
    for copy_is_first in [false, true] {
        let founder = founder();
        let identity = member_of(&founder);
        let mut a = start(&founder);
        let original = start(&identity);
        // The uptimes must differ by more than the delay of a hello on a busy machine.
        tokio::time::sleep(Duration::from_millis(500)).await;
        let copy = start(&identity);

        for node in if copy_is_first {
            vec![&copy, &original]
        } else {
            vec![&original]
        } {
            node.send(&a, "hello", false);
            assert_eq!(a.text_from(node).await, "hello");
        }

        let refusal = wait_until("the copy is refused", async || {
            copy.net.introduce([(a.id(), a.addr)]).await;
            copy.net.refusal().ok_or("no refusal")
        })
        .await;
        assert_eq!((refusal.by, refusal.active), (a.id(), original.addr));
        assert_eq!(a.net.duplicates(), [(copy.id(), copy.addr)]);
        assert_eq!(
            (a.net.remote_addr(original.id()), original.net.refusal()),
            (Some(original.addr), None)
        );
    }
}

#[tokio::test]
async fn refusal_by_a_worker_does_not_stop_an_agent() {
    let founder = founder();
    let identity = Arc::new(endorsed_by(&founder, None, Role::Worker));
    let mut worker = start(&identity);
    let original = start(&founder);
    // The uptimes must differ by more than the delay of a hello on a busy machine.
    tokio::time::sleep(Duration::from_millis(500)).await;
    let mut victim = start(&founder);
    for node in [&original, &victim] {
        node.net
            .update_roster([(identity.node(), identity.roster_entry())].into());
    }

    original.send(&worker, "hello", false);
    assert_eq!(worker.text_from(&original).await, "hello");

    victim.send(&worker, "hello", false);
    let (by, reason) = victim.refused().await;
    assert!(
        by == worker.id() && reason.contains("another agent"),
        "{reason}"
    );
    assert_eq!(victim.net.refusal(), None);
}

#[tokio::test]
async fn new_address_is_dialed_while_old_link_looks_alive() {
    let founder = founder();
    let identity = member_of(&founder);
    let a = start(&founder);
    let (runtime, mut b) = start_killable(&identity, loopback());
    a.send(&b, "before", false);
    assert_eq!(b.text_from(&a).await, "before");

    drop((runtime, b));
    let (_runtime, mut b) = start_killable(&identity, loopback());
    wait_until("node a connects to the new address of node b", async || {
        a.send(&b, "are you there", true);
        a.net.remote_addr(b.id()) == Some(b.addr)
    })
    .await;
    assert_eq!(b.text_from(&a).await, "are you there");
}

#[tokio::test]
async fn killed_agent_on_running_host_is_detected_before_idle_timeout() {
    let founder = founder();
    let mut a = start(&founder);
    let (runtime, mut b) = start_killable(&member_of(&founder), loopback());
    a.send(&b, "before", false);
    assert_eq!(b.text_from(&a).await, "before");

    let id = b.id();
    let addr = b.addr;
    drop((runtime, b));
    a.net.send(id, addr, b"ping".to_vec(), true);
    a.link_lost(id).await;

    // A new dial also fails before the handshake timeout, because the host reports the closed port.
    let error = a.net.open_tunnel(id, addr).await.unwrap_err();
    assert!(error.reason.contains("no agent is listening"), "{error}");
}

#[tokio::test]
async fn silent_peer_is_detected_by_idle_timeout() {
    let founder = founder();
    let short_timeouts = |config: &mut NetConfig| {
        config.timing.keep_alive = Duration::from_millis(200);
        config.timing.idle = Duration::from_millis(800);
    };
    let mut a = start_with(&founder, short_timeouts, reject_all_joins());
    let (runtime, mut b) = start_killable(&member_of(&founder), loopback());
    a.send(&b, "before", false);
    assert_eq!(b.text_from(&a).await, "before");

    let id = b.id();
    let addr = b.addr;
    drop((runtime, b));

    // Keep the port open, so that the host sends no ICMP error.
    let mut silent_socket = Err(std::io::ErrorKind::NotFound.into());
    wait_until("the dead node's port can be bound", async || {
        silent_socket = UdpSocket::bind(addr);
        silent_socket.is_ok()
    })
    .await;
    a.link_lost(id).await;
}

#[tokio::test]
async fn node_of_other_cluster_is_rejected_by_both_sides() {
    let (mut a, member) = pair();
    let mut outsider = start(&founder());
    outsider.send(&a, "let me in", false);
    let (by, reason) = outsider.refused().await;
    assert_eq!(by, a.id());
    assert!(reason.contains("another cluster"), "{reason}");

    // The server also rejects a client that does not verify the server's certificate.
    let rogue = RogueClient::new(Some(&outsider.identity), ALPN_MEMBER);
    let error = match rogue.connect(&a).await {
        Ok(conn) => closed(&conn).await,
        Err(error) => error,
    };
    assert!(
        matches!(error, ConnectionError::ConnectionClosed(_)),
        "{error:?}"
    );
    a.assert_receives_only_from(&member).await;
}

#[tokio::test]
async fn key_that_no_member_endorsed_is_rejected_by_both_sides() {
    let (mut a, member) = pair();
    // The cluster id is correct, but the chain of endorsements ends with an unknown key.
    let forger = Identity::new_cluster(member.identity.cluster(), wall()).unwrap();
    let forged = start(&member_of(&forger));
    for identity in [&forger, &*forged.identity] {
        assert_not_a_member(identity, a.id(), a.addr).await;
    }

    a.send(&forged, "for members only", false);
    let (_, reason) = a.refused().await;
    assert!(reason.contains("not in the list of members"), "{reason}");
    a.assert_receives_only_from(&member).await;
}

#[tokio::test]
async fn worker_gets_a_link_only_when_listed_and_endorses_no_node() {
    let founder = founder();
    let mut a = start(&founder);
    let worker = Arc::new(endorsed_by(&founder, None, Role::Worker));
    assert_not_a_member(&worker, a.id(), a.addr).await;

    a.net
        .update_roster([(worker.node(), worker.roster_entry())].into());
    assert_not_a_member(&member_of(&worker), a.id(), a.addr).await;
    a.assert_receives_only_from(&start(&worker)).await;
}

#[tokio::test]
async fn client_without_certificate_is_rejected_with_reason() {
    let (mut a, member) = pair();
    let conn = RogueClient::new(None, ALPN_MEMBER)
        .connect(&a)
        .await
        .unwrap();

    // Data that is sent before the rejection must not be delivered.
    let early_write = async {
        let mut stream = conn.open_uni().await.ok()?;
        stream.write_all(&hello()).await.ok()?;
        stream.finish().ok()
    };
    let _ = timeout(TIMEOUT, early_write)
        .await
        .expect("the write timed out");
    let _ = conn.send_datagram("psst".into());

    match closed(&conn).await {
        ConnectionError::ApplicationClosed(close) => {
            assert_eq!(close.error_code, VarInt::from_u32(2));
            assert!(
                String::from_utf8_lossy(&close.reason).contains("certificate"),
                "{close:?}"
            );
        }
        other => panic!("{other:?}"),
    }
    a.assert_receives_only_from(&member).await;
}

#[tokio::test]
async fn unknown_alpn_is_rejected_in_handshake() {
    let (mut a, member) = pair();
    let error = RogueClient::new(Some(&member.identity), b"peer/2")
        .connect(&a)
        .await
        .unwrap_err();
    assert!(
        matches!(error, ConnectionError::ConnectionClosed(_)),
        "{error:?}"
    );
    a.assert_receives_only_from(&member).await;
}

#[tokio::test]
async fn banned_node_is_disconnected_and_cannot_reconnect() {
    let founder = founder();
    let mut a = start(&founder);
    let mut b = start(&member_of(&founder));
    let member = start(&member_of(&founder));
    b.send(&a, "hello", false);
    assert_eq!(a.text_from(&b).await, "hello");

    let rogue = RogueClient::new(Some(&b.identity), ALPN_MEMBER);
    let rogue_conn = rogue.connect_as_member(&a).await;

    a.net.ban(ban_of(b.id()));
    a.link_lost(b.id()).await;
    b.link_lost(a.id()).await;
    assert!(matches!(
        closed(&rogue_conn).await,
        ConnectionError::ApplicationClosed(_)
    ));

    // The banned node receives its removal record when it reconnects.
    b.send(&a, "hello?", false);
    assert_eq!(b.removal_record().await, (a.id(), REMOVAL_RECORD.to_vec()));

    // Reuse the client configuration that succeeded before. Session resumption must not bypass the
    // ban.
    assert!(
        connect_as_removed(&rogue, a.id(), a.addr)
            .await
            .ends_with(REMOVAL_RECORD)
    );

    // The banning node does not dial the banned node either.
    a.send(&b, "gone", false);
    a.send(&b, "gone", true);
    assert!(
        a.net
            .open_tunnel(b.id(), b.addr)
            .await
            .unwrap_err()
            .reason
            .contains("removed")
    );
    assert_eq!(a.net.connection_count(b.id()), 0);
    a.assert_receives_only_from(&member).await;
}

/// A removed node must stop its containers, so it needs the record even if it has nothing to
/// send.
#[tokio::test]
async fn banned_node_fetches_removal_record_when_its_link_is_closed() {
    let founder = founder();
    let mut a = start(&founder);
    let mut b = start(&member_of(&founder));
    b.send(&a, "hello", false);
    assert_eq!(a.text_from(&b).await, "hello");
    a.net.ban(ban_of(b.id()));
    b.link_lost(a.id()).await;
    assert_eq!(b.removal_record().await, (a.id(), REMOVAL_RECORD.to_vec()));
}

#[tokio::test]
async fn node_banned_at_startup_cannot_connect() {
    let founder = founder();
    let mut b = start(&member_of(&founder));
    let id = b.id();
    let a = start_with(
        &founder,
        |config| config.banned = ban_of(id),
        reject_all_joins(),
    );

    b.send(&a, "hello", false);
    assert_eq!(b.removal_record().await.0, a.id());
    assert!(!a.net.is_connected(id));
}

#[tokio::test]
async fn unexpected_node_at_address_is_rejected() {
    let founder = founder();
    let mut a = start(&founder);
    let mut b = start(&member_of(&founder));
    let expected_node = member_of(&founder);
    a.net.send(
        expected_node.node(),
        b.addr,
        b"for you alone".to_vec(),
        false,
    );

    let (by, reason) = a.refused().await;
    assert_eq!(by, expected_node.node());
    assert!(
        reason.contains("different node") && reason.contains(&b.id().to_string()),
        "{reason}"
    );

    let error = a
        .net
        .open_tunnel(expected_node.node(), b.addr)
        .await
        .unwrap_err();
    assert!(error.reason.contains("different node"), "{error}");
    b.assert_receives_only_from(&a).await;
}

#[tokio::test]
async fn rotated_key_is_accepted_at_once_and_old_key_until_new_one_is_listed() {
    let founder = founder();
    let old = member_of(&founder);
    let mut a = start(&founder);
    let mut b = start(&old);
    a.net
        .update_roster([(old.node(), old.roster_entry())].into());

    let rotated = Arc::new(old.rotated(1).unwrap());
    b.net.replace_identity(rotated.clone()).unwrap();
    a.assert_receives_only_from(&b).await;

    a.net
        .update_roster([(rotated.node(), rotated.roster_entry())].into());
    assert_not_a_member(&old, a.id(), a.addr).await;
    a.assert_receives_only_from(&b).await;

    // The new key is also used for incoming connections.
    let c = start(&member_of(&founder));
    c.net
        .update_roster([(rotated.node(), rotated.roster_entry())].into());
    c.send(&b, "hello", false);
    assert_eq!(b.text_from(&c).await, "hello");
}

#[tokio::test]
async fn oversized_stream_is_stopped_and_link_stays_open() {
    let (mut a, member) = pair();
    let conn = RogueClient::new(Some(&member_of(&member.identity)), ALPN_MEMBER)
        .connect_as_member(&a)
        .await;

    let mut stream = conn.open_uni().await.unwrap();
    let flood = vec![0; 4 * MAX_MESSAGE_BYTES];
    let error = timeout(TIMEOUT, stream.write_all(&flood))
        .await
        .expect("timed out waiting for the stream to be stopped")
        .unwrap_err();
    assert_eq!(error, quinn::WriteError::Stopped(VarInt::from_u32(1)));

    // A message that is one byte too large may arrive completely before it is stopped. It must
    // still be dropped.
    send_uni(&conn, &flood[..=MAX_MESSAGE_BYTES]).await;
    send_uni(&conn, b"shorter").await;
    assert_eq!(a.message().await.1, b"shorter");
}

#[tokio::test]
async fn slow_stream_is_stopped_without_blocking_other_messages() {
    let founder = founder();
    let short_timeouts =
        |config: &mut NetConfig| config.timing.message = Duration::from_millis(400);
    let mut a = start_with(&founder, short_timeouts, reject_all_joins());
    let conn = RogueClient::new(Some(&member_of(&founder)), ALPN_MEMBER)
        .connect_as_member(&a)
        .await;

    let mut slow = conn.open_uni().await.unwrap();
    slow.write_all(b"and then").await.unwrap();
    send_uni(&conn, b"quick").await;
    assert_eq!(a.message().await.1, b"quick");

    let code = timeout(TIMEOUT, slow.stopped())
        .await
        .expect("timed out waiting for the stream to be stopped")
        .unwrap();
    assert_eq!(code, Some(VarInt::from_u32(2)));
    send_uni(&conn, b"again").await;
    assert_eq!(a.message().await.1, b"again");
}

#[tokio::test]
async fn malformed_packets_and_hellos_do_not_affect_other_links() {
    let (mut a, member) = pair();
    let socket = UdpSocket::bind(loopback()).unwrap();
    for len in [0, 1, 20, 1_199, 1_200, 1_400, 9_000] {
        let bytes: Vec<u8> = (0..len)
            .map(|n: u32| (n.wrapping_mul(2_654_435_761) >> 13) as u8)
            .collect();
        socket.send_to(&bytes, a.addr).unwrap();
        let initial = [&[0xc3, 0, 0, 0, 1, 8], bytes.as_slice()].concat();
        socket.send_to(&initial, a.addr).unwrap();
    }

    let rogue = RogueClient::new(Some(&member_of(&member.identity)), ALPN_MEMBER);
    for hello in [
        &b""[..],
        b"garbage",
        &[0xb2, peer_model::wire::codec::VERSION],
        &[0xb2, 9, 7],
        &[0; 5_000],
    ] {
        let conn = rogue.connect(&a).await.unwrap();
        let mut stream = conn.open_uni().await.unwrap();
        let _ = stream.write_all(hello).await;
        let _ = stream.finish();
        let error = closed(&conn).await;
        assert!(
            matches!(
                &error,
                ConnectionError::ApplicationClosed(c) if c.error_code == VarInt::from_u32(6)
            ),
            "{error:?}"
        );
    }
    a.assert_receives_only_from(&member).await;
}

#[tokio::test]
async fn member_without_hello_is_disconnected() {
    let founder = founder();
    let short_timeouts =
        |config: &mut NetConfig| config.timing.handshake = Duration::from_millis(300);
    let a = start_with(&founder, short_timeouts, reject_all_joins());
    let rogue = RogueClient::new(Some(&member_of(&founder)), ALPN_MEMBER);
    let conn = rogue.connect(&a).await.unwrap();
    assert!(matches!(
        closed(&conn).await,
        ConnectionError::ApplicationClosed(_)
    ));
}

#[tokio::test]
async fn tunnel_is_bidirectional_and_identifies_its_opener() {
    let (a, mut b) = pair();
    let to = b.id();
    let addr = b.addr;
    let net = a.net.clone();
    let opened = tokio::spawn(async move {
        let (mut send, mut recv) = net.open_tunnel(to, addr).await.unwrap();
        send.write_all(b"ping").await.unwrap();
        send.finish().unwrap();
        recv.read_to_end(100).await.unwrap()
    });

    let (from, mut send, mut recv) = b
        .wait("a tunnel", |event| match event {
            NetEvent::Tunnel { from, send, recv } => Some((from, send, recv)),
            _ => None,
        })
        .await;
    assert_eq!(from, a.id());
    assert_eq!(recv.read_to_end(100).await.unwrap(), b"ping");

    send.write_all(b"pong").await.unwrap();
    send.finish().unwrap();
    assert_eq!(
        timeout(TIMEOUT, opened)
            .await
            .expect("timed out waiting for the response")
            .unwrap(),
        b"pong"
    );
}

/// Starts `count` nodes that retire a link at the first check that finds it idle.
fn nodes_without_idle_links<const COUNT: usize>() -> [Node; COUNT] {
    let founder = founder();
    let configure = |config: &mut NetConfig| config.timing.unused = Duration::ZERO;
    std::array::from_fn(|_| start_with(&member_of(&founder), configure, reject_all_joins()))
}

#[tokio::test]
async fn unused_link_is_closed_unless_it_is_kept_or_has_a_tunnel() {
    let [mut a, mut kept, mut tunneled, mut unused] = nodes_without_idle_links();
    a.net.keep_links(BTreeSet::from([kept.id()]));
    kept.assert_receives_only_from(&a).await;

    let tunnel = a
        .net
        .open_tunnel(tunneled.id(), tunneled.addr)
        .await
        .unwrap();
    unused.assert_receives_only_from(&a).await;

    wait_until("the unused link is closed", async || {
        a.net.link_count() + unused.net.link_count() == 2
    })
    .await;
    assert!(a.net.is_connected(kept.id()) && a.net.is_connected(tunneled.id()));

    drop(tunnel);
    wait_until("the tunnel's link is closed", async || {
        while tunneled.events.try_recv().is_ok() {}
        a.net.link_count() == 1
    })
    .await;

    // Neither side reports a lost link, and the next message opens a new link.
    unused.assert_receives_only_from(&a).await;
    while let Ok(event) = a.events.try_recv() {
        assert!(matches!(event, NetEvent::LinkUp { .. }), "{event:?}");
    }
}

#[tokio::test]
async fn closing_unused_links_loses_no_message() {
    let [a, b] = nodes_without_idle_links();
    let mut nodes = [a, b];
    let mut links_opened = 0;

    let exchange = async {
        for n in 0.. {
            nodes[0].send(&nodes[1], &n.to_string(), false);
            nodes[1].send(&nodes[0], &n.to_string(), false);
            for node in &mut nodes {
                let bytes = loop {
                    match node.next("the next message").await {
                        NetEvent::Message { bytes, .. } => break bytes,
                        NetEvent::LinkUp { .. } => links_opened += 1,
                        other => panic!("{other:?}"),
                    }
                };
                assert_eq!(bytes, n.to_string().as_bytes());
            }
            if links_opened >= 6 {
                return;
            }
            // A link is retired only while no message is in transit.
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };

    timeout(2 * TIMEOUT, exchange)
        .await
        .expect("timed out waiting for links to be replaced");
}

#[tokio::test]
async fn graceful_close_delivers_message_that_needs_a_new_link() {
    let (a, mut b) = pair();
    a.send(&b, "leaving", false);
    a.net.close().await;
    assert_eq!(b.text_from(&a).await, "leaving");
}

#[tokio::test]
async fn tunnel_limit_grows_to_thousands_of_open_tunnels() {
    let (a, mut b) = pair();
    let mut open = Vec::new();
    for _ in 0..3_000 {
        let opening = timeout(TIMEOUT, a.net.open_tunnel(b.id(), b.addr));
        let (mut send, recv) = opening.await.expect("the limit did not grow").unwrap();
        send.write_all(b"x").await.unwrap();
        let accepted = b
            .wait("a tunnel", |event| {
                matches!(event, NetEvent::Tunnel { .. }).then_some(event)
            })
            .await;
        open.push((send, recv, accepted));
    }
}

#[tokio::test]
async fn unreachable_node_fails_tunnel_and_drops_messages_silently() {
    let founder = founder();
    let short_timeouts =
        |config: &mut NetConfig| config.timing.handshake = Duration::from_millis(500);
    let mut a = start_with(&founder, short_timeouts, reject_all_joins());
    let absent = member_of(&founder).node();
    let silent = UdpSocket::bind(loopback()).unwrap();
    let addr = silent.local_addr().unwrap();

    for _ in 0..10_000 {
        a.net.send(absent, addr, vec![0; 10_000], false);
    }
    let error = a.net.open_tunnel(absent, addr).await.unwrap_err();
    assert!(error.to_string().contains("no response"), "{error}");
    let member = start(&member_of(&founder));
    a.assert_receives_only_from(&member).await;
}

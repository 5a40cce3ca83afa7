//! Conformance suite for network drivers. Messages arrive intact, at most once, and with the
//! correct sender. The loss of a link is reported.

use std::collections::BTreeSet;

/// An event that a node receives from its network driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkEvent {
    /// A message arrived.
    Message {
        /// The sender's index.
        from: usize,
        /// The payload.
        bytes: Vec<u8>,
    },
    /// The last link to this node was lost.
    Lost(usize),
}

/// The network driver under test, with three members numbered 0 to 2.
pub trait NetDriver {
    /// Sends a message. A datagram may be lost and must fit in one packet.
    fn send(&mut self, from: usize, to: usize, datagram: bool, bytes: &[u8]);
    /// Waits for the node's next event. Ignores messages that this suite did not send.
    fn next(&mut self, at: usize) -> LinkEvent;
    /// Shuts a node down gracefully.
    fn close(&mut self, node: usize);
    /// Kills a node's agent. Its machine stays up.
    fn kill(&mut self, node: usize);
    /// Restarts a killed node with the same id and address.
    fn start(&mut self, node: usize);
    /// Makes `by` stop receiving from and sending to `node`.
    fn ban(&mut self, by: usize, node: usize);
}

/// Waits for the next message at node `at`, asserts that `from` sent it, and returns its bytes.
fn receive_from(net: &mut impl NetDriver, at: usize, from: usize) -> Vec<u8> {
    loop {
        match net.next(at) {
            LinkEvent::Message {
                from: sender,
                bytes,
            } => {
                assert_eq!(sender, from);
                return bytes;
            }
            // Two nodes that connect to each other simultaneously may close one of the two links.
            LinkEvent::Lost(_) => {}
        }
    }
}

/// Discards the events of node `at` until it loses its link to `peer`.
fn await_link_lost(net: &mut impl NetDriver, at: usize, peer: usize) {
    while net.next(at) != LinkEvent::Lost(peer) {}
}

/// Small and large messages arrive in both directions with the correct sender.
pub fn messages_arrive_intact_with_sender(net: &mut impl NetDriver) {
    net.send(0, 1, false, b"the first needs a link");
    assert_eq!(receive_from(net, 1, 0), b"the first needs a link");

    net.send(1, 0, false, b"back");
    assert_eq!(receive_from(net, 0, 1), b"back");

    let large: Vec<u8> = (0..700_000u32).map(|n| n as u8).collect();
    net.send(0, 1, false, &large);
    assert!(receive_from(net, 1, 0) == large);

    net.send(2, 1, false, b"and from another");
    assert_eq!(receive_from(net, 1, 2), b"and from another");
}

/// Each message of a burst arrives exactly once.
pub fn burst_arrives_completely_without_duplicates(net: &mut impl NetDriver) {
    let expected: BTreeSet<Vec<u8>> = (0..200)
        .map(|n| format!("message {n}").into_bytes())
        .collect();
    for bytes in &expected {
        net.send(0, 1, false, bytes);
    }

    let mut received = BTreeSet::new();
    while received.len() < expected.len() {
        let is_new = received.insert(receive_from(net, 1, 0));
        assert!(is_new, "duplicate message");
    }
    assert_eq!(received, expected);
}

/// Datagrams may be lost but never modified, and at least one arrives.
pub fn datagrams_arrive_unmodified(net: &mut impl NetDriver) {
    for n in 0..50u8 {
        net.send(0, 1, true, &[n; 900]);
    }
    net.send(0, 1, false, b"the end");

    let mut received = BTreeSet::new();
    let mut ended = false;
    // Datagrams and stream messages may arrive in any order.
    while !ended || received.is_empty() {
        let packet = receive_from(net, 1, 0);
        if packet == b"the end" {
            ended = true;
            continue;
        }

        assert!(
            packet.len() == 900 && packet.iter().all(|byte| *byte == packet[0]),
            "a datagram was modified"
        );
        received.insert(packet[0]);
    }
}

/// All peers of a node that shuts down are notified and can still communicate.
pub fn graceful_close_is_reported_to_peers(net: &mut impl NetDriver) {
    net.send(0, 1, false, b"hello");
    net.send(0, 2, false, b"hello");
    assert_eq!(receive_from(net, 1, 0), b"hello");
    assert_eq!(receive_from(net, 2, 0), b"hello");

    net.close(0);
    await_link_lost(net, 1, 0);
    await_link_lost(net, 2, 0);

    net.send(1, 2, false, b"we go on");
    assert_eq!(receive_from(net, 2, 1), b"we go on");
}

/// A message sent on a link to a killed agent is not delivered after its restart.
pub fn restarted_node_receives_no_messages_for_old_generation(net: &mut impl NetDriver) {
    net.send(0, 1, false, b"before");
    assert_eq!(receive_from(net, 1, 0), b"before");

    net.kill(1);
    // Send before the restart, while the sender cannot yet detect that the link is dead. A later
    // message would go to the new generation.
    net.send(0, 1, false, b"to the old link");
    net.start(1);
    await_link_lost(net, 0, 1);

    net.send(0, 1, false, b"after");
    assert_eq!(receive_from(net, 1, 0), b"after");
    net.send(1, 0, false, b"here I am");
    assert_eq!(receive_from(net, 0, 1), b"here I am");
}

/// A banned node's messages are dropped, and other nodes are unaffected.
pub fn ban_blocks_messages(net: &mut impl NetDriver) {
    net.send(1, 0, false, b"before");
    assert_eq!(receive_from(net, 0, 1), b"before");

    net.ban(0, 1);
    net.send(1, 0, false, b"let me in");
    net.send(0, 1, false, b"to a banned node");
    net.send(2, 0, false, b"from a friend");
    assert_eq!(receive_from(net, 0, 2), b"from a friend");

    net.send(1, 0, false, b"please");
    net.send(2, 0, false, b"another");
    assert_eq!(receive_from(net, 0, 2), b"another");
}

//! Conformance suite for network drivers. Messages arrive intact, at most once, and with the
//! correct sender. The loss of a link is reported.

use std::collections::BTreeSet;

/// An event that a node receives from its network driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Heard {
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
pub trait Subject {
    /// Sends a message. A datagram may be lost and must fit in one packet.
    fn send(&mut self, from: usize, to: usize, datagram: bool, bytes: &[u8]);
    /// Waits for the node's next event. Ignores messages that this suite did not send.
    fn next(&mut self, at: usize) -> Heard;
    /// Shuts a node down gracefully.
    fn close(&mut self, node: usize);
    /// Kills a node's agent. Its machine stays up.
    fn kill(&mut self, node: usize);
    /// Restarts a killed node with the same id and address.
    fn start(&mut self, node: usize);
    /// Makes `by` stop receiving from and sending to `node`.
    fn ban(&mut self, by: usize, node: usize);
}

fn hears(net: &mut impl Subject, at: usize, from: usize) -> Vec<u8> {
    loop {
        match net.next(at) {
            Heard::Message { from: who, bytes } => {
                assert_eq!(who, from);
                return bytes;
            }
            // Two nodes that connect to each other simultaneously may close one of the two links.
            Heard::Lost(_) => {}
        }
    }
}

fn is_told_of_the_loss(net: &mut impl Subject, at: usize, of: usize) {
    while net.next(at) != Heard::Lost(of) {}
}

/// Small and large messages arrive in both directions with the correct sender.
pub fn messages_arrive_whole_both_ways_and_say_from_whom(net: &mut impl Subject) {
    net.send(0, 1, false, b"the first needs a link");
    assert_eq!(hears(net, 1, 0), b"the first needs a link");
    net.send(1, 0, false, b"back");
    assert_eq!(hears(net, 0, 1), b"back");
    let large: Vec<u8> = (0..700_000u32).map(|n| n as u8).collect();
    net.send(0, 1, false, &large);
    assert!(hears(net, 1, 0) == large);
    net.send(2, 1, false, b"and from another");
    assert_eq!(hears(net, 1, 2), b"and from another");
}

/// Each message of a burst arrives exactly once.
pub fn a_burst_arrives_whole_and_nothing_of_it_twice(net: &mut impl Subject) {
    let wanted: BTreeSet<Vec<u8>> = (0..200).map(|n| format!("message {n}").into_bytes()).collect();
    for bytes in &wanted {
        net.send(0, 1, false, bytes);
    }
    let mut heard = BTreeSet::new();
    while heard.len() < wanted.len() {
        assert!(heard.insert(hears(net, 1, 0)), "duplicate message");
    }
    assert_eq!(heard, wanted);
}

/// Datagrams may be lost but never modified, and at least one arrives.
pub fn datagrams_arrive_as_they_were_sent(net: &mut impl Subject) {
    for n in 0..50u8 {
        net.send(0, 1, true, &[n; 900]);
    }
    net.send(0, 1, false, b"the end");
    let mut heard = BTreeSet::new();
    let mut ended = false;
    // Datagrams and stream messages may arrive in any order.
    while !ended || heard.is_empty() {
        match hears(net, 1, 0) {
            end if end == b"the end" => ended = true,
            packet => {
                assert!(packet.len() == 900 && packet.iter().all(|b| *b == packet[0]), "a datagram was modified");
                heard.insert(packet[0]);
            }
        }
    }
}

/// All peers of a node that shuts down are notified and can still communicate.
pub fn a_goodbye_is_told_to_the_others(net: &mut impl Subject) {
    net.send(0, 1, false, b"hello");
    net.send(0, 2, false, b"hello");
    assert_eq!(hears(net, 1, 0), b"hello");
    assert_eq!(hears(net, 2, 0), b"hello");
    net.close(0);
    is_told_of_the_loss(net, 1, 0);
    is_told_of_the_loss(net, 2, 0);
    net.send(1, 2, false, b"we go on");
    assert_eq!(hears(net, 2, 1), b"we go on");
}

/// A message sent on a link to a killed agent is not delivered after its restart.
pub fn a_new_life_hears_nothing_that_was_meant_for_the_old(net: &mut impl Subject) {
    net.send(0, 1, false, b"before");
    assert_eq!(hears(net, 1, 0), b"before");
    net.kill(1);
    // Send before the restart, while the sender cannot yet detect that the link is dead. A later
    // message would go to the new generation.
    net.send(0, 1, false, b"to the old link");
    net.start(1);
    is_told_of_the_loss(net, 0, 1);
    net.send(0, 1, false, b"after");
    assert_eq!(hears(net, 1, 0), b"after");
    net.send(1, 0, false, b"here I am");
    assert_eq!(hears(net, 0, 1), b"here I am");
}

/// A banned node's messages are dropped, and other nodes are unaffected.
pub fn nothing_gets_past_a_ban(net: &mut impl Subject) {
    net.send(1, 0, false, b"before");
    assert_eq!(hears(net, 0, 1), b"before");
    net.ban(0, 1);
    net.send(1, 0, false, b"let me in");
    net.send(0, 1, false, b"to a banned node");
    net.send(2, 0, false, b"from a friend");
    assert_eq!(hears(net, 0, 2), b"from a friend");
    net.send(1, 0, false, b"please");
    net.send(2, 0, false, b"another");
    assert_eq!(hears(net, 0, 2), b"another");
}

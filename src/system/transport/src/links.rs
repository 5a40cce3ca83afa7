//! Table of links and send queues, for each remote node.
//!
//! The table is plain data under one lock, and [`super::NetState`] operates on the table.
//!
//! Two nodes that dial each other at the same time get two links. Both links are read. The link
//! opened by the node with the lower id is preferred for sending. The other link is a duplicate.
//!
//! A link that is no longer needed is closed in two steps, so that no message is lost:
//!
//! 1. The node that opened the link retires it. It sends no new message on the link, and sends an
//!    empty datagram once per second.
//! 2. The other node receives that datagram and retires the link too. It closes the link once the
//!    link has been idle for `Timing::linger`. All its messages are acknowledged by then.
//!
//! A message for a node without another link causes a new dial.

mod link;

pub use link::{Link, LinkUse};

use super::Timing;
use super::close_reason::ConnectFailure;
use bytes::Bytes;
use peer_model::ids::NodeId;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

/// Maximum number of queued messages per peer. Beyond this limit, the oldest messages are dropped.
pub const MAX_QUEUED: usize = 1_024;
/// Maximum number of queued bytes per peer. Beyond this limit, the oldest messages are dropped.
pub const MAX_QUEUED_BYTES: usize = 16 * 1024 * 1024;
/// Maximum number of sent but unacknowledged bytes per peer.
pub const MAX_IN_FLIGHT_BYTES: usize = 16 * 1024 * 1024;
/// Maximum number of concurrent links per peer.
const MAX_LINKS: usize = 8;
/// Size of the peer table at which idle peers are removed.
const MAX_PEERS: usize = 2 * peer_model::limits::MAX_MEMBERS;

const _: () = assert!(MAX_QUEUED_BYTES >= peer_model::limits::MAX_MESSAGE_BYTES);
const _: () = assert!(MAX_IN_FLIGHT_BYTES >= peer_model::limits::MAX_MESSAGE_BYTES);

/// A message that waits to be sent.
#[derive(Debug, Clone)]
pub struct OutgoingMessage {
    /// The encoded message.
    pub bytes: Bytes,
    /// If true, the message is sent as a QUIC datagram when it fits.
    pub datagram: bool,
    /// Number of send attempts that failed because the link closed.
    pub failed_attempts: u8,
}

/// A FIFO queue, bounded in messages and in bytes. It drops the oldest messages when full.
#[derive(Debug, Default)]
pub struct SendQueue {
    items: VecDeque<OutgoingMessage>,
    bytes: usize,
}

impl SendQueue {
    /// Appends `item`. Returns the number of old messages that were dropped.
    pub fn push(&mut self, item: OutgoingMessage) -> usize {
        self.bytes += item.bytes.len();
        self.items.push_back(item);

        let before = self.items.len();
        while self.items.len() > MAX_QUEUED || self.bytes > MAX_QUEUED_BYTES {
            self.pop();
        }
        before - self.items.len()
    }

    /// Puts `item` at the front for a retry, without checking the limits.
    pub fn push_front(&mut self, item: OutgoingMessage) {
        self.bytes += item.bytes.len();
        self.items.push_front(item);
    }

    /// Removes and returns the oldest message.
    pub fn pop(&mut self) -> Option<OutgoingMessage> {
        let item = self.items.pop_front()?;
        self.bytes -= item.bytes.len();
        Some(item)
    }

    /// Returns true if no message is queued.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Drops all messages and returns their number.
    pub fn clear(&mut self) -> usize {
        self.bytes = 0;
        std::mem::take(&mut self.items).len()
    }
}

/// The links and the send state for one remote node.
#[derive(Debug)]
pub struct Peer {
    /// The address that was last given for the node.
    pub addr: Option<SocketAddr>,
    /// The registered links, oldest first.
    pub links: Vec<Arc<Link>>,
    /// The messages that wait to be sent.
    pub queue: SendQueue,
    /// True while a task is sending the queued messages.
    pub sending: bool,
    /// True while a task is dialing the peer.
    pub dialing: bool,
    /// The earliest time at which a message may trigger a new dial after a failure.
    pub retry_at: Option<Instant>,
    /// The time of the last dial that an address change caused.
    pub redialed_at: Option<Instant>,
    /// The reason why the last dial failed.
    pub failure: Option<ConnectFailure>,
    /// Limits unacknowledged data. One permit is one byte.
    pub in_flight: Arc<Semaphore>,
    /// Notified when a link is added or removed, or when a dial ends.
    pub changed: watch::Sender<()>,
}

impl Peer {
    fn new() -> Self {
        Self {
            addr: None,
            links: Vec::new(),
            queue: SendQueue::default(),
            sending: false,
            dialing: false,
            retry_at: None,
            redialed_at: None,
            failure: None,
            in_flight: Arc::new(Semaphore::new(MAX_IN_FLIGHT_BYTES)),
            changed: watch::Sender::new(()),
        }
    }

    /// Returns the live link that is preferred for sending.
    pub fn preferred_link(&self) -> Option<Arc<Link>> {
        self.links
            .iter()
            .filter(|link| link.is_live() && !link.is_retired())
            .min_by_key(|link| link.rank())
            .cloned()
    }

    /// Returns true if a link is registered that is not retired. Unlike for `preferred_link`, its
    /// connection may already have closed.
    pub fn is_up(&self) -> bool {
        self.links.iter().any(|link| !link.is_retired())
    }

    /// Returns true if messages wait for a dial that can be expected to succeed.
    pub fn awaits_link(&self) -> bool {
        !self.queue.is_empty() && self.failure.is_none() && self.preferred_link().is_none()
    }

    /// Returns true if messages are queued and the delay after the last failed dial has passed.
    pub fn is_dial_due(&self) -> bool {
        !self.queue.is_empty() && self.retry_at.is_none_or(|at| at <= Instant::now())
    }

    /// Returns true if all messages were sent and acknowledged.
    pub fn is_flushed(&self) -> bool {
        self.queue.is_empty()
            && !self.sending
            && self.in_flight.available_permits() == MAX_IN_FLIGHT_BYTES
    }

    /// Records that the dial has ended, and wakes the tasks that wait for it.
    pub fn end_dial(&mut self) {
        self.dialing = false;
        self.changed.send_replace(());
    }

    /// Adds `link`. Returns the links that the caller must close: those to other processes of that
    /// node's agent, and the oldest if there are too many.
    pub fn add(&mut self, link: Arc<Link>) -> Vec<Arc<Link>> {
        let (mut superseded, kept): (Vec<_>, Vec<_>) = std::mem::take(&mut self.links)
            .into_iter()
            .partition(|old| old.instance.id != link.instance.id);
        self.links = kept;

        self.links.push(link);
        if self.links.len() > MAX_LINKS {
            superseded.push(self.links.remove(0));
        }

        self.failure = None;
        self.retry_at = None;
        self.changed.send_replace(());
        superseded
    }

    /// Removes `link`. Returns true if it was registered.
    pub fn remove(&mut self, link: &Link) -> bool {
        let before = self.links.len();
        self.links.retain(|other| other.id != link.id);
        self.changed.send_replace(());
        self.links.len() < before
    }

    /// Returns true if `link` is an idle duplicate, or if it is unused and the peer is not kept.
    fn is_unneeded(&self, link: &Link, is_kept: bool, timing: &Timing) -> bool {
        // The link with the lowest rank is preferred.
        let is_duplicate = self
            .preferred_link()
            .is_some_and(|preferred| preferred.rank() < link.rank());

        if is_duplicate {
            link.is_idle_for(timing.linger)
        } else {
            !is_kept && link.is_idle_for(timing.unused)
        }
    }

    fn is_idle(&self) -> bool {
        self.links.is_empty() && self.queue.is_empty() && !self.sending && !self.dialing
    }
}

/// The state of all peers.
#[derive(Debug, Default)]
pub struct PeerTable {
    /// The peers, by node id.
    pub peers: BTreeMap<NodeId, Peer>,
    /// The nodes whose links stay open while they are unused.
    pub kept: BTreeSet<NodeId>,
    /// Set during shutdown. No new messages or links are accepted.
    pub closing: bool,
    next_link_id: u64,
}

impl PeerTable {
    /// Retires the links that the node `local_id` opened and no longer needs.
    pub fn retire_unneeded(&self, local_id: NodeId, timing: &Timing) {
        for (node, peer) in &self.peers {
            for link in peer.links.iter().filter(|link| link.opened_by == local_id) {
                if peer.is_unneeded(link, self.kept.contains(node), timing) {
                    link.retire();
                }
            }
        }
    }

    /// Allocates an id for a new link.
    pub fn next_link_id(&mut self) -> u64 {
        self.next_link_id += 1;
        self.next_link_id
    }

    /// Returns the state of `node`, and creates it if necessary. If the table is full, removes idle
    /// peers first.
    pub fn peer(&mut self, node: NodeId) -> &mut Peer {
        if self.peers.len() >= MAX_PEERS && !self.peers.contains_key(&node) {
            self.peers.retain(|_, peer| !peer.is_idle());
        }

        self.peers.entry(node).or_insert_with(Peer::new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(len: usize, fill_byte: u8) -> OutgoingMessage {
        OutgoingMessage {
            bytes: Bytes::from(vec![fill_byte; len]),
            datagram: false,
            failed_attempts: 0,
        }
    }

    #[test]
    fn full_queue_drops_oldest_message() {
        let mut queue = SendQueue::default();
        for n in 0..MAX_QUEUED {
            assert_eq!(queue.push(item(1, n as u8)), 0);
        }
        assert_eq!(queue.push(item(1, 77)), 1);
        assert_eq!(queue.pop().unwrap().bytes[0], 1);
        assert_eq!(queue.clear(), MAX_QUEUED - 1);
        assert!(queue.is_empty());
    }

    #[test]
    fn queue_drops_oldest_when_byte_limit_is_exceeded() {
        let mut queue = SendQueue::default();
        let quarter = MAX_QUEUED_BYTES / 4;
        for fill_byte in 0..4 {
            assert_eq!(queue.push(item(quarter, fill_byte)), 0);
        }
        assert_eq!(queue.push(item(quarter + 1, 4)), 2);
        assert_eq!(queue.pop().unwrap().bytes[0], 2);
        queue.push_front(item(1, 9));
        assert_eq!(queue.pop().unwrap().bytes[0], 9);
    }
}

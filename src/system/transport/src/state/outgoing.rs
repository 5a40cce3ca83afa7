//! The choice of a link for an outgoing message or tunnel.
//!
//! Without a link, this module starts a dial. A banned node gets no link.

use super::NetState;
use crate::links::{Link, LinkUse, OutgoingMessage};
use peer_model::ids::NodeId;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::{Semaphore, watch};

/// The next action of a peer's send loop.
pub enum SendStep {
    /// Send one message.
    Send {
        /// The link to use.
        link: LinkUse,
        /// The message.
        item: OutgoingMessage,
        /// The peer's limit on unacknowledged bytes.
        in_flight: Arc<Semaphore>,
    },
    /// A dial is in progress. Wait until this channel signals that the dial has ended or the peer's
    /// links have changed, and then request the next step.
    Wait(watch::Receiver<()>),
    /// Exit the loop.
    Done,
}

/// The result of looking up a link for a tunnel.
pub enum LinkLookup {
    /// A live link exists.
    Ready(LinkUse),
    /// A dial is in progress. Wait until this channel signals that the dial has ended or the peer's
    /// links have changed, and then look up the link again.
    Wait(watch::Receiver<()>),
    /// No link can be established, for the given reason.
    Unavailable(String),
}

impl NetState {
    /// Queues a message and starts the peer's send loop if necessary. Drops the message during
    /// shutdown, or if `node` is banned or is this node.
    pub fn enqueue(self: &Arc<Self>, node: NodeId, addr: SocketAddr, item: OutgoingMessage) {
        let mut peer_table = self.peer_table();
        if peer_table.closing || self.is_self_or_banned(node) {
            return;
        }

        let peer = peer_table.peer(node);
        self.update_addr(peer, node, addr);

        let dropped = peer.queue.push(item);
        if dropped > 0 {
            tracing::debug!(%node, dropped, "queue full: dropped the oldest messages");
        }

        if !peer.sending {
            peer.sending = true;
            self.spawn(crate::send::run(self.clone(), node));
        }
    }

    /// Returns the next action for the send loop of `node`, and dials if necessary. Drops the queue
    /// if there is no link and dialing is not possible now.
    pub fn next_step(self: &Arc<Self>, node: NodeId) -> SendStep {
        let mut peer_table = self.peer_table();
        let closing = peer_table.closing;
        let Some(peer) = peer_table.peers.get_mut(&node) else {
            return SendStep::Done;
        };

        if let Some(link) = peer.preferred_link() {
            if let Some(item) = peer.queue.pop() {
                return SendStep::Send {
                    link: LinkUse::new(link),
                    item,
                    in_flight: peer.in_flight.clone(),
                };
            }
        } else if !closing && peer.is_dial_due() {
            let dial = self.start_dial(peer, node);
            if let Some(changed) = dial {
                return SendStep::Wait(changed);
            }
        }

        // The queue is empty, or its messages have no link and no dial is possible now.
        peer.queue.clear();
        peer.sending = false;
        SendStep::Done
    }

    /// Puts a message back at the front of the queue after its link closed. A message is retried
    /// only once.
    pub fn requeue(&self, node: NodeId, mut item: OutgoingMessage) {
        const MAX_ATTEMPTS: u8 = 2;

        item.failed_attempts += 1;
        if item.failed_attempts >= MAX_ATTEMPTS {
            return;
        }

        if let Some(peer) = self.peer_table().peers.get_mut(&node) {
            peer.queue.push_front(item);
        }
    }

    /// Returns a link for a tunnel, and dials if there is none. If `waited_for_dial` is true,
    /// reports the last dial's failure instead of dialing again.
    pub fn link_for_tunnel(
        self: &Arc<Self>,
        node: NodeId,
        addr: SocketAddr,
        waited_for_dial: bool,
    ) -> LinkLookup {
        let mut peer_table = self.peer_table();
        if peer_table.closing {
            return LinkLookup::Unavailable("the agent is stopping".to_owned());
        }
        if self.is_self_or_banned(node) {
            return LinkLookup::Unavailable("the node was removed from the cluster".to_owned());
        }

        let peer = peer_table.peer(node);
        self.update_addr(peer, node, addr);
        if let Some(link) = peer.preferred_link() {
            return LinkLookup::Ready(LinkUse::new(link));
        }

        let has_dial_ended = waited_for_dial && !peer.dialing;
        if has_dial_ended && let Some(failure) = &peer.failure {
            return LinkLookup::Unavailable(failure.to_string());
        }

        match self.start_dial(peer, node) {
            Some(changed) => LinkLookup::Wait(changed),
            None => LinkLookup::Unavailable("no address".to_owned()),
        }
    }

    /// Records `addr` as the address of `node`, and returns the preferred live link, if any.
    pub fn update_addr_and_get_link(
        self: &Arc<Self>,
        node: NodeId,
        addr: SocketAddr,
    ) -> Option<Arc<Link>> {
        let mut peer_table = self.peer_table();
        if peer_table.closing || self.is_self_or_banned(node) {
            return None;
        }

        let peer = peer_table.peer(node);
        self.update_addr(peer, node, addr);
        peer.preferred_link()
    }
}

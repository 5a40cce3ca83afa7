//! Orders the transport's events, so that gossip and lease messages do not wait behind records.
//!
//! Messages travel on separate streams, so the core does not depend on their order.

use peer_model::limits::MAX_MESSAGE_BYTES;
use peer_model::wire::message::traffic_category;
use peer_transport::NetEvent;
use std::collections::VecDeque;
use tokio::sync::mpsc;

/// Limits of the backlog. At either limit, events stay in the transport's queue, and flow control
/// slows the senders down.
const MAX_BACKLOG_MESSAGES: usize = 16_384;
const MAX_BACKLOG_BYTES: usize = 4 * MAX_MESSAGE_BYTES;

/// The transport's event queue, and the messages that urgent events have overtaken.
pub struct Inbox {
    events: mpsc::Receiver<NetEvent>,
    backlog: VecDeque<NetEvent>,
    backlog_bytes: usize,
}

impl Inbox {
    /// Wraps the transport's event queue.
    pub fn new(events: mpsc::Receiver<NetEvent>) -> Self {
        Self {
            events,
            backlog: VecDeque::new(),
            backlog_bytes: 0,
        }
    }

    /// Returns the oldest urgent event that has arrived, if any.
    pub fn try_recv_urgent(&mut self) -> Option<NetEvent> {
        while self.backlog.len() < MAX_BACKLOG_MESSAGES && self.backlog_bytes < MAX_BACKLOG_BYTES {
            let event = self.events.try_recv().ok()?;
            let Some(size) = deferrable_size(&event) else {
                return Some(event);
            };

            self.backlog_bytes += size;
            self.backlog.push_back(event);
        }

        None
    }

    /// Returns true if messages that were overtaken are still waiting.
    pub fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// Waits for the oldest event of any kind. Cancel-safe.
    pub async fn recv(&mut self) -> Option<NetEvent> {
        let Some(event) = self.backlog.pop_front() else {
            return self.events.recv().await;
        };

        self.backlog_bytes -= deferrable_size(&event).unwrap_or_default();
        peer_model::limits::shrink_if_empty(&mut self.backlog);
        Some(event)
    }
}

/// Returns the size of a message that can wait, or `None` if the event is urgent.
fn deferrable_size(event: &NetEvent) -> Option<usize> {
    let NetEvent::Message { bytes, .. } = event else {
        return None;
    };

    match traffic_category(bytes) {
        "membership" | "lease" => None,
        _ => Some(bytes.len()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use peer_model::ids::NodeId;
    use peer_model::wire::codec;
    use peer_model::wire::message::{LeaseMessage, Message};

    fn inbox_with(messages: &[&Message]) -> Inbox {
        let (sender, events) = mpsc::channel(messages.len());
        for message in messages {
            sender
                .try_send(NetEvent::Message {
                    from: NodeId::from_u128(1),
                    bytes: codec::encode(*message),
                })
                .unwrap();
        }
        Inbox::new(events)
    }

    fn decode(event: Option<NetEvent>) -> Option<Message> {
        let NetEvent::Message { bytes, .. } = event? else {
            return None;
        };
        codec::decode(&bytes, MAX_MESSAGE_BYTES).ok()
    }

    #[tokio::test]
    async fn gossip_and_lease_messages_overtake_records() {
        let first = Message::CompareHash {
            hash: 1,
            log_hash: 0,
        };
        let second = Message::Push {
            records: Vec::new(),
        };
        let gossip = Message::Gossip(vec![1]);
        let lease = Message::Lease(LeaseMessage::Renewed { round: 1, seq: 1 });
        let mut inbox = inbox_with(&[&first, &gossip, &second, &lease]);
        for expected in [Some(gossip), Some(lease), None] {
            assert_eq!(decode(inbox.try_recv_urgent()), expected);
        }
        for expected in [Some(first), Some(second), None] {
            assert_eq!(decode(inbox.recv().await), expected);
        }
    }

    #[tokio::test]
    async fn full_backlog_leaves_events_in_transport_queue() {
        let push = Message::Push {
            records: Vec::new(),
        };
        let gossip = Message::Gossip(vec![1]);
        let mut messages = vec![&push; MAX_BACKLOG_MESSAGES];
        messages.push(&gossip);
        let mut inbox = inbox_with(&messages);
        assert!(inbox.try_recv_urgent().is_none());
        inbox.recv().await.unwrap();
        assert_eq!(decode(inbox.try_recv_urgent()), Some(gossip));
    }
}

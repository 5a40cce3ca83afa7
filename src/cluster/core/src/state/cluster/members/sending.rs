//! The sending of messages to members.
//!
//! Most messages wait in the [`Outbox`] until all earlier disk writes are durable. Each method
//! states when it waits less.

use super::Members;
use crate::state::disk;
use crate::state::io::Effect;
use crate::state::outbox::{GatedOutput, Loopback, Outbox, Writes};
use peer_model::command_log::LogMessage;
use peer_model::ids::NodeId;
use peer_model::time::MonoTime;
use peer_model::wire::codec;
use peer_model::wire::message::{LeaseMessage, Message};

impl Members {
    /// Sends a message to a member once all earlier writes are durable. Drops the message if the
    /// member's address is unknown.
    pub fn send(&self, to: NodeId, message: &Message, outbox: &mut Outbox) {
        // These messages are repeated periodically, so a lost message is harmless.
        let datagram = matches!(
            message,
            Message::CompareHash { .. } | Message::HashMatch { .. }
        );
        self.send_bytes(to, datagram, codec::encode(message), outbox);
    }

    /// Sends a lease message to a member or to this node. Renewals are repeated, so they are sent
    /// as datagrams.
    pub fn send_lease(
        &self,
        to: NodeId,
        message: LeaseMessage,
        outbox: &mut Outbox,
        now: MonoTime,
    ) {
        use LeaseMessage::{Accepted, Propose, Renew, Renewed};

        let Some(addr) = self.address(to) else { return };
        let is_renewal = matches!(
            message,
            Propose { .. } | Accepted { .. } | Renew { .. } | Renewed { .. }
        );

        let output = if to == self.me {
            GatedOutput::Loopback(Loopback::Lease(message))
        } else {
            let bytes = codec::encode(&Message::Lease(message));
            GatedOutput::Effect(Effect::Send {
                to,
                addr,
                datagram: is_renewal,
                bytes,
            })
        };

        if is_renewal {
            outbox.push_renewal(output, now)
        } else {
            outbox.enqueue(output)
        }
    }

    /// Sends a message of the command log to a member or to this node, once all earlier writes are
    /// durable.
    pub fn send_log(&self, to: NodeId, message: LogMessage, outbox: &mut Outbox) {
        if to == self.me {
            outbox.enqueue(GatedOutput::Loopback(Loopback::Log(message)));
        } else {
            self.send(to, &Message::Log(message), outbox);
        }
    }

    /// Sends an encoded message that implies nothing about this node's disk, without waiting.
    pub fn send_bytes_now(&self, to: NodeId, bytes: Vec<u8>, outbox: &mut Outbox) {
        if let Some(addr) = self.address(to) {
            outbox.push_now(Effect::Send {
                to,
                addr,
                datagram: false,
                bytes,
            });
        }
    }

    /// Like [`Members::send`], for a message that is already encoded. With `datagram`, the
    /// transport may send it unordered and without retransmission.
    pub fn send_bytes(&self, to: NodeId, datagram: bool, bytes: Vec<u8>, outbox: &mut Outbox) {
        if let Some(addr) = self.address(to) {
            outbox.push(Effect::Send {
                to,
                addr,
                datagram,
                bytes,
            });
        }
    }

    /// Queues a message of the failure detector. The message waits only while the generation number
    /// is not durable, so that a slow disk does not make this node appear down.
    pub fn send_gossip(&self, effect: Effect, outbox: &mut Outbox) {
        if outbox.is_durable(self.generation_persist) {
            outbox.push_now(effect)
        } else {
            outbox.push(effect)
        }
    }

    /// Persists a new generation number, atomically with `other_writes`.
    pub fn persist_generation(
        &mut self,
        generation: u64,
        other_writes: Writes,
        outbox: &mut Outbox,
    ) {
        let mut writes = vec![disk::put(disk::GENERATION, &generation)];
        writes.extend(other_writes);
        self.generation_persist = outbox.persist(writes);
    }
}

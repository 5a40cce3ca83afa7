//! Probes of the neighbors, and their answers.
//!
//! A *ping* only shows that a member is reachable. A probe also has a timestamp, so its answer also
//! yields a round-trip time.

use crate::identity::{self, Identity};
use crate::timers::TimerEvent;
use crate::{Delivery, Membership, foca_adapter};
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use peer_model::time::MonoTime;
use peer_model::wire::message::Message;
use rand::seq::IteratorRandom;
use std::time::Duration;

/// The maximum number of members other than neighbors that a node pings at once.
const MAX_EXTRA_PINGS: usize = 8;

/// The first byte of a direct probe and of its answer. These packets are most of an idle cluster's
/// traffic, so they omit foca's header. The connection already identifies both nodes. A probe
/// continues with a two-byte timestamp, which the answer repeats.
const PING: u8 = 0;

pub(super) const ACK: u8 = 1;

/// The resolution of a probe's timestamp. It wraps around after about 11 minutes.
const TIMESTAMP_UNIT: Duration = Duration::from_millis(10);

impl Membership {
    /// Probes the next neighbor. Earlier probes may still be unanswered.
    pub(crate) fn probe_next_neighbor(&mut self) {
        // No member has sent anything for a while, and those next in turn may all have failed.
        // Without a message from another member, this node would mark all members as down.
        if self.is_isolated() {
            let members = self.live_members().into_iter();
            for node in members.sample(&mut self.rng, MAX_EXTRA_PINGS) {
                self.send_ping(node);
            }
        }

        // Timeouts that load has extended have no timer, so each probe tests them again.
        self.handle_extended_timeouts();
        self.refresh_neighbors();
        self.load.record_probe();
        self.schedule_probe();

        let Some(node) = self.neighbors.next_to_probe() else {
            return;
        };
        self.send_probe(node);

        let timeout = self.config.probe_rtt * self.local_health_multiplier();
        self.timers
            .schedule_within(TimerEvent::ProbeTimeout(node), timeout, self.now);
    }

    /// Sends a ping whose answer yields a round-trip time.
    pub(crate) fn send_probe(&mut self, node: NodeId) {
        let [high, low] = self.timestamp().to_be_bytes();
        self.send_packet(node, vec![PING, high, low]);
    }

    /// Sends a ping without a timestamp, whose answer only shows that `node` is reachable.
    pub(super) fn send_ping(&mut self, node: NodeId) {
        self.send_packet(node, vec![PING]);
    }

    /// Returns the timestamp for a probe. It uses the detector's clock, which stops while this node
    /// is stalled, so that a stall does not count as a slow answer.
    pub(super) fn timestamp(&self) -> u16 {
        let elapsed = self.detector_now().since(MonoTime(0));
        (elapsed.as_micros() / TIMESTAMP_UNIT.as_micros()) as u16
    }

    /// Probes `target` through other neighbors that are not workers.
    pub(crate) fn probe_indirectly(&mut self, target: &Identity) {
        let relays = self
            .full_neighbors()
            .into_iter()
            .filter(|node| *node != target.node)
            .sample(&mut self.rng, foca_adapter::INDIRECT_PROBES.get());

        for node in relays {
            let Some(relay) = self.table.identity(node) else {
                continue;
            };

            let request = foca::Message::PingReq {
                target: target.clone(),
                probe_number: 0,
            };
            let header = self.packet_header(relay, request);
            self.send_packet(node, identity::encode_packet(&header, &[]));
        }
    }

    /// Handles a packet for which [`is_probe_packet`] returns true.
    pub(crate) fn handle_probe_packet(&mut self, from: NodeId, packet: &[u8]) {
        self.on_direct_message(from);

        match packet {
            [PING, timestamp @ ..] => {
                self.send_packet(from, [&[ACK], timestamp].concat());
                self.notify_if_marked_down(from);
            }
            [ACK, high, low] => self.handle_probe_answer(from, u16::from_be_bytes([*high, *low])),
            // An answer without a timestamp yields no round-trip time.
            _ => {}
        }
    }

    /// Records the round-trip time of the probe that this node sent with `probe_timestamp`.
    fn handle_probe_answer(&mut self, from: NodeId, probe_timestamp: u16) {
        // The difference is negative if a stall has set the detector's clock back.
        let elapsed_units = self.timestamp().wrapping_sub(probe_timestamp).cast_signed();
        let rtt = TIMESTAMP_UNIT * u32::from(elapsed_units.max(0).unsigned_abs());

        let slowdown = self.load.record_answer(from, rtt);
        self.local_health.record_answer();

        // The timestamp is rounded, so the probe may have been sent up to one unit later.
        let sent_at = self.detector_now() - rtt + TIMESTAMP_UNIT;
        self.suspicions.record_answer(sent_at, slowdown);

        if self.load.slowdown() > 1 {
            self.schedule_probe();
        }
    }

    /// Pings some alive members that failed a check. A member that is not a neighbor sends no
    /// regular messages, so it would otherwise count as unresponsive forever.
    pub(crate) fn ping_unresponsive_members(&mut self) {
        let unresponsive = self
            .table
            .iter()
            .filter(|(_, info)| info.unresponsive && info.liveness == Liveness::Alive)
            .map(|(node, _)| node)
            .sample(&mut self.rng, MAX_EXTRA_PINGS);

        for node in unresponsive {
            self.send_ping(node);
        }
    }

    /// Pings a member that has become alive if it failed a check before.
    pub(crate) fn ping_if_unresponsive(&mut self, node: NodeId) {
        if self.is_unresponsive(node) {
            self.send_ping(node);
        }
    }

    fn send_packet(&mut self, to: NodeId, packet: Vec<u8>) {
        self.send_message(to, Message::Gossip(packet), Delivery::Datagram);
    }
}

/// Returns true if `packet` is a ping or its answer, with or without a timestamp.
pub(crate) fn is_probe_packet(packet: &[u8]) -> bool {
    matches!(packet, [PING | ACK] | [PING | ACK, _, _])
}

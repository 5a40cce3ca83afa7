//! A session, which sends the probes that its [`Schedule`] selects, and passes the replies back to
//! it.
//!
//! The schedule counts time in ticks. It is idle while there is no container traffic and all peers
//! respond, and then receives no timer ticks.

use super::TRAFFIC_CHECK_TICKS;
use super::schedule::{Budget, Probe, Schedule};
use super::socket::{ProbeSocket, Reply};
use crate::ProbeResult;
use peer_linux::namespace::Namespace;
use peer_model::ids::NodeId;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::time::Duration;
use tokio::time::{Interval, MissedTickBehavior, interval};

/// A [`Schedule`] with its socket and its timer.
pub(super) struct Session {
    socket: ProbeSocket,
    ticks: Interval,
    pub(super) schedule: Schedule,
    pub(super) peers: BTreeMap<NodeId, Ipv4Addr>,
}

impl Session {
    /// Logs the error and returns `None` if the socket cannot be opened.
    pub(super) fn open(
        router: &Namespace,
        source: Ipv4Addr,
        tick: Duration,
        budget: Budget,
    ) -> Option<Self> {
        let socket = ProbeSocket::open(router, source)
            .inspect_err(|error| tracing::warn!(%error, "failed to probe the other nodes"))
            .ok()?;

        let mut ticks = interval(tick);
        // Catching up after a stall would leave the peers no time to reply.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        Some(Self {
            socket,
            ticks,
            schedule: Schedule::new(budget),
            peers: BTreeMap::new(),
        })
    }

    /// Replaces the peers. The state of a peer is reset if its address has changed.
    pub(super) fn set_peers(&mut self, peers: BTreeMap<NodeId, Ipv4Addr>) {
        for node in self.peers.keys() {
            if !peers.contains_key(node) {
                self.schedule.remove(*node);
            }
        }
        for (node, address) in &peers {
            if self.peers.get(node) != Some(address) {
                self.schedule.insert(*node);
            }
        }

        self.peers = peers;
    }

    /// Probes each peer until its MTU is known, and records what it finds in `results`.
    pub(super) async fn measure(&mut self, results: &mut BTreeMap<NodeId, ProbeResult>) {
        while !self.peers.is_empty() {
            let Some(reply) = self.step().await else {
                continue;
            };
            let Some(result) = results.get_mut(&reply.node) else {
                continue;
            };

            // The result is the shortest round trip of a small packet.
            let is_small = !matches!(reply.probe, Probe::Padded(_));
            if is_small && result.round_trip.is_none_or(|best| reply.round_trip < best) {
                result.round_trip = Some(reply.round_trip);
            }

            result.mtu = self.schedule.mtu(reply.node);
            if result.mtu.is_some() {
                self.peers.remove(&reply.node);
                self.schedule.remove(reply.node);
            }
        }
    }

    /// Processes the next reply or the next tick. Returns the reply, or `None` after a tick or a
    /// reply from the wrong address. It is safe to cancel.
    pub(super) async fn step(&mut self) -> Option<Reply> {
        tokio::select! {
            biased;
            reply = self.socket.receive() => {
                // A reply counts only if it comes from the address of the node that it names.
                if reply.sender != *self.peers.get(&reply.node)? {
                    return None;
                }

                self.schedule.receive(reply.node, reply.probe);
                Some(reply)
            }
            _ = self.ticks.tick(), if !self.schedule.can_skip() => {
                self.send_due_probes();
                None
            }
        }
    }

    /// Ends or continues the idle state of the schedule.
    pub(super) fn after_traffic_check(&mut self, has_traffic: bool) {
        if has_traffic {
            self.schedule.activate();
        } else if self.schedule.can_skip() {
            // Catch up on the ticks since the previous check. `send_due_probes` adds the last one.
            self.schedule.skip(u64::from(TRAFFIC_CHECK_TICKS) - 1);
            self.send_due_probes();

            // An overdue tick would repeat the probe before its reply can arrive.
            self.ticks.reset();
        }
    }

    fn send_due_probes(&mut self) {
        for (node, probe) in self.schedule.tick() {
            if let Some(address) = self.peers.get(&node) {
                self.socket.send(node, *address, probe);
            }
        }
    }
}

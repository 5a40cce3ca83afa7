//! Failure detection from heartbeats instead of probes.
//!
//! The leader and the voters exchange lease renewals regularly, and these serve as heartbeats. A
//! heartbeat peer is checked when its heartbeat is late, and is suspected if it does not respond.
//!
//! If heartbeats cover every member and there is no sign of a failure, SWIM probes become rare. Any
//! open check or suspicion restores the normal probe rate.

use super::Membership;
use super::table::Known;
use peer_model::ids::NodeId;
use peer_model::node::Liveness;
use peer_model::time::Mono;
use std::collections::BTreeMap;
use std::time::Duration;

/// The factor by which the probe period grows while heartbeats cover every member.
const RARELY: u32 = 12;
/// The same factor for a node that receives heartbeats from all members itself.
const HARDLY_EVER: u32 = 5 * RARELY;

/// The members that regularly send messages to this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Regulars {
    /// The ids of those members.
    pub nodes: Vec<NodeId>,
    /// The maximum time between two messages from one of them.
    pub every: Duration,
    /// True if every member sends heartbeats to some node, so that any failure is detected without
    /// probes.
    pub are_all_missed: bool,
}

/// Tracks when the next heartbeat from each peer is due.
#[derive(Debug, Default)]
pub(super) struct Listener {
    regulars: Regulars,
    /// When the wait for each peer started, in detector time. A later message from the peer takes
    /// precedence.
    waits: BTreeMap<NodeId, Mono>,
}

impl Membership {
    /// Sets the members from which this node expects heartbeats.
    pub fn listen_to(&mut self, regulars: Regulars, now: Mono) {
        if !self.enter(now) || self.listener.regulars == regulars {
            return;
        }
        let clock = self.timers.clock(self.now);
        let waits = regulars.nodes.iter().map(|node| (*node, clock)).collect();
        self.listener = Listener { regulars, waits };
        self.quicken();
    }

    /// Restarts the wait for a member that has just become alive.
    ///
    /// The change may come from gossip, so its last direct message may be old. The resulting
    /// overdue deadline would be mistaken for a local stall.
    pub(super) fn await_anew(&mut self, node: NodeId) {
        let clock = self.timers.clock(self.now);
        if let Some(waited) = self.listener.waits.get_mut(&node) {
            *waited = clock;
        }
    }

    /// Returns when the heartbeat from `node` is overdue, in detector time. Returns `None` if the
    /// member is not alive or is already being checked.
    fn late_at(&self, node: NodeId, waited: Mono) -> Option<Mono> {
        let known = self.table.get(node).filter(|known| known.liveness == Liveness::Alive)?;
        let last = known.heard.map_or(waited, |heard| heard.max(waited));
        (!self.docket.is_asking(node)).then_some(last + self.listener.regulars.every + self.config.probe_rtt / 4)
    }

    /// Returns the earliest time at which a heartbeat is overdue.
    pub(super) fn next_silence(&self) -> Option<Mono> {
        let first = self.listener.waits.iter().filter_map(|(node, waited)| self.late_at(*node, *waited)).min()?;
        Some(self.timers.wall(first))
    }

    pub(super) fn miss_the_late(&mut self) {
        let clock = self.timers.clock(self.now);
        let is_late =
            |(node, waited): (&NodeId, &Mono)| self.late_at(*node, *waited).filter(|at| *at <= clock).map(|_| *node);
        let late: Vec<NodeId> = self.listener.waits.iter().filter_map(is_late).collect();
        for node in &late {
            self.listener.waits.insert(*node, clock);
            // A member that failed its last check but is alive according to gossip is unreachable
            // only from this node. Leave the decision to SWIM probes, which also use indirect
            // paths.
            if self.table.get(*node).is_some_and(|known| known.mute) {
                self.check(*node);
            } else {
                self.doubt(*node);
            }
        }
        if !late.is_empty() && self.listener.regulars.are_all_missed {
            self.doubt_the_unheard(clock);
        }
    }

    /// Checks all live members that have not sent a message within one heartbeat interval.
    ///
    /// A member may be partitioned together with the peer that monitors it. No node on this side
    /// would otherwise detect that before the next rare probe.
    fn doubt_the_unheard(&mut self, clock: Mono) {
        let lately = |at: Mono| clock.since(at) <= self.listener.regulars.every;
        let unheard = |(node, known): (NodeId, &Known)| {
            (known.liveness == Liveness::Alive && !known.heard.is_some_and(lately)).then_some(node)
        };
        let unheard: Vec<NodeId> = self.table.iter().filter_map(unheard).collect();
        unheard.into_iter().for_each(|node| self.doubt(node));
    }

    /// Returns true if heartbeats cover every member and there is no sign of a failure.
    pub(super) fn is_at_leisure(&self) -> bool {
        self.listener.regulars.are_all_missed && self.docket.is_at_peace()
    }

    /// Returns the factor by which heartbeats allow the probe period to grow.
    pub(super) fn leisure(&self) -> u32 {
        match self.is_at_leisure() {
            false => 1,
            true if self.listener.regulars.nodes.len() >= self.swim.active_count() => HARDLY_EVER,
            true => RARELY,
        }
    }

    /// Moves the next probe forward to the normal period, unless probing may remain slow.
    pub(super) fn quicken(&mut self) {
        if !self.is_at_leisure() {
            self.timers.hasten_probe(self.config.probe_period * self.docket.patience(), self.now);
        }
    }
}

//! Failure detection from heartbeats instead of probes.
//!
//! The leader and the voters exchange lease renewals regularly, and the renewals serve as
//! heartbeats. A heartbeat peer is checked when its heartbeat is late, and is suspected if it does
//! not respond.
//!
//! If heartbeats cover every member and there is no sign of a failure, SWIM probes become rare. Any
//! open check or suspicion restores the normal probe rate.

use super::Membership;
use super::table::MemberInfo;
use super::timers::TimerEvent;
use peer_model::ids::NodeId;
use peer_model::node::Liveness;
use peer_model::time::MonoTime;
use std::collections::BTreeMap;
use std::time::Duration;

/// The factor by which the probe period grows while heartbeats cover every member.
const IDLE_PROBE_MULTIPLIER: u32 = 12;
/// The same factor for a hub: a node that receives heartbeats from all members, as the leader of a
/// small cluster does.
const HUB_PROBE_MULTIPLIER: u32 = 5 * IDLE_PROBE_MULTIPLIER;

/// The members that regularly send messages to this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HeartbeatPeers {
    /// The ids of those members.
    pub nodes: Vec<NodeId>,
    /// The maximum time between two messages from one of them.
    pub interval: Duration,
    /// True if every member sends heartbeats to some node, so that any failure is detected without
    /// probes.
    pub covers_all_members: bool,
}

/// Tracks when the next heartbeat from each peer is due.
#[derive(Debug, Default)]
pub(super) struct HeartbeatMonitor {
    peers: HeartbeatPeers,
    /// When the wait for each peer started, in detector time. A later message from the peer takes
    /// precedence.
    waiting_since: BTreeMap<NodeId, MonoTime>,
}

impl Membership {
    /// Sets the members from which this node expects heartbeats.
    pub fn set_heartbeat_peers(&mut self, peers: HeartbeatPeers, now: MonoTime) {
        if !self.begin_input(now) || self.heartbeats.peers == peers {
            return;
        }
        let clock = self.timers.detector_time(self.now);
        let waiting_since = peers.nodes.iter().map(|node| (*node, clock)).collect();
        self.heartbeats = HeartbeatMonitor {
            peers,
            waiting_since,
        };
        self.schedule_probe();
    }

    /// Restarts the wait for a member that has just become alive.
    ///
    /// The change may come from gossip, so the member's last direct message may be old. The
    /// resulting overdue deadline would be mistaken for a local stall.
    pub(super) fn reset_heartbeat_wait(&mut self, node: NodeId) {
        let clock = self.timers.detector_time(self.now);
        if let Some(wait_start) = self.heartbeats.waiting_since.get_mut(&node) {
            *wait_start = clock;
        }
    }

    /// Returns when the heartbeat from `node` is overdue, in detector time. Returns `None` if the
    /// member is not alive or is already being checked.
    fn heartbeat_deadline(&self, node: NodeId, wait_start: MonoTime) -> Option<MonoTime> {
        let info = self
            .table
            .get(node)
            .filter(|info| info.liveness == Liveness::Alive)?;
        let last = info
            .last_seen
            .map_or(wait_start, |last_seen| last_seen.max(wait_start));
        (!self.suspicions.is_investigating(node))
            .then_some(last + self.heartbeats.peers.interval + self.timing().probe_rtt / 4)
    }

    /// Returns the earliest time at which a heartbeat is overdue.
    pub(super) fn next_heartbeat_deadline(&self) -> Option<MonoTime> {
        let first = self
            .heartbeats
            .waiting_since
            .iter()
            .filter_map(|(node, wait_start)| self.heartbeat_deadline(*node, *wait_start))
            .min()?;
        Some(self.timers.to_monotonic(first))
    }

    pub(super) fn check_late_heartbeats(&mut self) {
        let clock = self.timers.detector_time(self.now);
        let is_late = |(node, wait_start): (&NodeId, &MonoTime)| {
            self.heartbeat_deadline(*node, *wait_start)
                .filter(|at| *at <= clock)
                .map(|_| *node)
        };
        let late: Vec<NodeId> = self
            .heartbeats
            .waiting_since
            .iter()
            .filter_map(is_late)
            .collect();
        for node in &late {
            self.heartbeats.waiting_since.insert(*node, clock);
            self.check_and_suspect(*node);
        }
        if !late.is_empty() && self.heartbeats.peers.covers_all_members {
            self.check_silent_members(clock);
        }
    }

    /// Checks all live members that have not sent a message within one heartbeat interval.
    ///
    /// A member may be partitioned together with the node that receives the member's heartbeats. No
    /// node on this side would otherwise detect the member's absence before the next rare probe.
    fn check_silent_members(&mut self, clock: MonoTime) {
        let is_recent = |at: MonoTime| clock.since(at) <= self.heartbeats.peers.interval;
        let silent = |(node, info): (NodeId, &MemberInfo)| {
            (info.liveness == Liveness::Alive && !info.last_seen.is_some_and(is_recent))
                .then_some(node)
        };
        let silent: Vec<NodeId> = self.table.iter().filter_map(silent).collect();
        silent
            .into_iter()
            .for_each(|node| self.check_and_suspect(node));
    }

    /// Returns true if heartbeats cover every member and there is no sign of a failure or of load.
    pub(super) fn can_probe_slowly(&self) -> bool {
        self.heartbeats.peers.covers_all_members
            && self.suspicions.is_idle()
            && self.load.slowdown() == 1
    }

    /// Ensures that the next probe starts within the current probe period, which depends on
    /// heartbeats, the local health and the load.
    pub(super) fn schedule_probe(&mut self) {
        let multiplier = match self.can_probe_slowly() {
            false => self
                .suspicions
                .local_health_multiplier()
                .max(self.load.probe_slowdown()),
            true if self.heartbeats.peers.nodes.len() >= self.swim.active_count() => {
                HUB_PROBE_MULTIPLIER
            }
            true => IDLE_PROBE_MULTIPLIER,
        };
        if self.table.live_count() > 0 {
            self.timers.schedule_within(
                TimerEvent::Probe,
                self.config.probe_period * multiplier,
                self.now,
            );
        }
    }
}

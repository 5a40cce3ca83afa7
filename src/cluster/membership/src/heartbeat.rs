//! Failure detection from heartbeats instead of probes.
//!
//! The leader regularly renews its lease with the voters, and these messages serve as heartbeats. A
//! *heartbeat peer* is a member from which this node expects them. If a heartbeat is late, this
//! node checks the peer, and suspects it if there is no response.
//!
//! If heartbeats cover every member and there is no sign of a failure, SWIM probes become rare. Any
//! open check or suspicion restores the normal probe rate.
//!
//! Deadlines are in detector time.

use super::Membership;
use super::timers::TimerEvent;
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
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

impl HeartbeatMonitor {
    /// Starts to wait for a heartbeat from each of `peers`.
    fn new(peers: HeartbeatPeers, now: MonoTime) -> Self {
        let waiting_since = peers.nodes.iter().map(|node| (*node, now)).collect();
        Self {
            peers,
            waiting_since,
        }
    }

    /// Restarts the wait for `node`, if it is a heartbeat peer.
    ///
    /// This is required when a member becomes alive. The change may come from gossip, so the
    /// member's last direct message may be old. The resulting overdue deadline would be mistaken
    /// for a local stall.
    pub fn restart_wait(&mut self, node: NodeId, now: MonoTime) {
        if let Some(wait_start) = self.waiting_since.get_mut(&node) {
            *wait_start = now;
        }
    }

    /// Returns each peer with the time at which the wait for its heartbeat started.
    fn waits(&self) -> impl Iterator<Item = (NodeId, MonoTime)> {
        self.waiting_since
            .iter()
            .map(|(node, since)| (*node, *since))
    }

    /// Returns true if `last_seen` is at most one heartbeat interval ago.
    fn is_recent(&self, last_seen: Option<MonoTime>, now: MonoTime) -> bool {
        last_seen.is_some_and(|at| now.since(at) <= self.peers.interval)
    }
}

impl Membership {
    /// Sets the members from which this node expects heartbeats.
    pub fn set_heartbeat_peers(&mut self, peers: HeartbeatPeers, now: MonoTime) {
        if !self.begin_input(now) || self.heartbeats.peers == peers {
            return;
        }

        self.heartbeats = HeartbeatMonitor::new(peers, self.detector_now());
        self.schedule_probe();
    }

    /// Returns when the heartbeat from `node` is overdue, in detector time. Returns `None` if the
    /// member is not alive or is already being checked or suspected.
    fn heartbeat_deadline(&self, node: NodeId, wait_start: MonoTime) -> Option<MonoTime> {
        let info = self.table.get(node)?;
        if info.liveness != Liveness::Alive {
            return None;
        }
        if self.checks.contains(node) || self.suspicions.contains(node) {
            return None;
        }

        let silent_since = info
            .last_seen
            .map_or(wait_start, |last_seen| last_seen.max(wait_start));
        let tolerance = self.timing().probe_rtt / 4;
        Some(silent_since + self.heartbeats.peers.interval + tolerance)
    }

    /// Returns the earliest time at which a heartbeat is overdue, in the caller's monotonic time.
    pub(super) fn next_heartbeat_deadline(&self) -> Option<MonoTime> {
        let first = self
            .heartbeats
            .waits()
            .filter_map(|(node, wait_start)| self.heartbeat_deadline(node, wait_start))
            .min()?;
        Some(self.timers.to_monotonic(first))
    }

    /// Checks the peers whose heartbeats are overdue.
    pub(super) fn check_late_heartbeats(&mut self) {
        let now = self.detector_now();

        let mut late = Vec::new();
        for (node, wait_start) in self.heartbeats.waits() {
            let deadline = self.heartbeat_deadline(node, wait_start);
            if deadline.is_some_and(|at| at <= now) {
                late.push(node);
            }
        }

        for node in &late {
            self.heartbeats.restart_wait(*node, now);
            self.check_and_suspect(*node);
        }

        if !late.is_empty() && self.heartbeats.peers.covers_all_members {
            self.check_silent_members(now);
        }
    }

    /// Checks all alive members that have not sent a message within one heartbeat interval.
    ///
    /// A member may be partitioned together with the node that receives the member's heartbeats. No
    /// node on this side would otherwise detect the member's absence before the next rare probe.
    fn check_silent_members(&mut self, now: MonoTime) {
        let silent: Vec<NodeId> = self
            .table
            .iter()
            .filter(|(_, info)| info.liveness == Liveness::Alive)
            .filter(|(_, info)| !self.heartbeats.is_recent(info.last_seen, now))
            .map(|(node, _)| node)
            .collect();

        for node in silent {
            self.check_and_suspect(node);
        }
    }

    /// Returns true if heartbeats cover every member and there is no sign of a failure or of load.
    /// `slowdown` is the factor by which load extends the timeouts.
    pub(super) fn can_probe_slowly(&self) -> bool {
        if !self.heartbeats.peers.covers_all_members {
            return false;
        }

        // Another member may have failed.
        if !self.checks.is_empty() || !self.suspicions.is_empty() {
            return false;
        }

        self.local_health.is_healthy() && self.load.slowdown() == 1
    }

    /// Ensures that the next probe starts within the current probe period.
    pub(super) fn schedule_probe(&mut self) {
        if self.table.live_count() == 0 {
            return;
        }

        let period = self.config.probe_period * self.probe_period_multiplier();
        self.timers
            .schedule_within(TimerEvent::Probe, period, self.now);
    }

    /// Returns the factor by which heartbeats, the local health or the load extend the probe
    /// period.
    fn probe_period_multiplier(&self) -> u32 {
        if !self.can_probe_slowly() {
            return self
                .local_health
                .multiplier()
                .max(self.load.probe_slowdown());
        }

        let is_hub = self.heartbeats.peers.nodes.len() >= self.swim.active_count();
        if is_hub {
            HUB_PROBE_MULTIPLIER
        } else {
            IDLE_PROBE_MULTIPLIER
        }
    }
}

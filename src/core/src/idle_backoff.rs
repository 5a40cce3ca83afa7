//! Idle backoff: slows anti-entropy and failure detection while nothing changes, so that an idle
//! cluster sends very little traffic.

use super::*;
use peer_membership::HeartbeatPeers;

/// The normal interval between anti-entropy rounds, each with one random live node.
pub(super) const ANTI_ENTROPY_INTERVAL: Duration = Duration::from_millis(1_000);
/// The interval on an idle node. It is safe to be slow: a node with new records is not idle and
/// starts rounds itself, and each node runs about ten rounds after the last change before it
/// becomes idle.
const IDLE_ANTI_ENTROPY_INTERVAL: Duration = Duration::from_secs(30);
const IDLE_AFTER: Duration = Duration::from_secs(10);
/// The interval in a large cluster shortly after startup. When many nodes start at once, they have
/// no peers to push to yet, so their records spread only by anti-entropy.
const STARTUP_ANTI_ENTROPY_INTERVAL: Duration = Duration::from_millis(300);

/// The time of the last change to a record, a node's liveness or the lease.
#[derive(Debug)]
pub(super) struct LastActivity {
    change_count: u64,
    at: MonoTime,
}

impl LastActivity {
    /// Treats `now` as the time of the last change.
    pub fn new(now: MonoTime) -> Self {
        Self { change_count: 0, at: now }
    }
}

impl Core {
    pub(super) fn track_activity(&mut self, now: Now) {
        if self.last_activity.change_count == self.change_count {
            return;
        }
        self.last_activity = LastActivity { change_count: self.change_count, at: now.mono };
        self.next_anti_entropy = self.next_anti_entropy.min(now.mono + ANTI_ENTROPY_INTERVAL);
        self.update_heartbeat_peers(now);
    }

    /// Updates the set of members whose lease messages serve as heartbeats, so that they need not
    /// be probed.
    pub(super) fn update_heartbeat_peers(&mut self, now: Now) {
        let heartbeat_peers = self.heartbeat_peers();
        self.membership.set_heartbeat_peers(heartbeat_peers, now.mono);
    }

    pub(super) fn anti_entropy_interval(&self, now: Now) -> Duration {
        if self.membership.live_count() > limits::MAX_DIRECT_PUSH_NODES {
            // Pushes reach only some nodes, so anti-entropy must cover the rest.
            return if now.mono < self.startup_until { STARTUP_ANTI_ENTROPY_INTERVAL } else { ANTI_ENTROPY_INTERVAL };
        }
        let awaits_acks = !self.pending_writes.is_empty() || !self.lagging_voters().is_empty();
        let is_idle = !awaits_acks && now.mono.since(self.last_activity.at) >= IDLE_AFTER;
        if is_idle { IDLE_ANTI_ENTROPY_INTERVAL } else { ANTI_ENTROPY_INTERVAL }
    }

    /// Returns the members that this node exchanges lease renewals with: all other voters if it is
    /// the leader, or the leader if it is a voter.
    fn heartbeat_peers(&self) -> HeartbeatPeers {
        let voters = &self.lease.voter_set().voters;
        let Some((leader, _)) = self.leader() else { return HeartbeatPeers::default() };
        if !voters.contains(&self.me) || !voters.contains(&leader) {
            return HeartbeatPeers::default();
        }
        let nodes = if leader == self.me {
            voters.iter().copied().filter(|voter| *voter != self.me).collect()
        } else {
            vec![leader]
        };
        let covers_all_members = self.reachable().all(|node| voters.contains(&node));
        HeartbeatPeers { nodes, interval: self.lease.renew_interval(), covers_all_members }
    }
}

//! Synchronization of the member table with other nodes.
//!
//! A timer starts the periodic [push-pull](crate::push_pull) with a neighbor. The same timer takes
//! over stale suspicions and pings unresponsive members. A member that has just become alive
//! receives the whole table instead.

use super::{PUSH_PULL_PERIOD, PUSH_PULL_PERIOD_IDLE, PUSH_PULL_PERIOD_STARTUP, jittered};
use crate::{Membership, Reply};
use peer_model::ids::NodeId;
use peer_model::nodes::Liveness;
use rand::seq::IteratorRandom;
use std::time::Duration;

/// The maximum number of stale suspicions that this node takes over per push-pull.
const STALE_SUSPECTS_PER_TICK: usize = 8;

/// A suspicion is stale after this multiple of the minimum suspicion timeout. The node that raised
/// the suspicion has probably failed.
const STALE_SUSPICION_MULTIPLIER: u32 = 4;

impl Membership {
    pub(super) fn start_push_pull(&mut self) {
        let period = self.push_pull_period() * self.load.slowdown();
        self.schedule.push_pull_at = self.now + jittered(period, &mut self.rng);

        // Also repair any difference between the SWIM library's list and the table that was missed.
        self.sync_table(None, None);
        self.take_over_stale_suspicions();
        self.ping_unresponsive_members();

        if let Some(node) = self.random_neighbor() {
            self.send_table_hashes(node);
            self.query_missing_members(node);
        }
    }

    fn push_pull_period(&self) -> Duration {
        if self.schedule.is_starting_up(self.now) {
            PUSH_PULL_PERIOD_STARTUP
        } else if self.can_probe_slowly() {
            PUSH_PULL_PERIOD_IDLE
        } else {
            PUSH_PULL_PERIOD
        }
    }

    pub(super) fn random_neighbor(&mut self) -> Option<NodeId> {
        let neighbors = self.preferred_neighbors();
        self.swim
            .active()
            .map(|member| member.id().node)
            .filter(|node| neighbors.contains(node))
            .choose(&mut self.rng)
    }

    /// Takes over stale suspicions by starting this node's own timeout for each suspect. Normally
    /// only the node that raises a suspicion has a timeout. If that node failed or the refutation
    /// was lost, the member would otherwise stay suspect forever.
    fn take_over_stale_suspicions(&mut self) {
        let max_age = STALE_SUSPICION_MULTIPLIER * self.timing().suspect_to_down;
        let stale: Vec<NodeId> = self
            .table
            .iter()
            .filter(|(_, info)| info.liveness == Liveness::Suspect)
            .filter(|(_, info)| self.now.since(info.since) > max_age)
            .map(|(node, _)| node)
            .take(STALE_SUSPECTS_PER_TICK)
            .collect();

        for node in stale {
            self.mark_suspect(node);
        }
    }

    /// Sends the whole table to a member that became alive and contacted this node directly.
    pub(crate) fn send_full_table(&mut self, node: NodeId) {
        // The member would not trust a worker's table.
        if self.is_worker(self.me.node) {
            return;
        }

        if self.full_sync_limiter.try_acquire(self.now) {
            self.send_entries(node, self.shared_entries(), Reply::Requested);
        }
    }
}

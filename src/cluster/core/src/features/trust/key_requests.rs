//! The timing and the recipients of a worker's repeated requests for data keys.
//!
//! A worker lacks the cluster key. To decrypt a secret or a certificate's key, it requests that
//! value's own [data key](crate::features::trust::sealing) from a full node.

use crate::state::cluster::ClusterState;
use peer_model::backoff::Backoff;
use peer_model::ids::NodeId;
use peer_model::time::MonoTime;
use std::time::Duration;

/// The delays between the repetitions of a request.
const RETRY_BACKOFF: Backoff = Backoff {
    first: Duration::from_millis(200),
    max: Duration::from_secs(2),
};

/// Schedules the requests for keys that have not arrived.
#[derive(Default)]
pub struct KeyRequests {
    /// When the next request is due.
    request_at: MonoTime,
    /// The number of requests since the last call of `restart`.
    attempts: u32,
}

impl KeyRequests {
    /// Returns when the next request is due, provided that a key is missing.
    pub fn deadline(&self) -> MonoTime {
        self.request_at
    }

    /// Makes a request due at once, because another key is missing.
    pub fn restart(&mut self, now: MonoTime) {
        self.request_at = now;
        self.attempts = 0;
    }

    /// Schedules the following request, and returns the full node that gets this one. Returns
    /// `None` if none is reachable.
    pub fn next_recipient(&mut self, cluster: &ClusterState, now: MonoTime) -> Option<NodeId> {
        let recipient = self.key_source(cluster, now);

        self.request_at = now + RETRY_BACKOFF.delay(self.attempts);
        self.attempts = self.attempts.wrapping_add(1);
        recipient
    }

    /// Returns the node that gets the next request.
    fn key_source(&self, cluster: &ClusterState, now: MonoTime) -> Option<NodeId> {
        // The first request goes to the leader, which is certain to have the records.
        if self.attempts == 0
            && let Some((leader, _)) = cluster.leader(now)
            && leader != cluster.me()
        {
            return Some(leader);
        }

        // Later requests go to each full node in turn.
        let nodes: Vec<NodeId> = cluster
            .members
            .reachable()
            .filter(|node| cluster.is_full_member(*node))
            .collect();
        if nodes.is_empty() {
            return None;
        }

        // Each node starts at another position, which spreads the load.
        let start = usize::from(cluster.me().as_u128() as u16);
        Some(nodes[(start + self.attempts as usize) % nodes.len()])
    }
}

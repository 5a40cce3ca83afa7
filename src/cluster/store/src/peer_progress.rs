//! Replication progress of other nodes: the versions that each has acknowledged as durable.
//!
//! Storing the version vector of every member of a large cluster would be expensive, so it is
//! stored only for the voters. For other nodes, only this node's own log is tracked, and the logs
//! with tombstones that are old enough to be dropped.

use peer_model::ids::NodeId;
use peer_model::record::LogId;
use peer_model::wire::message::VersionVector;
use std::collections::{BTreeMap, BTreeSet};

/// The acknowledged version of each tracked pair of node and log.
#[derive(Debug, Default)]
pub(super) struct PeerProgress {
    /// A single flat map, because most nodes have only one entry.
    acked: BTreeMap<(NodeId, LogId), u32>,
    /// Nodes for which all logs are tracked.
    voters: BTreeSet<NodeId>,
    /// Logs that are tracked for all nodes.
    tracked_logs: BTreeSet<LogId>,
    /// For each voter, the hash of the last complete version vector that was recorded.
    last_hashes: BTreeMap<NodeId, u64>,
}

impl PeerProgress {
    /// Returns true if `node` has acknowledged `log` up to `number`.
    pub fn has_acked(&self, node: NodeId, log: LogId, number: u32) -> bool {
        self.acked
            .get(&(node, log))
            .is_some_and(|version| *version >= number)
    }

    /// Returns the version of `log` that `node` has acknowledged, or 0.
    pub fn acked_version(&self, node: NodeId, log: LogId) -> u32 {
        self.acked.get(&(node, log)).copied().unwrap_or(0)
    }

    /// Returns true if acknowledgements of `log` are recorded for all nodes.
    pub fn is_tracked(&self, log: LogId) -> bool {
        self.tracked_logs.contains(&log)
    }

    /// Records versions that `from` has acknowledged. Versions only increase, so a delayed older
    /// message has no effect.
    pub fn record_ack<'a>(
        &mut self,
        from: NodeId,
        versions: impl IntoIterator<Item = (&'a LogId, &'a u32)>,
    ) {
        let is_voter = self.voters.contains(&from);
        for (log, number) in versions {
            if is_voter || self.tracked_logs.contains(log) {
                let entry = self.acked.entry((from, *log)).or_default();
                *entry = (*entry).max(*number);
            }
        }
    }

    /// Records that `from` has the same version vector as this node. This happens every second, so
    /// `hash` is used to skip a vector that has not changed.
    pub fn record_full_match(&mut self, from: NodeId, versions: &VersionVector, hash: u64) {
        if self.voters.contains(&from) {
            let last_hash = self.last_hashes.insert(from, hash);
            if last_hash != Some(hash) {
                self.record_ack(from, versions);
            }
            return;
        }

        // Only a few logs are tracked for other nodes, so look up just those.
        let tracked: Vec<(&LogId, &u32)> = self
            .tracked_logs
            .iter()
            .filter_map(|log| versions.get_key_value(log))
            .collect();
        self.record_ack(from, tracked);
    }

    /// Discards all acknowledgements of `node`. Call it when the node leaves or restarts, because
    /// it may restart with an older disk.
    pub fn forget(&mut self, node: NodeId) {
        let first_log = LogId {
            author: NodeId::from_u128(0),
            generation: 0,
        };
        let last_log = LogId {
            author: NodeId::from_u128(u128::MAX),
            generation: u32::MAX,
        };

        let entries = self.acked.range((node, first_log)..=(node, last_log));
        let keys: Vec<(NodeId, LogId)> = entries.map(|(key, _)| *key).collect();
        for key in keys {
            self.acked.remove(&key);
        }
        self.last_hashes.remove(&node);
    }

    /// Sets the nodes for which all logs are tracked.
    pub fn set_voters(&mut self, nodes: BTreeSet<NodeId>) {
        if self.voters != nodes {
            self.voters = nodes;
            self.drop_untracked();
        }
    }

    /// Sets the logs that are tracked for all nodes.
    pub fn set_tracked_logs(&mut self, tracked_logs: BTreeSet<LogId>) {
        if self.tracked_logs != tracked_logs {
            self.tracked_logs = tracked_logs;
            self.drop_untracked();
        }
    }

    /// Discards the acknowledgements of the logs for which `keep` returns false.
    pub fn retain_logs(&mut self, keep: impl Fn(LogId) -> bool) {
        let before = self.acked.len();
        self.acked.retain(|(_, log), _| keep(*log));

        // The next full match must record the versions again, even if its hash is unchanged.
        if self.acked.len() < before {
            self.last_hashes.clear();
        }
    }

    fn drop_untracked(&mut self) {
        self.last_hashes
            .retain(|node, _| self.voters.contains(node));
        self.acked
            .retain(|(node, log), _| self.voters.contains(node) || self.tracked_logs.contains(log));
    }

    /// Returns the total number of entries.
    pub fn len(&self) -> usize {
        self.acked.len()
    }
}

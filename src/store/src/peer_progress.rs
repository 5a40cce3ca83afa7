//! Replication progress of other nodes: the versions that each has acknowledged as durable.
//!
//! For voters, all logs are tracked. For other nodes, only this node's own log and the logs with
//! expired tombstones are tracked. This avoids storing a full version vector for every member of a
//! large cluster.

use peer_model::ids::NodeId;
use peer_model::record::Log;
use peer_model::wire::message::Digest;
use std::collections::{BTreeMap, BTreeSet};

/// The acknowledged version of each tracked pair of node and log.
#[derive(Debug, Default)]
pub(super) struct Peers {
    /// A single flat map, because most nodes have only one entry.
    known: BTreeMap<(NodeId, Log), u32>,
    /// Nodes for which all logs are tracked.
    whole: BTreeSet<NodeId>,
    /// Logs that are tracked for all nodes.
    logs: BTreeSet<Log>,
    /// For each voter, the hash of the last complete version vector that was recorded.
    noted: BTreeMap<NodeId, u64>,
}

impl Peers {
    /// Returns true if `node` has acknowledged `log` up to `number`.
    pub fn hold(&self, node: NodeId, log: Log, number: u32) -> bool {
        self.known.get(&(node, log)).is_some_and(|held| *held >= number)
    }

    /// Returns the version of `log` that `node` has acknowledged, or 0.
    pub fn number(&self, node: NodeId, log: Log) -> u32 {
        self.known.get(&(node, log)).copied().unwrap_or(0)
    }

    /// Records versions that `from` has acknowledged. Versions only increase, so a delayed older
    /// message has no effect.
    pub fn note<'a>(&mut self, from: NodeId, held: impl IntoIterator<Item = (&'a Log, &'a u32)>) {
        let all = self.whole.contains(&from);
        for (log, number) in held {
            if all || self.logs.contains(log) {
                let entry = self.known.entry((from, *log)).or_default();
                *entry = (*entry).max(*number);
            }
        }
    }

    /// Records that `from` has the same version vector as this node. This happens every second, so
    /// `hash` is used to skip a vector that has not changed.
    pub fn note_all(&mut self, from: NodeId, held: &Digest, hash: u64) {
        if !self.whole.contains(&from) {
            let known = self.logs.iter().filter_map(|log| Some((*log, *held.get(log)?))).collect::<Vec<_>>();
            self.note(from, known.iter().map(|(log, number)| (log, number)));
        } else if self.noted.insert(from, hash) != Some(hash) {
            self.note(from, held);
        }
    }

    /// Discards all acknowledgements of `node`. Call it when the node leaves or restarts, because
    /// it may restart with an older disk.
    pub fn forget(&mut self, node: NodeId) {
        let log = |n, life| Log { author: NodeId::from_u128(n), life };
        let all = (node, log(0, 0))..=(node, log(u128::MAX, u32::MAX));
        let gone: Vec<(NodeId, Log)> = self.known.range(all).map(|(place, _)| *place).collect();
        for place in gone {
            self.known.remove(&place);
        }
        self.noted.remove(&node);
    }

    /// Sets the nodes for which all logs are tracked.
    pub fn remember_whole(&mut self, nodes: BTreeSet<NodeId>) {
        if self.whole != nodes {
            self.whole = nodes;
            self.shrink();
        }
    }

    /// Sets the logs that are tracked for all nodes.
    pub fn remember_logs(&mut self, logs: BTreeSet<Log>) {
        if self.logs != logs {
            self.logs = logs;
            self.shrink();
        }
    }

    fn shrink(&mut self) {
        self.noted.retain(|node, _| self.whole.contains(node));
        let (whole, logs) = (&self.whole, &self.logs);
        self.known.retain(|(node, log), _| whole.contains(node) || logs.contains(log));
    }

    /// Returns the total number of entries.
    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.known.len()
    }
}
